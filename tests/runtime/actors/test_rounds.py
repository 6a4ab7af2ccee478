"""Members train what the program over all devices trains, and outlive each other."""

import jax
import numpy as np
import pytest

from diamond.compiler.step.bound_exchanges import bind_exchanges
from diamond.runtime.actors.job import Job
from diamond.runtime.failures import RunError
from tests.helpers.islands import STEPS, fp64, simulate, write_scheme  # noqa: F401

pytestmark = pytest.mark.usefixtures("fp64")

DILOCO = write_scheme("""
    consistency = local(every = 2, outer = nesterov, correction = scaffold)
    compression = int8(block = 64)
""")
OUTER_GOSSIP = "centralization = gossip; consistency = local(every = 2, outer = slowmo)"
SPARTA = """
    consistency = local(every = 1, unsent = keep)
    compression = randomk(feedback = false)
"""


@pytest.mark.whole_run
def test_members_end_where_the_program_over_all_devices_ends(tmp_path) -> None:
    run = simulate(DILOCO, tmp_path)
    run.assert_equal_to_mesh()
    # The mesh engine can go on from there.
    assert (
        run.job.store.checkpoints.restore(
            STEPS, run.job.session.program.abstract_state
        ).step
        == STEPS
    )
    [exchange] = run.job.session.plan.exchanges
    planned = sum(message.operand_bytes for message in exchange.messages) * STEPS // 2
    heard = [e for e in run.select("heard") if (e["kind"], e["member"]) == ("meet", 2)]
    assert sum(event["num_bytes"] for event in heard) == planned


def test_a_round_in_flight_leaves_a_checkpoint_the_mean(tmp_path) -> None:
    """An exact round moves the replicas, but not their mean."""
    rule = "consistency = local(every = 4, delay = 2, progress = keep)"
    job = simulate(write_scheme(rule, mesh="mesh { site = 2 }"), tmp_path).job
    state = job.store.checkpoints.restore(STEPS, job.session.program.abstract_state)
    [bound] = bind_exchanges(job.session.plan)
    params, saved = jax.tree.leaves(state.params), state.rules[bound.rule_key]
    applied, _ = bound.rule.pending_means.apply_oldest(
        params, saved.pending_mean, saved
    )
    for before, after in zip(params, applied, strict=True):
        np.testing.assert_allclose(after, before, rtol=0, atol=1e-12)


def test_a_checkpoint_of_the_mean_sends_no_queued_round_again(tmp_path) -> None:
    rule = (
        "consistency = local(every = 2, delay = 3, progress = keep, outer = nesterov)"
    )
    job = simulate(write_scheme(rule, mesh="mesh { site = 2 }"), tmp_path).job
    state = job.store.checkpoints.restore(STEPS, job.session.program.abstract_state)
    [bound] = bind_exchanges(job.session.plan)
    params, saved = jax.tree.leaves(state.params), state.rules[bound.rule_key]
    owed = bound.rule.contribute(params, params, saved)
    assert not any(map(np.any, jax.tree.leaves((owed, saved.changes))))
    assert any(map(np.any, saved.ahead.outer.momentum))


@pytest.mark.slow
@pytest.mark.parametrize(
    "clauses",
    [
        OUTER_GOSSIP,
        SPARTA,
        "centralization = gossip; consistency = pipelined(delay = 2)",
        "centralization = gossip(topology = pairs); consistency = elastic(every = 2)",
    ],
    ids=["outer_gossip", "sparta", "pipelined_gossip", "elastic_gossip"],
)
def test_replicas_that_never_agree_equal_the_mesh_and_outlive_a_loss(clauses, tmp_path):
    text = write_scheme(clauses)
    simulate(text, tmp_path / "whole").assert_equal_to_mesh()
    simulate(text, tmp_path / "lost", kill_at={0: 0.7}).assert_replayed()


def test_a_checkpoint_of_outer_gossip_is_anchored_at_the_mean(tmp_path) -> None:
    text = write_scheme(
        OUTER_GOSSIP, data="digits { batch = 12 }", mesh="mesh { site = 3 }"
    )
    job = simulate(text, tmp_path).job
    state = job.store.checkpoints.restore(STEPS, job.session.program.abstract_state)
    [saved] = state.rules.values()
    for anchor, mean in zip(saved.anchor, jax.tree.leaves(state.params), strict=True):
        np.testing.assert_array_equal(anchor, mean)
    assert any(map(np.any, saved.outer.momentum))


def test_the_others_go_on_and_a_newcomer_takes_the_place(tmp_path) -> None:
    run = simulate(DILOCO, tmp_path, kill_at={0: 0.7})
    assert [event["place"] for event in run.select("joined")] == [0]
    sizes = [len(event["places"]) for event in run.select("met")]
    assert sizes[0] == sizes[-1] == 4 and 3 in sizes
    trained = sum(len(own) for event in run.select("met") for own in event["losses"])
    assert 4 * STEPS - 4 < trained <= 4 * STEPS
    assert run.select("saved")[-1]["step"] == STEPS
    run.assert_replayed()


def test_a_late_member_adds_its_progress_and_not_its_old_parameters(tmp_path) -> None:
    text = write_scheme(
        "consistency = local(every = 2); "
        "redundancy = quorum(members = 3, grace = 0.2 s)"
    )
    run = simulate(text, tmp_path, delays={3: 0.35})
    assert any(event["late"] == [3] for event in run.select("met"))
    assert any("a - x" in line for line in run.job.session.plan.equations)
    run.assert_replayed()

    # It has the newest state that is left when all others are lost at once.
    kill_at = dict.fromkeys(range(3), 1.02)
    run = simulate(text, tmp_path / "alone", delays={3: 0.35}, kill_at=kill_at)
    assert len(run.select("begun")) == 1
    assert [3] in [event["places"] for event in run.select("exchanged")]
    run.assert_replayed()


def test_a_stopped_run_goes_on_and_too_few_go_back_to_its_checkpoint(tmp_path) -> None:
    [saved] = simulate(DILOCO, tmp_path, stop_at=1.0).select("saved")
    assert 0 < saved["step"] < STEPS
    run = simulate(DILOCO, tmp_path, min_members=4, kill_at={1: 0.8})
    assert [event["step"] for event in run.select("begun")] == [saved["step"]] * 2
    first, again = (e for e in run.select("met") if e["step"] == saved["step"] + 2)
    assert first["losses"] == again["losses"]
    assert run.job.find_start() == (STEPS, STEPS)


def test_exchanges_keep_their_period_over_a_loss_and_a_stop(tmp_path) -> None:
    first = simulate(DILOCO, tmp_path, kill_at={0: 0.7}, stop_at=1.5)
    step, clock = first.job.find_start()
    assert step < clock == first.select("exchanged")[-1]["clock"] + 1
    assert simulate(DILOCO, tmp_path).select("exchanged")[0]["clock"] == clock + 1


def test_members_that_always_die_at_the_end_use_up_their_restarts(
    tmp_path, monkeypatch
) -> None:
    def die(*arguments, **options):
        raise ConnectionError

    monkeypatch.setattr(Job, "save", die)
    with pytest.raises(RunError, match="13 workers were lost without progress"):
        simulate(DILOCO, tmp_path)


def test_fewer_members_gossip_in_a_cycle_of_their_own(tmp_path) -> None:
    text = write_scheme(
        "centralization = gossip", data="digits { batch = 6 }", mesh="mesh { site = 3 }"
    )
    run = simulate(text, tmp_path, kill_at={0: 0.5}, delays={3: 1.0})
    assert sum(len(event["places"]) == 2 for event in run.select("met")) >= 2
    run.assert_replayed()
