"""A coordinator whose disk is lost is rebuilt from what its sites have."""

import errno
import json
import shutil
from copy import replace
from functools import partial
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.metrics import MetricsLog
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.extensions.external_models.pretrained.pins import (
    read_pin,
    write_pin,
)
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.coordinator.handover import Handover
from diamond.runtime.federation.coordinator.rebuild import Answers, IncompleteError
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import (
    DeclinedError,
    Inventory,
    PolicyError,
)
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.server import SiteServer
from diamond.runtime.federation.site import join
from diamond.runtime.federation.site.audit import summarize_audit
from diamond.runtime.federation.state import record_backup
from diamond.runtime.federation.state.accepted_losses import AcceptedLosses
from diamond.runtime.federation.state.record import (
    FormerSettings,
    Record,
    read_record,
    read_site_file,
)
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.stages import BOUND
from tests.helpers.studies import (
    PATIENCE,
    Consortium,
    KilledError,
    kill,
    write_scheme,
)
from tests.runtime.federation.stages.test_served_stages import (
    open_replicas,
    read_served_run,
)
from tests.runtime.federation.test_private_study import POLICY, count_draws, write_study

EMPTY = Inventory("", 0, [], {})
OLD, NEW, UNDONE = CheckpointId(4, "a"), CheckpointId(8, "b"), CheckpointId(12, "a")
RECORD = Record("run", "text", {"summary": [{}, None, None, None]}, hosts=4)


@pytest.fixture
def run(tmp_path):
    (tmp_path / "sites").mkdir()
    return RunDirectory(tmp_path)


def open_source(record, run_dir=Path(__file__).parent):
    controller = RunController(TrainingSchedule(20))
    return record_backup.BackupSource(record, controller, 2, run_dir, sign=lambda _: "")


def remain(saved, recorded, history, **fields):
    """Returns the answer of a site in two teams. History "b" has come after "a"."""
    news = open_source(replace(RECORD, saved=recorded)).tell(0, history, {})
    return Inventory("run", 0, saved, news | {"time": float(ord(history))} | fields)


def rebuild(run, *answers, min_sites=None, given_up=(), may_change=False):
    accepted = AcceptedLosses(run.path, given_up, may_change=may_change)
    heard = Answers(4, min_sites, lambda *sites: str(sites), accepted)
    for site, inventory in enumerate(answers):
        heard.add(site, inventory)
    heard.write_record(run)
    return read_record(run.path)


def test_a_backup_follows_the_record_and_has_nothing_of_other_sites(run):
    record = replace(RECORD, saved=[OLD], marks={"0": "own", "1": "secret"}, former=[])
    source, told, kept = open_source(record, run.path / "sites"), {}, {}
    write_pin(source.run_dir, pin := {"embed": "5f"})

    def tell():
        news = json.loads(json.dumps(source.tell(0, "a", told)))
        record_backup.store_backup_delta(run.path, kept, news)
        assert source.tell(0, "a", told) is None
        return json.dumps(news)

    assert "secret" not in tell()
    for step in (1, 2, 3):
        source.controller.record_evaluation(step, {"loss": step / 8})
        assert tell().count("loss") == 1
    source.controller.rewind(2)
    record.left_out = [3]
    record.former.append(FormerSettings(2, {}))
    tell()
    own = Inventory("run", 0, [OLD], record_backup.read_backup(run.path))
    rebuilt = rebuild(run, own, replace(own, memo={}), EMPTY, EMPTY)
    assert rebuilt == replace(record, marks={"0": "own"})
    assert read_pin(run.path) == pin
    with MetricsLog(run.metrics, 4) as log:
        assert log.evaluations == {1: {"loss": 0.125}, 2: {"loss": 0.25}}
    with pytest.raises(PolicyError, match="malformed record"):
        record_backup.store_backup_delta(run.path, kept, {"evaluations": 7})


def test_one_failed_read_does_not_hide_a_backup(run):
    reads = [OSError(errno.EIO, "for a moment"), b'{"site": 1}']
    with mock.patch.object(record_backup.files, "read_regular", side_effect=reads):
        assert record_backup.read_backup(run.path) == {"site": 1}


def test_neither_an_empty_nor_a_stale_site_decides_the_start(run):
    stale = remain([OLD, UNDONE], [OLD, UNDONE], "a")
    fresh, just_saved = (remain([OLD, NEW], x, "b") for x in ([OLD, NEW], [OLD]))
    for answers, problem in [
        ([EMPTY] * 4, "a site that has a checkpoint"),
        ([stale, stale], r"waiting for site \(2, 3\)"),
        ([stale, stale, fresh, EMPTY], "a part of the checkpoint of step 8"),
        ([fresh, fresh, fresh, replace(fresh, run="other")], "different runs"),
        ([fresh, fresh, fresh, replace(fresh, restarts=1)], "different runs"),
        ([stale, stale, just_saved, EMPTY], "lack a part .* step 8.*--give-up 5-8"),
    ]:
        with pytest.raises(IncompleteError, match=problem):
            rebuild(run, *answers)
    assert not read_record(run.path).scheme
    assert rebuild(run, stale, stale, fresh, fresh).saved == [OLD, NEW]
    assert rebuild(run, EMPTY, just_saved, just_saved, EMPTY).saved == [OLD, NEW]
    assert rebuild(run, stale, stale, just_saved, stale).saved == [OLD]
    assert rebuild(run, fresh, fresh, min_sites=2).saved == [OLD, NEW]
    lost = [StepRange(OLD.step + 1, NEW.step)]
    assert rebuild(run, stale, stale, fresh, EMPTY, given_up=lost).saved == [OLD]
    # Only the start can tell whether `--change` is meant for other settings or data.
    assert rebuild(run, stale, stale, fresh, EMPTY, may_change=True).saved == [OLD, NEW]


