"""Members train while a delayed mean is on its way, and end where they would have."""

import threading
from collections import Counter

import pytest

from diamond.compiler.actors.island import Island
from diamond.runtime.actors.job import Job
from diamond.runtime.actors.replay import replay_compiled
from diamond.runtime.actors.rounds.run_ahead import RunAhead
from diamond.runtime.actors.transports.threads import MemberThread
from tests.helpers.islands import (  # noqa: F401
    ADAM,
    STEPS,
    fp64,
    simulate,
    write_scheme,
)

pytestmark = pytest.mark.usefixtures("fp64")

SIGNS = "compression = sign(block = 16)"
STREAM = "consistency = local(every = 4, fragments = 2, delay = 2, progress = keep)"
QUEUED = "consistency = local(every = 3, delay = 4, progress = keep)"
QUORUM = "redundancy = quorum(members = 3, grace = 0.1 s)"
KEPT = f"optimizer = {ADAM}; average = ema(decay = 0.9); evaluate = 5; checkpoint = 6"
THIN = write_scheme(f"{STREAM}; {SIGNS}", train=KEPT)
SCHEMES = {
    "quorum": write_scheme(f"{STREAM}; {SIGNS}; {QUORUM}"),
    "short delay": write_scheme(
        "consistency = local(every = 4, outer = nesterov, delay = 3)",
        model="convnet { channels = 2; stages = 1; norm = none; dropout = 0.2 }",
    ),
    "unsent": write_scheme(
        "consistency = local(every = 3, delay = 2, progress = keep, unsent = keep)\n"
        "compression = tile_topk(density = 0.1, bits = 1, feedback = false)"
    ),
    "queued": write_scheme(
        "consistency = local(every = 3, delay = 4, progress = keep, unsent = keep)\n"
        "compression = tile_topk(density = 0.1, bits = 1, feedback = false)",
        train=KEPT,
    ),
    "full link": write_scheme(
        "consistency = local(every = 2, delay = 4, progress = keep, outer = nesterov)",
        mesh="mesh { site = 4; chip = 2 }\nparallelism { zero(stage = 2) over chip }",
    ),
    "queued quorum": write_scheme(f"{QUEUED}; {SIGNS}; {QUORUM}"),
    "pipelined": write_scheme(f"consistency = pipelined(delay = 2); {SIGNS}"),
    "phases": write_scheme(
        "consistency = pipelined for 4 steps, then local(every = 4, delay = 2)\n"
        "compression = powersgd(rank = 1)"
    ),
    "zero": write_scheme(
        f"{STREAM}; compression = qsgd",
        train=KEPT,
        mesh="mesh { site = 4; chip = 2 }\nparallelism { zero(stage = 3) over chip }",
    ),
}


@pytest.fixture
def acts(monkeypatch):
    """What member 1 does: the steps that it begins, and the kinds of its messages."""
    acts = []

    def watch(cls, name, describe):
        original = getattr(cls, name)

        def call(self, *arguments):
            result = original(self, *arguments)
            if threading.current_thread().name == "member 1":
                acts.append(describe(result, *arguments))
            return result

        monkeypatch.setattr(cls, name, call)

    watch(Island, "begin_step", lambda pending, *_: int(pending.state.step))
    watch(MemberThread, "send", lambda _, message: message.kind)
    watch(MemberThread, "receive", lambda message: message.kind)
    return acts


def count_steps_during_exchanges(acts):
    is_waiting, count = False, 0
    for act in acts:
        if isinstance(act, str):
            is_waiting = act == "meet"
        else:
            count += is_waiting
    return count


def assert_replayed_without_running_ahead(run, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(RunAhead, "work", lambda self: None)
        assert replay_compiled(run.job, run.events, run.train) == []


def test_steps_are_taken_between_a_contribution_and_its_results(
    tmp_path, acts, monkeypatch
) -> None:
    run = simulate(THIN, tmp_path)
    first = run.select("exchanged")[0]["clock"]
    # Each of the two phases of the mean hides one step, and no step is taken twice.
    assert acts[acts.index(first) :][:9] == [
        *(first, "meet", first + 1, "results", "meet", first + 2, "results"),
        *("done", "train"),
    ]
    assert [act for act in acts if isinstance(act, int)] == list(range(STEPS))
    assert count_steps_during_exchanges(acts) == STEPS - 1 - first
    assert_replayed_without_running_ahead(run, monkeypatch)
    run.assert_equal_to_mesh()


def test_the_arrival_of_an_earlier_round_does_not_stop_a_member(tmp_path, acts) -> None:
    run = simulate(write_scheme(QUEUED), tmp_path)
    first = run.select("exchanged")[0]["clock"]
    assert count_steps_during_exchanges(acts) == STEPS - 1 - first
    run.assert_equal_to_mesh()


@pytest.mark.slow
def test_a_shard_that_fails_ahead_of_its_turn_is_read_again(
    tmp_path, monkeypatch
) -> None:
    simulate(THIN, tmp_path / "compiled")
    read_shard, reads = Job.read_shard, Counter()

    def read_flakily(job, shard_id):
        reads[shard_id] += 1
        if shard_id in (17, 22) and reads[shard_id] == 1:
            raise OSError("stale file handle")
        return read_shard(job, shard_id)

    monkeypatch.setattr(Job, "read_shard", read_flakily)
    run = simulate(THIN, tmp_path)
    assert reads[17] == reads[22] == 2
    assert_replayed_without_running_ahead(run, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("time", [0.6, 0.7, 0.8, 0.9])
def test_steps_on_a_wrong_forecast_are_taken_again_but_not_for_long(
    tmp_path, acts, monkeypatch, time
) -> None:
    run = simulate(THIN, tmp_path, kill_at={0: time}, delays={4: 0.8})
    assert sum(len(event["places"]) == 3 for event in run.select("met")) >= 2
    steps = Counter(act for act in acts if isinstance(act, int))
    assert 1 <= sum(count > 1 for count in steps.values()) <= 4
    assert_replayed_without_running_ahead(run, monkeypatch)
    run.assert_replayed()


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEMES)
def test_running_ahead_changes_no_result(tmp_path, acts, monkeypatch, name) -> None:
    if "quorum" not in name:
        simulate(SCHEMES[name], tmp_path / "calm").assert_equal_to_mesh()
        acts.clear()
    run = simulate(SCHEMES[name], tmp_path, kill_at={0: 1.1}, delays={3: 0.25})
    assert count_steps_during_exchanges(acts) > 0
    assert any(event["late"] for event in run.select("met")) == ("quorum" in name)
    assert_replayed_without_running_ahead(run, monkeypatch)
    run.assert_replayed()


def test_no_step_keeps_a_quorum_waiting_after_its_exchange(tmp_path, acts) -> None:
    simulate(SCHEMES["quorum"], tmp_path)
    ends = [i for i, act in enumerate(acts) if act == "done"]
    assert {tuple(acts[i - 2 : i]) for i in ends[:-1]} == {("meet", "results")}
    assert count_steps_during_exchanges(acts) > 0
