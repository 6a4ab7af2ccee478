"""Members push to a real server, each on its own clock."""

from collections import Counter

import jax
import numpy as np
import pytest

import diamond
from diamond.compiler.actors.server import Push
from diamond.dsl.load import load_text
from diamond.runtime.actors.check import check_scheme
from diamond.runtime.actors.job import Job
from diamond.runtime.actors.replay import replay_reference
from diamond.runtime.actors.server.model import ServerModel
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.checkpoints.leaves import name_leaves
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.inference.trained_run import read_run
from diamond.runtime.tools.explanation.sections import explain_session
from tests.helpers.islands import STEPS, fp64, simulate, write_scheme  # noqa: F401

pytestmark = pytest.mark.usefixtures("fp64")

ASYNCHRONOUS = write_scheme("""
    consistency = asynchronous(max_staleness = 2, compensation = dc, strength = 2)
    compression = int8(block = 64)
""")


def list_lots(*runs):
    return sorted(event["lot"] for run in runs for event in run.select("pushed"))


@pytest.mark.whole_run
def test_nobody_waits_and_each_example_counts_once(tmp_path) -> None:
    run = simulate(ASYNCHRONOUS, tmp_path, delays={3: 0.6}, kill_at={0: 1.2})
    assert list_lots(run) == list(range(4 * STEPS))
    assert 1 < max(event["age"] for event in run.select("pushed")) < 3
    assert min(event["age"] for event in run.select("dropped")) >= 3
    run.assert_replayed()
    sizes = {e["num_bytes"] for e in run.select("heard") if e["kind"] == "push"}
    # 12 blocks of 64 bytes, each with its scale.
    assert sizes == {12 * 68}
    assert f"pushed to the server  {12 * 68} B" in explain_session(run.job.session)

    run.select("dropped")[0]["event"] = "pushed"
    with pytest.raises(RunError, match=r"steps stale \(limit: 2\)"):
        replay_reference(run.job, run.events)


def test_a_stopped_run_goes_on_with_the_examples_that_are_left(tmp_path) -> None:
    with open_run(tmp_path, "stopped"):
        first = simulate(ASYNCHRONOUS, tmp_path, stop_at=0.8)
    assert 0 < first.job.find_start()[0] < STEPS
    second = simulate(ASYNCHRONOUS, tmp_path)
    assert list_lots(first, second) == list(range(4 * STEPS))
    before, after = (run.select("measured")[-1]["metrics"] for run in (first, second))
    assert after["loss"] < before["loss"]
    for engine in ("mesh", "actors"):
        with pytest.raises(SetupError, match="--engine actors") as error:
            diamond.run(first.job.session.scheme, tmp_path, engine=engine, change=True)
        assert "change" not in str(error.value)


@pytest.mark.parametrize(
    "centralization",
    ["parameter_server", pytest.param("allreduce", marks=pytest.mark.slow)],
)
def test_nobody_is_further_ahead_than_the_bound(centralization, tmp_path) -> None:
    text = write_scheme(
        f"centralization = {centralization}; consistency = stale_synchronous(bound = 2)"
    )
    run, clocks, leads = simulate(text, tmp_path, delays={1: 1.0}), Counter(), set()
    for event in run.select("pushed"):
        leads.add(clocks[event["place"]] - min(clocks[rank] for rank in range(4)))
        clocks[event["place"]] += 1
    assert leads == {0, 1, 2}
    assert {a.shape for a in read_run(tmp_path).tensors.values()} >= {(64, 8), (10,)}


FEDBUFF = write_scheme("""
    centralization = parameter_server
    consistency = local(every = 3, buffer = 2, outer = slowmo)
""")


def list_local_lots(*runs):
    pushes = (event for run in runs for event in run.select("pushed"))
    return sorted(lot for event in pushes for lot, _ in event["local_steps"])


@pytest.mark.whole_run
def test_a_buffer_waits_for_nobody_and_takes_late_updates(tmp_path) -> None:
    run = simulate(FEDBUFF, tmp_path, delays={3: 0.6}, kill_at={0: 0.5})
    assert list_local_lots(run) == list(range(4 * STEPS))
    *full, last = (len(event["places"]) for event in run.select("met"))
    assert set(full) == {2} and last <= 2
    pushes = Counter(event["place"] for event in run.select("pushed"))
    assert 0 < 2 * pushes[3] < pushes[1]
    assert max(event["age"] for event in run.select("pushed")) >= 4
    run.assert_replayed()


