"""The figures of `benchmarks.sites.federation faults`, on exactly known runs."""

from collections import Counter

import pytest

from benchmarks.sites.federation import accounts
from benchmarks.sites.federation.accounts import CUT, KILL, Fault, Record, Sample
from benchmarks.sites.federation.faults import draw_faults


def _meet(time, step, places=(0, 1)):
    group = {"places": places, "losses": [[0.0] * 10 for _ in places]}
    return {"event": "met", "time": time, "step": step} | group


def _record(events, faults=(), samples=()):
    return Record(2, 20, list(faults), events, list(samples), [])


CALM = [_meet(time, time) for time in range(0, 101, 10)]


def test_an_undisturbed_run_is_all_useful():
    assert accounts.measure_useful(_record(CALM)) == (1, 1)
    assert accounts.report(_record(CALM))


def test_a_rollback_undoes_rounds():
    begun = {"event": "begun", "time": 70, "step": 20}
    events = [*CALM[:6], begun, _meet(80, 30), _meet(90, 40), _meet(100, 50)]
    record = _record(events, [Fault(KILL, None, 55, 55)])
    assert accounts.measure_useful(record) == (0.5, 0.5)
    assert accounts.count_undone_steps(record, 55, 100) == 30
    assert accounts.measure_longest_gap(record, 0, 100) == 30
    assert not accounts.report(record)


def test_the_wait_for_a_lost_site_counts_against_the_others():
    alone = [_meet(time, time - 10, (0,)) for time in (60, 70, 80)]
    events = [*CALM[:5], *alone, _meet(90, 80), _meet(100, 90)]
    overlapping = [Fault(CUT, 1, 40, 75), Fault(KILL, 1, 65, 65)]
    # Site 0 has 90 steps in 100 s. Site 1 has 60, and 50 outside its 50 s of absence.
    useful = accounts.measure_useful(_record(events, overlapping))
    assert useful == pytest.approx((150 / 200, 140 / 150))


@pytest.mark.parametrize(("last_pid", "is_good"), [(1, False), (2, True)])
def test_memory_may_not_grow_within_a_process(last_pid, is_good):
    rows = [(1, 0, 100), (1, 200, 400), (last_pid, 400, 500)]
    samples = [Sample("site 0", *row) for row in rows]
    assert accounts.report(_record(CALM, samples=samples)) == is_good


def test_an_hour_has_each_kind_of_fault_equally_often():
    faults = list(draw_faults(3600, 300, [10, 180], seed=0))
    kinds = Counter((round(f.end - f.start), f.site is None) for f in faults)
    assert kinds == {(10, False): 3, (180, False): 3, (0, False): 3, (0, True): 3}
    assert [int(fault.start // 300) for fault in faults] == list(range(12))
