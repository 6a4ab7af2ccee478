"""Interpolates the convergence costs in `benchmarks/convergence/penalties.py`.

Everything here is an *excess*: the logarithm of an exchange's steps over those of
synchronous training. That of an exchange is a sum of three parts:

    the rule    a curve over the logarithm of its period, measured without a codec
    its delay   in proportion to the share of the period that the delay takes
    the codec   what trials with it need beyond the first two, under the nearest rule

Each step away from a measured trial adds a *doubt*, which widens the spread.
"""

import json
import math
import statistics
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cache
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any, NamedTuple

from diamond.dsl.emit import parse_term
from diamond.dsl.vocabulary import Local, NoCompression, Pipelined, Synchronous
from diamond.dsl.vocabulary.base.arguments import list_fields

PATH = Path(__file__).with_name("penalties.json")
# Most trials have this many members. The others only scale their results.
MEMBERS = 4
# A trial is given up after this many times the steps, and then counts as that.
MAX_RATIO = 4
# Beyond the trials, a doubled period or delay, or half the bytes, costs at least this.
# It is what `text_long` shows between the periods 32 and 128.
LEAST_SLOPE = 0.17
# A larger dip is real: outer momentum, for one, diverges at short periods.
MOST_NOISE = 0.15
# Exchanges that lose something never tie with the exact one.
LEAST_EXCESS = 0.01


class Trial(NamedTuple):
    """One exchange on one task, with its mean excess over the seeds."""

    task: str
    members: int
    rule: Any
    codec: Any
    excess: float


class Estimate(NamedTuple):
    """An excess, and the number of doubts about it."""

    excess: float
    doubts: float = 0.0


@cache
def read_trials() -> tuple[Trial, ...]:
    """Returns the trials that ship with the package."""
    return tuple(
        Trial(
            row["task"],
            row["members"],
            parse_term("consistency", row["consistency"]),
            parse_term("compression", row["compression"]),
            statistics.fmean(math.log(ratio or MAX_RATIO) for ratio in row["ratios"]),
        )
        for row in json.loads(PATH.read_text(encoding="utf-8"))
    )


def interpolate(points: Iterable[tuple[float, float]], x: float) -> Estimate:
    """Reads a rising curve at `x`, with straight lines between the logarithms of `x`.

    A small dip is taken for noise. Beyond the last point the curve keeps rising, and
    before the first it is level. Each doubling outside is a doubt.

    Example:
        >>> interpolate([(2, 0.0), (8, 0.5)], 4), interpolate([(2, 0.0), (8, 0.5)], 16)
        (Estimate(excess=0.25, doubts=0.0), Estimate(excess=0.75, doubts=1.0))
    """
    xs, ys = zip(*sorted(points), strict=True)
    smooth = accumulate(
        ys, lambda last, y: y if y < last - MOST_NOISE else max(last, y)
    )
    curve = list(zip(map(math.log2, xs), smooth, strict=True))
    x = math.log2(x)
    if x <= curve[0][0]:
        return Estimate(curve[0][1], curve[0][0] - x)
    slope = 0.0
    for (x0, y0), (x1, y1) in pairwise(curve):
        slope = (y1 - y0) / (x1 - x0)
        if x <= x1:
            return Estimate(y0 + slope * (x - x0))
    beyond = x - curve[-1][0]
    return Estimate(curve[-1][1] + max(slope, LEAST_SLOPE) * beyond, beyond)


class Table:
    """Estimates for any exchange, from one task's trials with `MEMBERS` members."""

    def __init__(self, trials: Sequence[Trial]) -> None:
        self._exact = [t for t in trials if isinstance(t.codec, NoCompression)]
        # Each trial with a codec, and what it needs beyond its rule.
        self._residuals = [
            (trial, trial.excess - rule.excess)
            for trial in trials
            if trial not in self._exact and (rule := self.estimate_rule(trial.rule))
        ]

    def estimate_rule(self, rule: Any) -> Estimate | None:
        """Returns the excess of a rule without a codec, or None if it is unknown."""
        if isinstance(rule, Synchronous):
            return Estimate(0.0)
        if isinstance(rule, Pipelined):
            trials = [t for t in self._exact if isinstance(t.rule, Pipelined)]
            return _lift(
                interpolate([(t.rule.delay, t.excess) for t in trials], rule.delay)
            )
        if not isinstance(rule, Local):
            return None
        if rule.unsent == "keep":
            # It runs only with a codec, whose part then has the rest of the difference.
            if not any(_is_like(rule, t.rule) for t in read_trials()):
                return None
            rule = Local(rule.every, delay=rule.delay, progress=rule.progress)
        waited = self._estimate_waited(rule)
        if waited is None or not rule.delay:
            return waited
        # What a delay of a whole period would add, by the period.
        points = []
        for trial in self._exact:
            other = trial.rule
            is_delayed = isinstance(other, Local) and other.delay > 0
            if is_delayed and other.progress == rule.progress:
                base = self._estimate_waited(other)
                assert base is not None
                added = max(trial.excess - base.excess, 0.0)
                points.append((other.every, added * other.every / other.delay))
        if not points:
            return None
        whole = _blend(points, rule.every)
        added = whole.excess * rule.delay / rule.every
        doubts = max(waited.doubts, whole.doubts) + (rule.outer != Local(1).outer)
        doubts += rule.delay >= rule.every  # No trial has queued rounds.
        return Estimate(waited.excess + added, doubts)

    def _estimate_waited(self, rule: Local) -> Estimate | None:
        """Returns the excess that a `local` would have without its delay."""
        points = [
            (trial.rule.every, trial.excess)
            for trial in self._exact
            if _is_like(rule, trial.rule) and not trial.rule.delay
        ]
        return _lift(interpolate(points, rule.every)) if points else None

    def estimate_codec(
        self, codec: Any, rule: Any, scale: float = 1.0
    ) -> Estimate | None:
        """Returns what a codec adds to a rule's excess, or None if it is unknown.

        `scale` multiplies the codec's numbers, so a rank can count as less than 1.
        """
        if isinstance(codec, NoCompression):
            return Estimate(0.0)
        family = _find_codec_family(codec)
        rows = [
            (trial, residual)
            for trial, residual in self._residuals
            if _find_codec_family(trial.codec) == family
            and _rank_tolerance(trial.rule) <= _rank_tolerance(rule)
        ]
        if not rows:
            return None
        distance = min(_measure_distance(rule, trial.rule) for trial, _ in rows)
        near = [r for r in rows if _measure_distance(rule, r[0].rule) == distance]
        # The most measured numbers are the base, and the others say what changes it.
        [(base, _)] = Counter(trial.codec for trial, _ in near).most_common(1)
        periods = [(_get_period(t.rule), x) for t, x in near if t.codec == base]
        period = _get_period(rule)
        excess, doubts = _blend(_fill_dips(periods), period)
        for name in _list_numbers(codec):
            if (value := scale * getattr(codec, name)) != getattr(base, name):
                change = _estimate_change(rows, name, base, value)
                excess, doubts = excess + change.excess, doubts + change.doubts
        return _lift(Estimate(excess, doubts + distance))


