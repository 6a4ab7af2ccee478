"""Served runs end with the simulation's model at every site, whatever fails."""

import contextlib
import json
import subprocess
import sys
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from diamond.dsl.vocabulary import Int8, Policy
from diamond.runtime.actors.messages import RawMessage
from diamond.runtime.actors.rounds import coordinator
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.federation.coordinator import questions
from diamond.runtime.federation.coordinator.replicas.mean_log import MeanLog
from diamond.runtime.federation.messages.protocol import QuotaError
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.site import join
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.sent import read_json
from tests.helpers.studies import (
    PATIENCE,
    Consortium,
    KilledError,
    kill,
    run_in_background,
    write_scheme,
)

DILOCO = "consistency = local(every = 4, outer = nesterov); compression = int8"
STREAMING = "consistency = local(every = 4, fragments = 2, delay = 1, progress = keep)"
LORA = {
    "model": "transformer { layers = 1; width = 16; heads = 2; context = 8 }",
    "data": "text { batch = 6 }",
    "train": "adapt = lora(rank = 2)",
}
ROWS = {
    "model": "clicks { rows = 512; dim = 2; width = 4; layers = 1 }",
    "chips": "parallelism { rows over chip }",
}
INNER = "replicas over chip { consistency = local(every = 2) }"
STRICT = Policy(every=4, compression=(Int8(),), columns=("age", "dose", "ward", "sick"))


@pytest.fixture
def consortium(tmp_path, monkeypatch):
    return lambda *clauses, **settings: Consortium(
        tmp_path, write_scheme(*clauses, **settings), monkeypatch
    )


def tamper(monkeypatch, change):
    """Passes what the sites send through `change`, after all their own checks."""
    send = join.MeteredLink.send
    monkeypatch.setattr(join.MeteredLink, "send", lambda s, m: send(s, change(m)))


@pytest.mark.whole_run
def test_two_sites_train_the_simulated_model_and_send_no_more(consortium, monkeypatch):
    weighted = f"{DILOCO}; centralization = allreduce(weights = examples)"
    study = consortium(weighted, train="evaluate = 8; checkpoint = 8")
    sent = []
    tamper(monkeypatch, lambda message: sent.append(message) or message)
    result = study.train(STRICT)
    simulated = study.assert_equal_to_simulation(result)
    assert [site["loss"] for site in result.sites] == pytest.approx(
        [site["loss"] for site in simulated.sites], abs=1e-6
    )
    # Only the exchanges have arrays, and the final model, which one site sends.
    kinds = [message.kind for message in sent if message.arrays]
    assert kinds.count("model") == 1
    assert len(set(kinds)) == 2
    headers = json.dumps([*map(read_json, sent)])
    assert "ward" in headers
    assert not any(text in headers for text in ('"name"', "p0x", "p1x", ".csv"))
    assert all("`age`, `dose`" in text for text in study.shown)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, ROWS], ids=["dense", "rows"])
