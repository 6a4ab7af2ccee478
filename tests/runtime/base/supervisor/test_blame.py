from signal import SIGABRT, SIGKILL, SIGSEGV

import pytest

from diamond.runtime.base.processes.peers import SEE_ITS_OUTPUT
from diamond.runtime.base.supervisor.blame import WorkerStatus, blame_stuck, find_cause

LOST = 75


def seen(*each):
    """Makes what is seen of ranks from pairs of exit code and silence."""
    return [
        WorkerStatus(rank, code, silent, step=10 + rank)
        for rank, (code, silent) in enumerate(each)
    ]


@pytest.mark.parametrize(
    "all_well", [[(None, 0.5), (None, 29)], [(0, 50), (None, 1)], [(0, 1), (0, 1)]]
)
def test_no_cause(all_well):
    assert find_cause(seen(*all_well), heartbeat_timeout=30) is None


@pytest.mark.parametrize(
    ("ranks", "rank", "kind", "code"),
    [
        ([(None, 1), (-SIGKILL, 1)], 1, "signal", SIGKILL),
        ([(-SIGABRT, 1), (-SIGKILL, 1)], 1, "signal", SIGKILL),
        ([(LOST, 1), (-SIGSEGV, 1)], 1, "signal", SIGSEGV),
        ([(LOST, 1), (None, 1), (70, 1)], 2, "exit", 70),
        ([(3, 1), (3, 1)], 0, "exit", 3),
        ([(-SIGABRT, 1), (None, 1)], 0, "signal", SIGABRT),
        ([(None, 31), (None, 1)], 0, "frozen", None),
        ([(None, 31), (None, 40)], 1, "frozen", None),
        ([(-SIGABRT, 1), (None, 16)], 1, "frozen", None),
        ([(LOST, 1), (None, 16)], 1, "frozen", None),
        ([(-SIGKILL, 1), (None, 16)], 0, "signal", SIGKILL),
        ([(0, 90), (None, 31)], 1, "frozen", None),
    ],
)
def test_the_one_that_did_not_follow_is_named(ranks, rank, kind, code):
    cause = find_cause(seen(*ranks), heartbeat_timeout=30)
    assert (cause.rank, cause.kind, cause.code) == (rank, kind, code)
    assert cause.step == 10 + rank


def test_a_process_has_time_to_begin():
    one = WorkerStatus(0, None, 60.0, None, has_heartbeat=False)
    late = WorkerStatus(0, None, 200.0, None, has_heartbeat=False)
    assert find_cause([one], heartbeat_timeout=30) is None
    assert find_cause([late], heartbeat_timeout=30).kind == "frozen"


@pytest.mark.parametrize("code", [1, 2, 3])
def test_what_is_refused_is_not_tried_again(code):
    cause = find_cause(seen((code, 1)), heartbeat_timeout=30)
    assert cause.is_final
    assert cause.is_crash == (code == 3)


def test_a_run_that_is_stuck_is_stuck_where_it_is_furthest_back():
    ranks = [
        WorkerStatus(0, None, 1, 12),
        WorkerStatus(1, None, 1, 11),
        WorkerStatus(2, None, 1, 12),
    ]
    assert blame_stuck(ranks, "took no step").rank == 1
    assert blame_stuck([*ranks, WorkerStatus(3, None, 1, None)], "").rank == 3


def test_a_process_that_could_not_explain_its_end_has_left_word_of_its_log():
    seen = WorkerStatus(1, -11, 0.1, 3, reason="the native log is in a.log")
    assert find_cause([seen], 30).reason == seen.reason


def test_a_process_that_only_names_a_peer_is_not_the_cause():
    told = f"process 1 on a could not read its data; {SEE_ITS_OUTPUT}"
    statuses = [
        WorkerStatus(0, 3, 0.1, None, reason=told),
        WorkerStatus(1, 3, 0.1, None, reason="no such file"),
    ]
    assert find_cause(statuses, 30).reason == "no such file"
