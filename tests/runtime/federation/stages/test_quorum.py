"""Under a quorum, the other replicas of a served pipeline outlive a lost one."""

import contextlib
import shutil
import threading

import jax
import numpy as np
import pytest

from diamond.compiler.actors.split_jaxpr import is_abstract
from diamond.compiler.actors.stages.program import StageProgram
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.members import resize_members
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.stages import BOUND, write_scheme
from tests.helpers.studies import PATIENCE, Consortium, KilledError, kill
from tests.runtime.federation.stages.test_served_stages import read_served_run

pytestmark = [pytest.mark.usefixtures("fp64"), pytest.mark.slow]
RULES = {
    "synchronous": "compression = int8",
    "local": "consistency = local(every = 4, outer = nesterov); compression = int8",
    "delayed": "consistency = local(every = 4, delay = 2); compression = int4",
}


def open_teams(folder, monkeypatch, rule="", replicas=2, **settings):
    text = write_scheme(
        folder,
        mesh=f"site = {replicas}; stage = 2",
        batch=4 * replicas,
        more=f"replicas over site {{ {rule}\n redundancy = quorum(members = 1) }}",
        **settings,
    )
    study = Consortium(folder, text, monkeypatch, 2 * replicas)
    for name in ("all", *(f"site{2 * rank}" for rank in range(replicas))):
        shutil.copy(folder / "words.txt", folder / name)
    return study


def join_once(study, site):
    with contextlib.suppress(KilledError):
        study.join(site)


@pytest.mark.parametrize("replicas", [2, 3])
def test_the_others_end_the_run_without_site_0(replicas, tmp_path, monkeypatch):
    train = "clip = 0.5; evaluate = 4"
    study = open_teams(
        tmp_path, monkeypatch, "", replicas, model="tied = true", train=train
    )
    study.sites[0].at[0] = kill
    study.start(lambda: join_once(study, 0))
    futures = study.start_sites(sites=range(1, study.num_sites))
    result = study.serve(num_hosts=study.num_sites)
    assert all(x.result(PATIENCE).metrics == result.metrics for x in futures)
    run = read_served_run(study)
    assert len(run.select("begun")) == 1
    assert [x["step"] for x in run.select("measured")] == [4, 6]

    # They have trained as a mesh of fewer replicas does on their shards.
    scheme = load_text(study.text)[0]
    data = open_session(scheme, run.root).data
    program = open_session(resize_members(scheme, replicas - 1), run.root).program
    state = program.init(jax.random.key(scheme.train.seed))
    for step in range(6):
        batch = {name: rows[4:] for name, rows in data.batch_at(step).items()}
        state, metrics = program.step(state, batch)
        assert run.losses[step + 1] == pytest.approx(
            float(metrics["loss"].mean()), BOUND
        )
    assert result.metrics == pytest.approx(
        program.evaluate(state, data.held_out()), BOUND
    )
    assert read_run(study.run_dir).step == 6


@pytest.mark.parametrize("rule", RULES)
def test_a_new_machine_gets_its_stage_from_the_other_team(rule, tmp_path, monkeypatch):
    train = "clip = 0.5; average = ema(decay = 0.9); loss = cross_entropy(ignore = 32)"
    study = open_teams(tmp_path, monkeypatch, RULES[rule], steps=20, train=train)

    def replace_site_1():
        join_once(study, 1)
        shutil.rmtree(study.site_dir(1))
        del study.invitations[1]
        assert is_alone.wait(PATIENCE)
        return study.join(1)

    def wait_for_site_1():
        is_alone.set()
        study.coordinator.wait_for("site 1 is ready", 2)

    is_alone = threading.Event()
    study.sites[1].at[3], study.sites[2].at[10] = kill, wait_for_site_1
    if rule != "synchronous":
        # The other team gets to the round's last step before this one has its state.
        is_ahead, note = threading.Event(), study.sites[1].note
        study.sites[2].at[15] = is_ahead.set
        study.sites[1].note = lambda x: (
            is_ahead.wait(PATIENCE) if "resuming" in x else note(x)
        )
    futures = [study.start(replace_site_1), *study.start_sites(sites=(0, 2, 3))]
    result = study.serve(num_hosts=4)
    assert all(x.result(PATIENCE).metrics == result.metrics for x in futures)
    run = read_served_run(study)
    assert len(run.select("begun")) == 1
    teams = [x["replicas"] for x in run.select("met")]
    back = 11 if rule == "synchronous" else 15
    assert teams[3:] == [[1]] * (back - 3) + [[0, 1]] * (20 - back)

    # All that the replicas must agree on has the same bits in both.
    for stage in (0, 1):
        new, old = (
            CheckpointReader(study.site_dir(x) / "checkpoints").load_arrays(20, ("",))
            for x in (stage, 2 + stage)
        )
        common = "anchor" if rule == "delayed" else "params/"
        assert any(common in name for name in old)
        for name in (x for x in old if common in x or x.endswith("/count")):
            np.testing.assert_array_equal(new[name], old[name], name)


@pytest.mark.parametrize(
    "rule",
    [
        "include full_link",
        "consistency = local(every = 4, fragments = 2, delay = 1); compression = int8",
        "consistency = local(every = 2); centralization = gossip",
    ],
    ids=["queued", "streaming", "gossip"],
)
def test_three_teams_become_two_and_then_one(rule, tmp_path, monkeypatch):
    study = open_teams(tmp_path, monkeypatch, rule, 3, steps=20, model="tied = true")
    compiled, get_split = set(), StageProgram._get_split

    def record(self, key, function, args, **options):
        if len(self.island.full_group) < 3 and not is_abstract(args):
            compiled.add(function.body.__qualname__.split(".")[0])
        return get_split(self, key, function, args, **options)

    monkeypatch.setattr(StageProgram, "_get_split", record)
    study.sites[3].at[4], study.sites[0].at[14] = kill, kill
    for site in (0, 3):
        study.start(lambda site=site: join_once(study, site))
    futures = study.start_sites(sites=(1, 2, 4, 5))
    result = study.serve(num_hosts=6)
    assert all(x.result(PATIENCE).metrics == result.metrics for x in futures)
    run = read_served_run(study)
    teams = [x["replicas"] for x in run.select("met")]
    assert (len(teams), teams[5], teams[-1]) == (20, [0, 2], [2])
    assert result.metrics["loss"] < 0.9 * run.losses[1]
    # Under a delay, the optimizer is not compiled again for the smaller groups.
    assert (compiled == {"make_mean"}) == ("gossip" not in rule)