def test_the_commands_serve_and_join_train_the_simulated_model(consortium, settings):
    study = consortium("consistency = local(every = 2)", steps=4, **settings)
    (study.folder / "study.diamond").write_text(study.text)
    with contextlib.ExitStack() as stack:

        def start(folder, *words):
            command = [sys.executable, "-m", "diamond.runtime.cli", *words]
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
            process = subprocess.Popen(command, cwd=folder, text=True, **pipes)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def read_result(process):
            out, err = process.communicate(timeout=PATIENCE)
            assert process.returncode == 0, err
            return json.loads(out)

        serve = f"serve study.diamond --out coordinator --listen {study.address}"
        server = start(study.folder, *serve.split(), "--format=json")
        assert any("listening" in line for line in server.stderr)
        sites = []
        for site in range(2):
            invitation = Authority.open(study.run_dir).invite(site)
            words = "join", invitation, "--yes", "--out=run", "--format=json"
            sites.append(start(study.site_dir(site).parent, *words))
        first, second, result = map(read_result, (*sites, server))
    assert first["metrics"] == second["metrics"] == result["metrics"]
    study.assert_equal_to_simulation(SimpleNamespace(**result))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clauses", "settings"),
    [
        (f"{STREAMING}; compression = sign", {"sites": 3, "train": "evaluate = 8"}),
        ("compression = topk(density = 0.2)", {}),
        (f"{STREAMING}; compression = tile_topk(density = 0.2)", {}),
        ("consistency = pipelined", {}),
        pytest.param(
            "consistency = local(every = 2, delay = 3, progress = keep, unsent = keep)"
            "; compression = tile_topk(density = 0.2, feedback = false)",
            {"sites": 3, "train": "evaluate = 8; checkpoint = 8"},
            id="queued",
        ),
        pytest.param("consistency = local(every = 4)", ROWS, id="rows-local"),
        pytest.param("centralization = allreduce(weights = examples)", ROWS, id="rows"),
        (DILOCO, {"train": "offload = optimizer; evaluate = 8; checkpoint = 8"}),
        (DILOCO, {"chips": "parallelism { zero over chip }"}),
        ("consistency = local(every = 5, correction = scaffold)", {}),
        pytest.param(
            f"centralization = parameter_server; {DILOCO}", {"sites": 3}, id="server"
        ),
        pytest.param(
            "centralization = parameter_server(shards = 2); compression = topk"
            "; consistency = elastic(every = 2)",
            {"sites": 3},
            id="elastic_server",
        ),
        ("centralization = gossip", {"sites": 4}),
        pytest.param(
            "centralization = gossip; consistency = local(every = 4, outer = nesterov)",
            {"sites": 3},
            id="outer_gossip",
        ),
        pytest.param("include dpsgd", {"sites": 3}, id="pipelined_gossip"),
        pytest.param(
            "include elastic_gossip; consistency = elastic(every = 4)",
            {"sites": 3},
            id="elastic_gossip",
        ),
        pytest.param(
            "consistency = local(every = 1, unsent = keep)"
            "; compression = randomk(feedback = false)",
            {"sites": 3},
            id="sparta",
        ),
        (DILOCO, {"data": "digits { batch = 24 }"}),
        (DILOCO, {"data": "digits { batch = 24; partition = dirichlet }"}),
        (DILOCO, {"steps": "3 epochs", "train": "average = ema(decay = 0.9)"}),
        pytest.param(
            "consistency = local(every = 2, first_moment_every = 8, "
            "second_moment_every = 4)",
            {"sites": 3},
            id="des_loc",
        ),
    ],
)
def test_other_schemes_equal_their_simulation(consortium, clauses, settings):
    study = consortium(clauses, **settings)
    study.assert_equal_to_simulation(study.train())


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
def test_adapters_equal_their_simulation(consortium):
    # In fp32, Adam at this rate amplifies the last bits of attention to 1e-4.
    study = consortium(DILOCO, **LORA | {"train": f"{LORA['train']}; precision = fp64"})
    study.assert_equal_to_simulation(study.train())


@pytest.mark.slow
@pytest.mark.parametrize("clauses", [DILOCO, STREAMING])
def test_keep_and_stop_choose_the_simulated_step(consortium, clauses):
    rules = "evaluate = 4; keep = best; stop = patience(evaluations = 3)"
    study = consortium(clauses, train=rules, steps=400)
    result = study.train()
    assert result.best_step < result.steps < 400
    study.assert_equal_to_simulation(result)


@pytest.mark.slow
@pytest.mark.parametrize("clauses", [DILOCO, STREAMING])
def test_killed_processes_resume_to_the_same_model(consortium, clauses):
    study = consortium(clauses, train="checkpoint = 8", steps=32)
    study.sites[1].at[12] = study.coordinator.at[20] = kill
    study.assert_equal_to_simulation(study.train())
    assert study.sites[0].count("resuming from step") == 2
    assert study.sites[0].count("resuming from step 16") == 1


