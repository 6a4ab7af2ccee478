"""`keep`, `stop` and `non_finite` give islands the results of the mesh engine."""

import functools
import json
import re

import jax
import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.runtime.actors.job import Job
from diamond.runtime.actors.journal import read_events
from diamond.runtime.actors.launch import launch_islands
from diamond.runtime.actors.replay import select_last_launch
from diamond.runtime.actors.result import IslandCounts
from diamond.runtime.assembly.run import run_session
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.cli.result import print_result
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.training.result import TrainingResult
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.tools.monitoring.status import read_status
from tests.helpers.islands import Run, compile_scheme, simulate, write_scheme
from tests.helpers.islands import fp64 as fp64
from tests.helpers.threads import MortalThreads

pytestmark = pytest.mark.usefixtures("fp64")
ROUNDS = "consistency = synchronous"
SERVER = "centralization = parameter_server"
ADPSGD = "centralization = gossip; consistency = asynchronous"
BUFFER = "consistency = local(every = 2, buffer = 2)"
ENGINES = [ROUNDS, pytest.param(SERVER, marks=pytest.mark.slow)]
# The held-out loss of this rate falls at first, and then rises.
UNSTEADY = "optimizer = sgd(lr = 3.0); evaluate = 2"
write = functools.partial(write_scheme, mesh="mesh { site = 2 }")


def launch(text, folder, log=None, **fates):
    """Runs the launcher with threads as members."""
    session, train = compile_scheme(text)

    def run_member(_, link):
        train(Job(session, RunDirectory(folder)), link)

    return launch_islands(
        session.scheme,
        MortalThreads(run_member, seed=0, **fates),
        NoProgress(),
        root=folder.parent,
        run_dir=folder,
        min_members=1,
        num_spares=0,
        max_restarts=0 if not fates else 3,
        log=log,
    )


def run_on_mesh(text, folder):
    text = text.replace(SERVER, ROUNDS)
    session = open_session(load_text(text)[0], folder.parent, engine="mesh")
    return run_session(session, folder, NoProgress())


def assert_same_model(result, expected, step):
    actual, wanted = (
        CheckpointReader(each.checkpoint.parent).load_arrays(step, ("params/",))
        for each in (result, expected)
    )
    assert wanted
    for name, array in wanted.items():
        np.testing.assert_allclose(actual[name], array, rtol=0, atol=1e-9)


@pytest.mark.parametrize("clauses", ENGINES)
def test_a_run_keeps_and_stops_where_the_mesh_does(clauses, tmp_path):
    text = write(
        clauses, train=f"{UNSTEADY}; keep = best; stop = patience(evaluations = 3)"
    )
    folder, logged = tmp_path / "islands", []
    result, _, _ = launch(text, folder, lambda numbers, step: logged.extend(numbers))
    expected = run_on_mesh(text, tmp_path / "mesh")
    # The best is older than the two checkpoints that any run retains.
    assert result.best_step == expected.best_step == result.steps - 6
    assert result.steps == expected.steps < 16
    assert result.metrics == pytest.approx(expected.metrics)
    assert result.best_metrics == pytest.approx(expected.best_metrics)
    assert_same_model(result, expected, result.steps)
    assert_same_model(result, expected, result.best_step)
    assert {"loss", "evaluation/loss"} <= set(logged)
    assert read_status(folder).state == "finished early"

    run = RunDirectory(folder)
    session, train = compile_scheme(text)
    events = select_last_launch(read_events(run))
    Run(Job(session, run), train, events).assert_replayed()

    again, counts, _ = launch(text, folder)
    assert (again.steps, again.best_step) == (result.steps, result.best_step)
    assert counts.meetings == 0


@pytest.fixture
def bad_batch(monkeypatch):
    """Makes batch 6 of the digits infinite."""
    session, _ = compile_scheme(write(ROUNDS))
    read = type(session.data).batch_at

    def batch_at(data, step, *rows):
        batch = read(data, step, *rows)
        spoil = lambda x: x + np.inf if step == 6 and x.dtype.kind == "f" else x  # noqa: E731
        return jax.tree.map(spoil, batch)

    monkeypatch.setattr(type(session.data), "batch_at", batch_at)


@pytest.mark.slow
@pytest.mark.usefixtures("bad_batch")
@pytest.mark.parametrize("clauses", [ROUNDS, SERVER, "consistency = local(every = 4)"])
@pytest.mark.parametrize(
    ("option", "left_out"), [("skip", [5, 6]), ("roll_back", [4, 5, 6])]
)
def test_a_bad_batch_is_skipped_as_on_the_mesh(clauses, option, left_out, tmp_path):
    train = f"optimizer = sgd(lr = 0.1); checkpoint = 4; non_finite = {option}"
    text, folder = write(clauses, train=train), tmp_path / "islands"
    result, _, _ = launch(text, folder)
    assert_same_model(result, run_on_mesh(text, tmp_path / "mesh"), 16)
    run = RunDirectory(folder)
    assert run.peek_at_meta(16)["left_out"] == left_out
    records = map(json.loads, run.metrics.read_text().splitlines())
    assert [r["left_out"] for r in records if "left_out" in r] == [left_out]
    with pytest.raises(SetupError, match="skipped batches"):
        select_last_launch(read_events(run))