def _estimate_change(
    rows: Sequence[tuple[Trial, float]], name: str, base: Any, value: float
) -> Estimate:
    """Returns what the codec `base` adds if its number `name` becomes `value`."""
    # The curve rises as the number, and with it the size of a message, falls.
    curves: dict[object, list[tuple[float, float]]] = {}
    for trial, residual in rows:
        if replace(trial.codec, **{name: getattr(base, name)}) == base:
            point = 1 / getattr(trial.codec, name), residual
            curves.setdefault(trial.rule, []).append(point)
    points = max(curves.values(), key=len)
    old, new = (interpolate(points, 1 / x) for x in (getattr(base, name), value))
    return Estimate(new.excess - old.excess, new.doubts)


def _fill_dips(points: Sequence[tuple[int, float]]) -> list[tuple[int, float]]:
    """Raises what a codec adds at a period, where it added far more at a shorter one.

    What a codec adds may shrink a little as the rule's own part grows. But a trial with
    a long period has only a few rounds, and may reach its loss before the error that
    the codec holds back has built up. Another task need not be so lucky.
    """
    filled = []
    for period, excess in points:
        worst = max((x for p, x in points if p < period), default=excess)
        filled.append((period, worst if worst > excess + MOST_NOISE else excess))
    return filled


def _blend(points: Sequence[tuple[float, float]], x: float) -> Estimate:
    """Interpolates like `interpolate`, but is level on both sides and allows dips."""
    below = max((point for point in points if point[0] <= x), default=min(points))
    above = min((point for point in points if point[0] >= x), default=max(points))
    if below[0] == above[0]:
        return Estimate(below[1], abs(math.log2(x / below[0])) / 2)
    share = math.log(x / below[0]) / math.log(above[0] / below[0])
    return Estimate(below[1] + share * (above[1] - below[1]))


def _lift(estimate: Estimate) -> Estimate:
    return estimate._replace(excess=max(estimate.excess, LEAST_EXCESS))


def _get_period(rule: Any) -> int:
    return rule.every if isinstance(rule, Local) else 1


def _is_like(rule: Local, other: Any) -> bool:
    """Whether two rules differ at most in their period and delay."""
    timing: dict[str, Any] = {"every": 1, "delay": 0, "progress": "keep"}
    return isinstance(other, Local) and replace(rule, **timing) == replace(
        other, **timing
    )


def _rank_tolerance(rule: Any) -> int:
    """Orders rules by what they forgive a codec. A trial is no guide to a stricter one.

    A sum of many steps hides errors that one gradient does not, and with
    `unsent = keep` the rule itself carries over what a codec drops.
    """
    return 1 + (rule.unsent == "keep") if isinstance(rule, Local) else 0


def _measure_distance(rule: Any, other: Any) -> int:
    """Returns the doubts about a codec's excess that was measured under `other`."""
    if isinstance(rule, Local) != isinstance(other, Local):
        return 2
    if not isinstance(rule, Local):
        return int(type(rule) is not type(other))
    return int(not _is_like(rule, other) or bool(rule.delay) != bool(other.delay))


def _list_numbers(codec: Any) -> list[str]:
    return [f.name for f in list_fields(type(codec)) if f.spec.allows_auto]


def _find_codec_family(codec: Any) -> Any:
    """Resets the numbers that may be `auto`, and what only makes a codec more exact."""
    defaults = {
        field.name: field.default
        for field in list_fields(type(codec))
        if field.spec.allows_auto
        or field.name in ("exclude", "start")
        or (field.name == "block" and codec.block < field.default)
    }
    return replace(codec, **defaults)