def test_a_stopped_buffer_goes_on_with_its_outer_momentum(tmp_path) -> None:
    with open_run(tmp_path, "stopped"):
        first = simulate(FEDBUFF, tmp_path, stop_at=0.35)
    step, _ = first.job.find_start()
    assert 0 < step < STEPS
    saved = first.job.store.checkpoints.load_arrays(step, ("rules/",))
    restored = name_leaves({"rules": ServerModel(first.job, step)._state.rules})
    assert saved and saved.keys() == restored.keys()
    assert all(x.any() and (restored[name] == x).all() for name, x in saved.items())
    second = simulate(FEDBUFF, tmp_path)
    assert list_local_lots(first, second) == list(range(4 * STEPS))


@pytest.mark.slow
def test_one_member_with_a_buffer_of_one_trains_as_on_a_mesh(tmp_path) -> None:
    text = write_scheme(
        "consistency = local(every = 4, buffer = 1, outer = nesterov)",
        mesh="mesh { site = 1 }",
    )
    simulate(text, tmp_path).assert_equal_to_mesh()


@pytest.mark.parametrize("rule", ["local(every = 2)", "elastic(every = 2)"])
def test_a_server_that_only_averages_meets_in_rounds(rule, tmp_path) -> None:
    clauses = f"centralization = parameter_server(shards = 3); consistency = {rule}"
    run = simulate(write_scheme(f"{clauses}; compression = topk"), tmp_path)
    run.assert_equal_to_mesh()


def test_hogwild_reads_while_others_write(tmp_path) -> None:
    run = simulate(write_scheme("consistency = hogwild"), tmp_path)
    assert any(len(set(event["versions"])) > 2 for event in run.select("pushed"))
    run.assert_replayed()


@pytest.mark.slow
def test_coded_members_train_exactly_without_the_slow_and_the_lost(tmp_path) -> None:
    text = write_scheme("redundancy = coded(stragglers = 1)")
    run = simulate(
        text, tmp_path, delays={0: 1.0, 4: 0.5, 5: 0.5}, kill_at={2: 2.0, 3: 2.0}
    )
    assert list_lots(run) == list(range(2 * STEPS))
    assert 0 not in {event["member"] for event in run.select("pushed")}
    run.assert_equal_to_mesh()


def test_fresh_pushes_under_sgd_are_a_synchronous_step(tmp_path) -> None:
    text = write_scheme("consistency = asynchronous", train="optimizer = sgd(lr = 0.5)")
    session = open_session(load_text(text)[0], tmp_path, engine=None)
    job = Job(session, RunDirectory(tmp_path))
    model, x = ServerModel(job, 0), jax.jit(session.task.init)(jax.random.key(0))
    read, gradient = model.leaves, jax.jit(jax.grad(session.task.loss))
    for rank in range(4):
        arrays = jax.tree.leaves(gradient(x, job.read_shard(rank)))
        model.update([Push(arrays, read, rank / 4, rank)], 0, False)
    whole = jax.tree.leaves(gradient(x, session.data.batch_at(0)))
    for new, old, g in zip(model.leaves, read, whole, strict=True):
        np.testing.assert_allclose(new, old - 0.5 * np.asarray(g), atol=1e-14)


@pytest.mark.parametrize(
    ("clauses", "reason"),
    [
        ("consistency = asynchronous; compression = powersgd", "cannot decode"),
        ("centralization = parameter_server; compression = tile_topk", "cannot decode"),
        (
            "consistency = elastic; centralization = parameter_server(backup = 1)",
            "use a `quorum`",
        ),
        ("consistency = pipelined; centralization = parameter_server", "in rounds"),
        (
            "consistency = hogwild; centralization = parameter_server(backup = 1)",
            "`backup`",
        ),
        (
            "centralization = allreduce(reduce = adasum)",
            "3 of 4 workers cannot exchange",
        ),
    ],
)
def test_what_real_clocks_cannot_do_is_refused(clauses, reason) -> None:
    with pytest.raises(SetupError, match=reason):
        check_scheme(load_text(write_scheme(clauses))[0], 1)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["asynchronous", "local(every = 2)"])
def test_a_server_and_rounds_keep_the_same_checkpoints_for_good(rule, tmp_path):
    train = "optimizer = sgd(lr = 0.1); checkpoint = 4; archive = 6"
    run = simulate(write_scheme(f"consistency = {rule}", train=train), tmp_path)
    assert list(run.job.store.checkpoints.all_steps()) == [6, 12, STEPS]