@pytest.mark.slow
def test_a_longer_run_goes_on_from_the_sites_checkpoints(consortium):
    study = consortium(DILOCO, steps=8)
    study.train()
    study.text = write_scheme(DILOCO, steps=16)
    result = study.train_again()
    assert result.steps == 16
    study.assert_equal_to_simulation(result)
    study.text = write_scheme(DILOCO.replace("int8", "int4"), steps=24)
    with pytest.raises(SetupError, match="different scheme"):
        study.serve()


@pytest.mark.slow
def test_the_final_model_is_not_taken_for_that_of_one_site(consortium):
    study = consortium(DILOCO, steps=4)
    study.train()
    for folder in (study.run_dir, study.site_dir(1)):
        with pytest.raises(SetupError, match="only one model"):
            read_run(folder, member=0)


@pytest.mark.slow
def test_a_later_keep_chooses_among_the_checkpoints_that_the_sites_have(consortium):
    rules = "evaluate = 4; checkpoint = 4"
    study = consortium(DILOCO, train=rules)
    study.train()
    # Step 8 is the most accurate, and has been deleted.
    best = "keep = best(metric = accuracy)"
    study.text = write_scheme(DILOCO, train=f"{rules}; {best}")
    result = study.train_again()
    assert (result.steps, result.best_step) == (16, 12)
    study.assert_all_have_the_model_of(study.run_dir)


def read_state(run_dir):
    reader = CheckpointReader(run_dir / "checkpoints")
    return reader.load_arrays(reader.latest_step(), ("",))


@pytest.mark.slow
@pytest.mark.parametrize("clauses", [DILOCO, STREAMING])
def test_a_site_rejoins_with_the_common_state_and_no_optimizer(
    consortium, clauses, monkeypatch
):
    study = consortium(clauses, sites=3, train="checkpoint = 4", steps=24)
    study.sites[2].at[8] = kill
    study.sites[0].at[12] = lambda: study.coordinator.wait_for("site 2 is ready", 2)
    monkeypatch.setattr(MeanLog, "accepts", lambda *_: False)
    states = []
    tamper(monkeypatch, lambda m: (m.kind == "give" and states.append(m)) or m)
    study.train(STRICT if clauses == DILOCO else None)
    assert study.coordinator.count("site 2 rejoined") == 1
    study.assert_all_have_the_model_of(study.run_dir)
    first, _, last = (read_state(study.site_dir(site)) for site in range(3))
    for name in (name for name in first if "anchor" in name or "outer" in name):
        np.testing.assert_array_equal(first[name], last[name])
    [state] = states
    common = [name for name in first if not name.startswith(("optimizer", "mixers"))]
    assert len(state.arrays) == len(common)


@pytest.mark.slow
def test_the_best_model_comes_from_a_site_that_is_away_at_the_end(
    consortium, monkeypatch
):
    for module in (coordinator, questions):
        monkeypatch.setattr(module, "STARTUP_GRACE_SECONDS", 0.1)
    # Step 8 has the lowest loss, and site 1 joins only after it.
    rules = "evaluate = 4; keep = best"
    study = consortium(DILOCO, train=rules)

    def leave_and_return():
        study.sites[0].at[8] = lambda: (
            study.coordinator.wait_for("site 1 is ready"),
            study.sites[0].at.update({16: kill}),
        )
        with pytest.raises(KilledError):
            study.join(0)
        study.coordinator.wait_for("training has ended; waiting for site 0")
        return study.join(0)

    def come_late():
        study.coordinator.wait_for("step 4: held-out")
        return study.join(1)

    futures = [study.start(leave_and_return), study.start(come_late)]
    assert study.serve(min_sites=1).best_step == 8
    assert [future.result(PATIENCE).best_step for future in futures] == [8, 8]
    early, late = (read_run(study.site_dir(s)).read_preprocessing() for s in range(2))
    assert early == late
    study.assert_all_have_the_model_of(study.site_dir(0))


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"chips": INNER}, LORA])
def test_meshes_and_adapters_rejoin_too(consortium, settings):
    study = consortium(DILOCO, sites=3, steps=24, **settings)
    study.sites[2].at[8] = kill
    study.sites[0].at[12] = lambda: study.coordinator.wait_for("site 2 is ready", 2)
    study.train()
    assert study.coordinator.count("site 2 rejoined") == 1
    study.assert_all_have_the_model_of(study.run_dir)