@pytest.mark.parametrize(
    "fields",
    [
        {"num_stages": 0},
        {"gathered": {}},
        {"left_out": "7"},
        {"archived": [[4]]},
        {"changes": [{}]},
        {"evaluations": [[2, {"loss": "x"}]]},
    ],
    ids=ascii,
)
def test_a_damaged_backup_is_refused_with_a_way_out(run, fields):
    with pytest.raises(ValueError, match="delete that file"):
        rebuild(run, remain([OLD], [OLD], "a", **fields))


def test_masked_sums_cannot_be_rebuilt(tmp_path, monkeypatch):
    text = write_scheme("centralization = allreduce(masked = true)", sites=3)
    with pytest.raises(SetupError, match="masked sums cannot be rebuilt"):
        Consortium(tmp_path, text, monkeypatch).serve(rebuilds=True)


def forget_coordinator(study):
    shutil.rmtree(study.run_dir)
    study.invitations.clear()
    study.coordinator.notes.clear()


def lose_coordinator(study, monkeypatch, policy=None, **options):
    """Serves until the coordinator is killed, and stops the sites as they redial."""

    def attend(site):
        with pytest.raises(KilledError):
            study.join(site, policy)

    with monkeypatch.context() as patch:
        futures = [study.start(partial(attend, x)) for x in range(study.num_sites)]
        with pytest.raises(KilledError):
            study.serve(**options)
        patch.setattr(join, "Connection", lambda *_, **__: kill())
        for future in futures:
            future.result(PATIENCE)
    forget_coordinator(study)


def decline(*_):
    raise DeclinedError


@pytest.mark.filterwarnings("ignore:D153")
def test_replicas_go_on_after_mistakes_and_keep_their_best(tmp_path, monkeypatch):
    # The worst loss counts as the best, so that the result is from before the loss.
    train = "checkpoint = 2; evaluate = 2; keep = best(better = higher)"
    text = write_scheme("consistency = local(every = 2)", train=train)
    study = Consortium(tmp_path, text, monkeypatch)
    study.coordinator.at[10] = kill
    lose_coordinator(study, monkeypatch)
    before = read_site_file(study.site_dir(1))
    study.text = (study.site_dir(1) / record_backup.SCHEME_FILE).read_text()

    study.start(partial(study.join, 0))
    with pytest.raises(SetupError, match="served with --rebuild"):
        study.serve()
    study._futures.clear()
    study.coordinator.notes.clear()

    def join_after_mistakes():
        with pytest.raises(DeclinedError):
            study.join(1, ask_consent=decline)
        study.invitations[1] = Authority.open(study.run_dir).invite(0)
        with pytest.raises(SetupError, match="`--site 1`"):
            study.join(1)
        assert "remains" not in summarize_audit(study.site_dir(1))["sent"]
        study.invitations.clear()
        return study.start_sites()

    joining = study.start(join_after_mistakes)
    result = study.serve(rebuilds=True)
    assert [x.result(PATIENCE).steps for x in joining.result()] == [16, 16]
    assert study.coordinator.count("rebuilt the run at step 8")
    assert study.assert_equal_to_simulation(result).best_step == 2
    _, second = summarize_audit(study.site_dir(1))["agreed"]
    assert second["text"].startswith("a new coordinator")
    assert read_site_file(study.site_dir(1)).bytes > before.bytes
    assert study.serve(rebuilds=True).best_step == 2

    # Sites with the result stay for a rebuild, and one that misses it is asked too.
    def join_late():
        study.coordinator.wait_for("listening", 2)
        return study.join(1)

    forget_coordinator(study)
    futures = *study.start_sites(sites=[0]), study.start(join_late)
    monkeypatch.setattr(SiteServer, "list_sites", lambda _: {0, 1})
    study.serve(rebuilds=True, min_sites=1, may_change=True)
    assert [x.result(PATIENCE).best_step for x in futures] == [2, 2]
    assert len(summarize_audit(study.site_dir(1))["agreed"]) == 3
    study.assert_all_have_the_model_of(tmp_path / "all" / "run", 1e-6)


@pytest.mark.slow
def test_a_privacy_budget_goes_on(tmp_path, monkeypatch):
    text = write_study(train="checkpoint = 4", steps=80)
    study = Consortium(tmp_path, text, monkeypatch)
    study.coordinator.at[12] = kill
    lose_coordinator(study, monkeypatch, POLICY)
    assert study.train(POLICY, rebuilds=True).steps == 80
    assert count_draws(study, 1) == 84  # The round after step 8 was drawn twice.


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
def test_stages_outlive_a_coordinator_midway_and_one_at_the_end(tmp_path, monkeypatch):
    settings = {"more": "replicas over site {}", "train": "checkpoint = 2"}
    study = open_replicas(tmp_path, monkeypatch, **settings)
    study.coordinator.at[5] = kill
    lose_coordinator(study, monkeypatch, num_hosts=4)
    shutil.rmtree(study.site_dir(1))  # Its replica has to supply it.
    with monkeypatch.context() as patch:
        patch.setattr(Handover, "run", lambda *_, **__: kill())
        lose_coordinator(study, monkeypatch, rebuilds=True)
    study.train(rebuilds=True)
    assert [x["step"] for x in read_served_run(study).select("begun")] == [6]
    study.simulate()
    expected = read_run(tmp_path / "all" / "run").tensors
    for name, tensor in read_run(study.run_dir).tensors.items():
        np.testing.assert_allclose(tensor, expected[name], 0, BOUND)
