"""Merges neighbouring histogram bins, so that no small count leaves a site.

A site is one holder of data, and its policy may demand that every count which it sends
is 0 or covers at least `min_rows` rows. To meet that demand, the rows of a histogram
are gathered into *pools* of at least that size, and each pool is counted in one bin.

Merely hiding a small count would not protect it, since it could be recovered by
subtracting the other counts from the total. Rows are therefore moved to other bins and
never left out. The total stays what it was, and every such difference is also 0 or at
least `min_rows`.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.failures import DataError

Array = NDArray[Any]
NUM_SCORE_BINS = 512


def check_total(total: int, min_rows: int, subject: str, advice: str) -> None:
    """Raises `DataError` if there are some rows, but too few to fill one pool."""
    if 0 < total < min_rows:
        raise DataError(
            f"this site would count fewer than {min_rows:,} {subject}, the policy's "
            f"`rows`: {advice}"
        )


def pool_counts(counts: Array, min_rows: int) -> Array:
    """Returns counts that are 0 or at least `min_rows`, with the same total.

    The bins are filled from left to right. Each gets the number of rows that brings the
    running total closest to the true running total, under the rule that neither this
    bin nor all later ones together may get between 1 and `min_rows - 1` rows. Rows can
    thus move to an earlier bin or a later one. The running total errs by at most
    `min_rows / 2`, or by less than `min_rows` near the end, where enough rows must be
    kept back for the last pool.

    Raises:
        DataError: If the total itself is too small.

    Example:
        >>> pool_counts(np.array([1, 1, 1, 0, 7, 1]), 3).tolist()
        [0, 3, 0, 0, 8, 0]
    """
    if min_rows == 1:
        return counts
    total = int(counts.sum())
    advice = "merge groups, or filter with `where`"
    check_total(total, min_rows, "rows of a group and outcome", advice)
    pooled, placed, num_pools = np.zeros_like(counts), 0, 0
    for index, due in enumerate(np.cumsum(counts).tolist()):
        allowed = [placed, total]
        if total - placed >= 2 * min_rows:
            allowed.append(min(max(due, placed + min_rows), total - min_rows))
        # Ties are rounded down and up in turn, so that rows do not drift one way.
        allowed.sort(reverse=num_pools % 2 == 1)
        nearest = min(allowed, key=lambda count: abs(count - due))
        pooled[index] = nearest - placed
        placed, num_pools = nearest, num_pools + (nearest > placed)
    return pooled


def find_pool_ranges(bins: Array, min_rows: int) -> tuple[Array, Array]:
    """Returns the first and the last bin of the pool that each row falls into.

    `bins` has each row's bin before pooling.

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


def count_by_label(
    bins: Array, labels: Array, min_rows: int, weights: Array | None = None
) -> Array:
    """Returns histograms of the scores of each label, in the shape `[2, 2, bins]`.

    Pooling hides a row's own bin, so there are two versions along the first dim. One
    counts each row in the lowest bin of its pool, and the other in the highest. The
    row's true bin lies between the two. The second dim is the label, 0 or 1.
    """
    counts = np.zeros((2, 2, NUM_SCORE_BINS))
    for label in range(2):
        is_own = labels == label
        own = None if weights is None else weights[is_own]
        for end, moved in enumerate(find_pool_ranges(bins[is_own], min_rows)):
            counts[end, label] = np.bincount(moved, own, NUM_SCORE_BINS)
    return counts


def bound_auroc(counts: Array) -> Array:
    """Returns the area under the ROC curve and a bound on its error.

    `counts` are the histograms of `count_by_label`. The area is the share of the pairs
    of a positive and a negative row in which the positive row has the higher score.

    The order of two rows is unknown if they share a bin or their pools overlap. Those
    pairs count as ties, so the area errs by at most half their share.
    """
    lowest, highest = counts / counts.sum(-1, keepdims=True)
    right, wrong = (lowest[k, 1:] @ np.cumsum(highest[1 - k])[:-1] for k in (1, 0))
    return np.array([1 + right - wrong, max(1 - right - wrong, 0)]) / 2
