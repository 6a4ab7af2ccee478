"""Computes confidence intervals over seeds, to tell whether two schemes differ.

Steps and times are positive and are compared as ratios, so everything is Student's t on
their logarithms.
"""

import math
import statistics
from collections.abc import Sequence
from typing import Literal, NamedTuple

CONFIDENCE = 0.95
# A smaller ratio of times is never called a difference: step times are estimates, and
# no spread over seeds shows their error.
MARGIN = 1.05

Verdict = Literal["faster", "slower", "no difference shown"]


class Interval(NamedTuple):
    """A geometric mean and its confidence limits, which one value does not give."""

    value: float
    low: float | None = None
    high: float | None = None


def estimate_mean(values: Sequence[float], confidence: float = CONFIDENCE) -> Interval:
    """Returns the geometric mean of values, with limits if all are positive.

    Example:
        >>> [round(x) for x in estimate_mean([95, 100, 105])]
        [100, 88, 113]
    """
    if min(values) == max(values):
        return Interval(*[values[0]] * (1 if len(values) == 1 else 3))
    if min(values) <= 0:  # E.g. bytes, if one seed arrives before the first exchange.
        return Interval(statistics.fmean(values))
    # SciPy is slow to import, and several commands need only this module's constants.
    from scipy.special import stdtrit

    logs = [math.log(value) for value in values]
    mean, error = statistics.fmean(logs), statistics.stdev(logs) / len(logs) ** 0.5
    radius = float(stdtrit(len(logs) - 1, (1 + confidence) / 2)) * error
    # Two seeds at a high confidence can give a limit that no float holds.
    return Interval(*(math.exp(min(mean + x, 700)) for x in (0, -radius, radius)))


def estimate_ratio(
    numerators: Sequence[float],
    denominators: Sequence[float],
    confidence: float = CONFIDENCE,
) -> Interval:
    """Returns the ratio of two geometric means, from values that are paired by seed.

    What a seed does to both sides cancels. The limits also hold for unrelated seeds.

    Example:
        >>> estimate_ratio([100, 200, 400], [50, 100, 200])
        Interval(value=2.0, low=2.0, high=2.0)
    """
    pairs = zip(numerators, denominators, strict=True)
    return estimate_mean([a / b for a, b in pairs], confidence)


def estimate_speedup(
    first: Sequence[float], other: Sequence[float], num_comparisons: int = 1
) -> Interval:
    """Returns how many times less time `other` takes than `first`.

    All `num_comparisons` intervals of one command together have `CONFIDENCE`, by
    Bonferroni's rule. Otherwise a long list of equal schemes would have a winner.
    """
    return estimate_ratio(first, other, 1 - (1 - CONFIDENCE) / num_comparisons)


def judge_speedup(speedup: Interval) -> Verdict | None:
    """Returns what a speed-up shows, or None if it has no limits.

    Example:
        >>> judge_speedup(Interval(1.5, 1.2, 1.9)), judge_speedup(Interval(1.5, 1, 2.2))
        ('faster', 'no difference shown')
    """
    if speedup.low is None or speedup.high is None:
        return None
    if speedup.low > MARGIN:
        return "faster"
    return "slower" if speedup.high < 1 / MARGIN else "no difference shown"
