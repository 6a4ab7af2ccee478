"""The benchmark of the cost model: its draws, its periods, and its report."""

import json
import sys

import pytest

from benchmarks.planning.prediction import __main__ as command
from benchmarks.planning.prediction.draws import MAX_TOTAL_RATE, MIN_RATE, draw_schemes
from benchmarks.planning.prediction.report import SLOWDOWNS, list_outcomes
from benchmarks.planning.prediction.timing import Timing, take_periods, time_scheme
from benchmarks.thin_links.frontier.meter import Mark
from diamond.dsl.load import load_text

STEP = {"seconds": 2.0, "exposed": {"host": 1.5}, "slowed": [x + 1 for x in SLOWDOWNS]}
SCHEME = {"name": "a", "text": "", "rates": [1e6], "latency": 0.01}


@pytest.mark.parametrize("seed", range(3))
def test_draws_are_legal_and_follow_from_their_seed(seed):
    draws = draw_schemes(seed, 10)
    assert draws == draw_schemes(seed, 10) != draw_schemes(seed + 1, 10)
    for draw in draws:
        [axis] = load_text(draw.text)[0].mesh
        rates = [1.01 * MAX_TOTAL_RATE / axis.size, *draw.rates, MIN_RATE]
        assert rates == sorted(rates, reverse=True)


@pytest.mark.parametrize(
    ("period", "first", "last"), [(0.5, 12, 17), (2, 14, 22), (20, 40, 60)]
)
def test_whole_periods_are_timed_after_the_link_has_settled(period, first, last):
    marks = (Mark(index, index * period, 0) for index in range(100))
    timed = take_periods(marks, shaped=10.1)
    assert (timed[0].clock, timed[-1].clock) == (first, last)


def test_rates_must_fall():
    with pytest.raises(ValueError, match="fast first"):
        next(time_scheme("", [1e6, 2e6], 0.0))


def test_a_file_is_continued_and_its_predictions_stay(tmp_path, monkeypatch):
    records = [{"witness": 2.0}]
    records += [{"scheme": i, **SCHEME, "predictions": [STEP]} for i in range(2)]
    file = tmp_path / "file.jsonl"
    file.write_text(before := "".join(f"{json.dumps(each)}\n" for each in records))
    timings = iter([[Timing(1e6, 2.5, [], witness=2.8)], [Timing(1e6, 1.6, [], 2.0)]])
    monkeypatch.setattr(command, "time_scheme", lambda *_: next(timings))
    monkeypatch.setattr(sys, "argv", ["prediction", str(file), "--at-most=1"])
    for _ in range(3):
        command.main()
    assert file.read_text().startswith(before)
    slow, same = list_outcomes([*map(json.loads, file.read_text().splitlines())])
    assert slow.is_wire_bound
    assert (slow.error, slow.error_at_speed) == pytest.approx((-0.2, -0.04))
    assert (same.error, same.error_at_speed) == pytest.approx((0.25, 0.25))
