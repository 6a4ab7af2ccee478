"""Decides which of several hyperparameter searches gets the devices next.

The search whose best value has recently improved the fastest is expected to go on
improving, and is preferred. Every search still gets at least a quarter of an equal
share of the time, so that none is starved.
"""

from collections.abc import Sequence
from itertools import pairwise

# A history has pairs of the seconds trained and the best value so far. Lower is better.
History = Sequence[tuple[float, float]]

LEAST_SHARE = 0.25
# An improvement halfway through a search's time counts 2 ** -RECENCY as much as one
# just now. Older ones must count, since a search improves in rare leaps.
RECENCY = 4


def estimate_gain(history: History) -> float:
    """Returns a search's recent improvement per second, from two or more values.

    Example:
        >>> steady = [(t / 100, 5 - t / 50) for t in range(1, 1000)]
        >>> round(estimate_gain(steady), 1)
        2.0
    """
    age = history[-1][0]
    gain = sum(
        (before - after) * ((start + stop) / 2 / age) ** RECENCY
        for (start, before), (stop, after) in pairwise(history)
    )
    return gain * (RECENCY + 1) / age


def choose_next(histories: Sequence[History], seconds: Sequence[float]) -> int:
    """Returns the index of the search that trains next.

    Args:
        histories: The history of each search that has more to do.
        seconds: The time that each has had.
    """
    indices = sorted(range(len(seconds)), key=seconds.__getitem__)
    if seconds[indices[0]] <= LEAST_SHARE * sum(seconds) / len(seconds):
        return indices[0]
    # A search with too few values for an estimate gets up to an equal share.
    for index in indices:
        if len(histories[index]) < 2 and seconds[index] <= sum(seconds) / len(seconds):
            return index
    known = [index for index in indices if len(histories[index]) >= 2]
    return max(known, key=lambda i: estimate_gain(histories[i]), default=indices[0])
