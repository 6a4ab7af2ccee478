"""Counts the steps at which periodic events occur, without looping over a run.

An event that repeats every few steps, such as an averaging of the replicas, is a
`range` of steps. A run may have millions of steps, so ranges are combined by
arithmetic.
"""

import math


def intersect_steps(first: range, second: range) -> range:
    """Returns the steps that are in both ranges."""
    period = math.lcm(first.step, second.step)
    late = first[len(range(first.start, second.start, first.step)) :]
    start = next((s for s in late[: period // first.step] if s in second), None)
    if start is None:
        return range(0)
    return range(start, min(first.stop, second.stop), period)


def count_union(ranges: list[range]) -> int:
    """Counts the steps that are in any range, by inclusion and exclusion."""
    ranges = [steps for steps in ranges if steps]
    return sum(
        len(steps) - count_union([intersect_steps(steps, x) for x in ranges[:index]])
        for index, steps in enumerate(ranges)
    )
