"""Pools the rows of neighbouring bins, so that no small count leaves a site.

Rows are moved and never suppressed. So the total stays what it was, and neither a count
nor a difference between the total and some counts lies between 1 and `min_rows - 1`.
"""

import numpy as np

from diamond.runtime.sums.contract import FitError
from diamond.runtime.sums.moments import Array


def pool_counts(counts: Array, min_rows: int) -> Array:
    """Returns counts that are 0 or at least `min_rows`, with the same total.

    The running total is rounded to the nearest one allowed, so rows move both ways. It
    errs by at most `min_rows / 2`, and among the last rows by less than `min_rows`.

    Raises:
        FitError: If the total itself is too small.

    Example:
        >>> pool_counts(np.array([1, 1, 1, 0, 7, 1]), 3).tolist()
        [0, 3, 0, 0, 8, 0]
    """
    if min_rows == 1:
        return counts
    total = int(counts.sum())
    if 0 < total < min_rows:
        raise FitError(
            f"a site has fewer than the {min_rows:,} rows of a group and outcome that "
            "its policy asks for behind a count: merge groups, or filter with `where`"
        )
    pooled, placed, num_pools = np.zeros_like(counts), 0, 0
    for index, due in enumerate(np.cumsum(counts).tolist()):
        allowed = [placed, total]
        if total - placed >= 2 * min_rows:
            allowed.append(min(max(due, placed + min_rows), total - min_rows))
        allowed.sort(reverse=num_pools % 2 == 1)  # Ties go down and up in turn.
        nearest = min(allowed, key=lambda count: abs(count - due))
        pooled[index] = nearest - placed
        placed, num_pools = nearest, num_pools + (nearest > placed)
    return pooled


def find_pool_ranges(bins: Array, min_rows: int) -> tuple[Array, Array]:
    """Returns the first and the last bin of each row's pool, given the row's own.

    Example:
        >>> find_pool_ranges(np.array([5, 0, 5, 1, 2, 5]), 3)
        (array([5, 0, 5, 0, 0, 5]), array([5, 2, 5, 2, 2, 5]))
    """
    if min_rows == 1:
        return bins, bins
    order = np.argsort(bins, kind="stable")
    sizes = pool_counts(np.bincount(bins), min_rows)
    ends = np.cumsum(sizes)
    first, last = np.empty_like(bins), np.empty_like(bins)
    first[order] = bins[order[np.repeat(ends - sizes, sizes)]]
    last[order] = bins[order[np.repeat(ends - 1, sizes)]]
    return first, last