def poison(message):
    arrays = [x * np.nan if x.dtype.kind == "f" else x for x in message.arrays]
    return RawMessage(message.header, arrays)


def inflate(message):
    return RawMessage(message.header, [np.tile(x, 2) for x in message.arrays])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spoil", "reason"), [(poison, "not finite"), (inflate, "other arrays")]
)
def test_a_site_that_sends_nonsense_is_dropped_and_gets_the_model_later(
    consortium, monkeypatch, spoil, reason
):
    study, liars = consortium(DILOCO, sites=3), set()
    study.sites[1].at[4] = lambda: liars.add(threading.current_thread())
    tamper(
        monkeypatch, lambda m: spoil(m) if threading.current_thread() in liars else m
    )

    def lie_and_return():
        with pytest.raises(RefusedError, match=reason):
            study.join(1)
        liars.clear()
        study.coordinator.wait_for("training has ended; waiting for site 1")
        return study.join(1)

    futures = [*study.start_sites(sites=(0, 2)), study.start(lie_and_return)]
    result = study.serve()
    assert all(future.result(PATIENCE).steps == 16 for future in futures)
    assert np.isfinite(result.metrics["loss"])
    assert any(n.startswith("site 1") and reason in n for n in study.coordinator.notes)
    study.assert_all_have_the_model_of(study.run_dir)


@pytest.mark.slow
def test_a_revoked_site_is_not_awaited(consortium):
    study = consortium(DILOCO, sites=3)

    def revoke():
        Authority.open(study.run_dir).revoke(2)
        study.coordinator.wait_for("site 2 was lost")

    study.sites[0].at[4] = revoke
    others, revoked = (
        study.start_sites(sites=(0, 1)),
        run_in_background(lambda: study.join(2)),
    )
    assert study.serve().steps == 16
    assert all(future.result(PATIENCE).steps == 16 for future in others)
    assert isinstance(revoked.exception(PATIENCE), RefusedError)


@pytest.mark.slow
def test_refusals_stay_at_the_site_and_the_same_command_then_works(
    consortium, monkeypatch
):
    study, sent = consortium(DILOCO, steps=64, train="checkpoint = 4"), []
    tamper(monkeypatch, lambda message: sent.append(message.kind) or message)
    table = study.folder / "site1" / "site1.csv"
    rows = table.read_text()

    def decline(*_):
        raise SetupError("declined")

    def make_mistakes():
        table.write_text(rows + "Doe, Jane,47,1,w0,no\n")
        with pytest.raises(DataError, match="Jane"):
            study.join(1)
        table.write_text(rows)
        with pytest.raises(DataError, match="ward"):
            study.join(1, Policy(columns=("age", "dose", "sick")))
        with pytest.raises(SetupError, match="no plugin `own"):
            study.join(1, plugins={"own.py": "0"})
        with pytest.raises(SetupError, match="declined"):
            study.join(1, ask_consent=decline)
        assert set(sent) == {"hello", "fail"}
        [other] = study.start_sites(sites=[0])
        used = json.loads((study.site_dir(1) / "site.json").read_text())["bytes"]
        with pytest.raises(QuotaError, match="raise `bytes`"):
            study.join(1, Policy(bytes=used + 20_000))
        return study.join(1), other.result(PATIENCE)

    future = study.start(make_mistakes)
    result = study.serve()
    assert [each.steps for each in future.result(PATIENCE)] == [64, 64]
    assert not study.coordinator.count("Jane")
    assert study.coordinator.count("site 1 could not read its data") == 2
    study.assert_equal_to_simulation(result)
