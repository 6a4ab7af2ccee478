"""Steps are timed over whole periods, on links that have the rate and the delay."""

import itertools
import sys

import pytest

from benchmarks.thin_links.frontier import meter, paces
from benchmarks.thin_links.frontier.contest import scheme_of
from benchmarks.thin_links.frontier.meter import Mark, read_marks, time_periods
from tests.helpers.machines import needs_network

RULE = "replicas.host.consistency"


def _time(seconds, shaped, *, is_idle=True):
    """Returns the first and last timed period, of periods that take `seconds` each."""
    marks = (Mark(n, n * seconds, 0) for n in itertools.count())
    first, last = time_periods(marks, next(marks), shaped, is_idle_at_marks=is_idle)
    return first.step + 1, last.step


def test_short_periods_are_timed_for_four_seconds_after_the_rate_has_changed():
    assert _time(0.25, shaped=0.6) == (4, 19)


def test_two_periods_are_timed_even_if_they_take_longer():
    assert _time(6, shaped=0.01) == (2, 3)


def test_a_message_from_before_the_change_is_waited_out():
    assert _time(6, shaped=0.01, is_idle=False) == (3, 4)


def test_a_long_period_counts_only_if_all_of_it_had_the_rate():
    assert _time(60, shaped=0.1) == (1, 1)
    assert _time(60, shaped=5) == (2, 2)
    assert _time(60, shaped=0.1, is_idle=False) == (2, 2)


def test_marks_are_the_ends_of_periods_and_a_training_must_not_end():
    lines = [b'{"step": %d, "clock": %d}' % (n, 10 * n) for n in range(1, 8)]
    marks = read_marks(lines, 3, itertools.count(5).__next__)
    assert [next(marks), next(marks)] == [Mark(3, 30, 5), Mark(6, 60, 6)]
    with pytest.raises(RuntimeError, match="ended early"):
        next(marks)


def test_the_period_is_the_scheme_s():
    assert paces.find_period(scheme_of("ddp")) == 1
    streaming = scheme_of("ddp", [f"{RULE}=local(every = 10, fragments = 2)"])
    assert paces.find_period(streaming) == 10


@pytest.mark.parametrize(
    ("overrides", "rates", "message"),
    [
        ([], ["500kbit", None, "2mbit"], "fast first"),
        ([], ["2 Mbit/s"], "is no rate"),
        ([], ["0kbit"], "is no rate"),
        ([f"{RULE}=synchronous for 4 steps, then local(every = 4)"], [None], "phases"),
    ],
)
def test_what_cannot_be_timed_is_refused(overrides, rates, message):
    with pytest.raises(ValueError, match=message):
        next(paces.measure_paces(overrides, None, rates))


@needs_network
def test_the_failure_of_any_host_ends_the_wait():
    script = (
        "import os, time; exit(1) if os.environ['RANK'] == '1' else time.sleep(600)"
    )
    scheme = scheme_of("ddp", ["mesh.host=2"])
    with paces.start_hosts(scheme, [sys.executable, "-c", script], "2mbit", 30) as (
        _,
        lines,
    ):
        assert list(lines) == []


@pytest.mark.slow
@needs_network
def test_a_step_takes_at_least_what_its_bytes_and_a_round_trip_take():
    tiny = ["model.layers=1", "model.width=16", "model.heads=1", "model.context=8"]
    (pace,) = paces.measure_paces([*tiny, "mesh.host=2"], None, ["2mbit"])
    # Each of two hosts sends as many values as the model has.
    assert pace.sent > 4 * 11_000
    assert pace.seconds > 8 * pace.sent / 2e6 and pace.seconds > 0.06


@pytest.mark.slow
@needs_network
def test_a_step_at_a_rate_is_timed_in_turns_with_a_free_one(monkeypatch):
    monkeypatch.setattr(paces, "SLOWDOWN_PAIRS", 2)
    monkeypatch.setattr(meter, "SECONDS", 0.0)
    tiny = ["model.layers=1", "model.width=16", "model.heads=1", "model.context=8"]
    ratio = paces.measure_slowdown([*tiny, "mesh.host=2"], "500kbit")
    assert ratio.ours > 8 * 4 * 11_000 / 5e5 and ratio.theirs > 0


def test_a_timing_counts_only_while_the_cores_are_not_stolen(tmp_path, monkeypatch):
    monkeypatch.setattr(meter, "STAT", tmp_path / "stat")
    verdicts = []
    meter.STAT.write_text("cpu 900 0 0 0 0 0 0 900 0 0")
    was_calm = meter.watch_machine()
    for user, stolen in [(1880, 920), (2780, 1020), (3780, 1020)]:
        meter.STAT.write_text(f"cpu {user} 0 0 0 0 0 0 {stolen} 0 0")
        verdicts.append(was_calm())
    assert verdicts == [True, False, True]