@pytest.mark.slow
@pytest.mark.parametrize(
    "clauses", [ROUNDS, "consistency = asynchronous", BUFFER, ADPSGD]
)
def test_a_run_that_keeps_diverging_gives_up(clauses, tmp_path):
    text = write(clauses, train="optimizer = sgd(lr = 1e300); non_finite = skip")
    with pytest.raises(RunError, match="after 10 rollbacks to step 0"):
        launch(text, tmp_path / "run")


@pytest.mark.slow
@pytest.mark.parametrize(
    "clauses",
    [
        "consistency = local(every = 2); redundancy = quorum(members = 2)",
        "consistency = asynchronous",
        pytest.param(ADPSGD, marks=pytest.mark.slow),
        BUFFER,
    ],
)
def test_the_best_survives_slow_and_lost_members(clauses, tmp_path):
    train = f"{UNSTEADY}; keep = best; stop = patience(evaluations = 3)"
    text = write_scheme(clauses, train=train)
    folder = tmp_path / "run"
    result, counts, _ = launch(text, folder, delays={0: 0.4}, kill_at={1: 1.0})
    run = RunDirectory(folder)
    events = select_last_launch(read_events(run))
    losses = {e["step"]: e["metrics"]["loss"] for e in events if "metrics" in e}
    assert result.best_step == min(losses, key=losses.get)
    assert counts.lost_members == 1
    session, train = compile_scheme(text)
    Run(Job(session, run), train, events).assert_replayed()


@pytest.mark.slow
@pytest.mark.parametrize("clauses", [ROUNDS, SERVER])
def test_each_site_gets_its_metrics(clauses, tmp_path):
    text = write(
        clauses, data="digits { batch = 32; partition = dirichlet(alpha = 1.0) }"
    )
    result, _, _ = launch(text, tmp_path / "islands")
    expected = run_on_mesh(text, tmp_path / "mesh")
    assert len(result.sites) == 2
    assert list(result.sites) == [pytest.approx(site) for site in expected.sites]


# 610 parameters of 8 bytes, three times with Adam's moments, and for each replica.
@pytest.mark.parametrize(
    ("clauses", "needed"),
    [
        (ROUNDS, "14.3 KiB"),
        (SERVER, "14.3 KiB"),
        ("consistency = local(every = 2)", "28.6 KiB"),
    ],
)
def test_a_full_disk_is_found_before_a_member_starts(
    clauses, needed, tmp_path, monkeypatch
):
    disk = type("Disk", (), {"f_bavail": 1, "f_frsize": 512, "f_blocks": 100})
    monkeypatch.setattr("os.statvfs", lambda _: disk)
    with pytest.raises(SetupError, match=f"{needed} needed"):
        launch_islands(
            load_text(write(clauses))[0],
            None,
            NoProgress(),
            root=tmp_path,
            run_dir=tmp_path / "run",
            min_members=1,
            num_spares=0,
            max_restarts=0,
        )


@pytest.mark.parametrize("clauses", ENGINES)
def test_a_stop_by_signal_adds_no_evaluation_to_the_patience(clauses, tmp_path):
    options = (
        "optimizer = sgd(lr = 3.0); evaluate = 8; stop = patience(evaluations = 1)"
    )
    run = simulate(write(clauses, train=options), tmp_path, stop_at=0.5)
    [saved] = run.select("saved")
    assert 0 < saved["step"] < 8
    assert run.select("measured") == []


@pytest.mark.fast_cases("consistency = synchronous")
@pytest.mark.parametrize("clauses", [ROUNDS, SERVER, "consistency = local(every = 3)"])
def test_a_save_by_the_clock_changes_nothing_and_is_replayed(clauses, tmp_path):
    run = simulate(write(clauses), tmp_path, save_seconds=0.7)
    steps = [event["step"] for event in run.select("saved")]
    assert len(steps) > 1 and steps == sorted(set(steps))
    run.assert_replayed()
    run.assert_equal_to_mesh()


def test_json_has_the_same_keys_with_and_without_members(capsys, tmp_path):
    result = TrainingResult(4, 0.5, {}, None, tmp_path)
    outputs = []
    for counts in (None, IslandCounts(2, 1, 0)):
        print_result("tiny", result, {"site": 8.0}, "json", counts)
        outputs.append(json.loads(capsys.readouterr().out))
    mesh, islands = outputs
    assert mesh.keys() == islands.keys()
    assert (mesh["meetings"], islands["meetings"], islands["lost_members"]) == (
        None,
        2,
        1,
    )


def test_a_buffer_logs_every_step_that_a_push_stands_for(tmp_path):
    text = re.sub(r"steps = \d+", "steps = 20", write(BUFFER))
    launch(text, tmp_path / "run")
    records = map(json.loads, (tmp_path / "run/metrics.jsonl").read_text().splitlines())
    assert [record["step"] for record in records if "loss" in record] == [10, 20]
