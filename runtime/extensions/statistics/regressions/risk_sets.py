"""Computes Cox's partial likelihood of one site's rows, with Efron's method for ties.

Each row has a time, at which its subject either had the *event*, such as death, or was
*censored*, which means no longer observed. Until then the row is *at risk*. The partial
likelihood is a product over the events. Each factor is the probability that, of all
rows at risk at that time (the *risk set*), this one had the event.

A site is one holder of data, and its rows are compared only with each other. When the
rows are sorted with the latest time first, the rows at risk at any time are the first
ones, so sums over them are running totals. Events at the same time are *tied*, and
their order is unknown. Efron's method takes d tied events one at a time. At the k-th of
them, counted from 0, each of the d rows counts as 1 - k / d of a row at risk. If rows
have weights, each tied event gets the mean weight of the d events, as in R's `coxph`.
"""

import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from diamond.runtime.core.data.dataset import EVENT, OFFSET
from diamond.runtime.core.tasks.sums_contract import StudyRows
from diamond.runtime.extensions.statistics.moments import Array

# Rows are processed in blocks of about this many, so that the temporary arrays fit in
# the CPU's cache.
BLOCK_ROWS = 4096
# A row's risk is the exponential of its score, or linear predictor. For scores within
# this limit, the ratio of any two risks is finite in fp64.
MAX_SCORE = 300.0


class RiskSets(NamedTuple):
    """The rows that are at risk at some event."""

    # These are the indices of the rows, with the latest time first. Among rows with the
    # same time, censored rows come before events.
    order: Array
    # For each time that has events, this is where they begin in `order`.
    starts: Array
    # This is where they end. All rows before that position are at risk at the time.
    ends: Array


def sort_by_time(rows: StudyRows) -> RiskSets:
    """Finds the risk sets of a site, without its rows of weight 0."""
    # One integer key sorts by time and then by event. Floats that are not negative sort
    # like their bits, and shifting out the sign makes room for the event.
    keys = ~(rows.y.view(np.uint64) << 1 | (rows.roles[EVENT] == 0))
    order = np.argsort(keys)
    if not rows.weights.all():
        order = order[rows.weights[order] > 0]
    keys = keys[order]
    is_event, differs = (keys & 1).astype(bool), keys[1:] != keys[:-1]
    starts = np.flatnonzero(is_event & np.r_[True, differs])
    ends = np.flatnonzero(is_event & np.r_[differs, True]) + 1
    return RiskSets(order[: ends.max(initial=0)], starts, ends)


def _iter_blocks(sets: RiskSets) -> Iterator[RiskSets]:
    """Cuts the sorted rows into blocks of about `BLOCK_ROWS`, keeping ties together."""
    cuts = np.searchsorted(sets.ends, np.arange(0, len(sets.order), BLOCK_ROWS))
    for first, last in itertools.pairwise(sorted({*cuts, len(sets.ends)})):
        base = sets.ends[first - 1] if first else 0
        starts, ends = sets.starts[first:last], sets.ends[first:last]
        yield RiskSets(sets.order[base : ends[-1]], starts - base, ends - base)


class PartialLikelihood:
    """The negative log partial likelihood of a site's rows, with its derivatives.

    The coefficients apply to the features `basis @ x`. A row's score is its linear
    predictor, and its risk is `exp(score)`. With `by_row`, the object also keeps the
    intermediate arrays that `find_row_gradients` needs. `factors` has a number for each
    row, which must be equal for tied events. It multiplies the term that the row's
    event adds to the loss, and does not change how the row counts while it is at risk.

    Attributes:
        loss: The negative log partial likelihood.
        gradient: `[features]`.
        hessian: `[features, features]`.
        overflows: Whether a score was above `MAX_SCORE`, or that of an event below
            `-MAX_SCORE`. The other results are then unreliable, and `cox.py` shortens
            its last step or raises an error.
    """

    def __init__(
        self,
        rows: StudyRows,
        basis: Array,
        coefficients: Array,
        *,
        by_row: bool,
        factors: Array | None = None,
    ) -> None:
        size, sets = len(coefficients), sort_by_time(rows)
        self.loss, self.overflows = 0.0, False
        self.gradient, self.hessian = np.zeros(size), np.zeros((size, size))
        self._shape, self._by_row, self._factors = rows.x.shape, by_row, factors
        self._blocks: list[tuple[Array, Array, Array, Array]] = []
        # This is the sum of weight * risk * the outer product of `[1, features]`, over
        # the rows of all blocks so far. Those rows have later times, so they are at
        # risk at every event of the blocks that follow.
        self._at_risk = np.zeros((1 + size, 1 + size))
        if not len(sets.order):
            return
        # Each block gathers rows from all over the data. That is fastest if the values
        # of a row are adjacent in memory, so they are copied into one table.
        table = np.empty((len(rows.x), size + 2))
        table[:, 0], table[:, 1] = rows.weights, rows.roles.get(OFFSET, 0)
        table[:, 2:] = rows.x
        # Shifting a column does not change the likelihood. Subtracting a median keeps
        # the values small. Unlike a mean it has no rounding error, so a constant column
        # becomes exactly 0.
        center = np.median(table[sets.order[:: 1 + len(sets.order) // 100], 1:], 0)
        for block in _iter_blocks(sets):
            values = table.take(block.order, 0).T.copy()
            weights, design = values[0], values[1:]
            design -= center[:, None]
            design[1:] = basis @ design[1:]
            scores = design[0] + coefficients @ design[1:]
            design[0] = 1
            self._add_block(block, design, scores, weights)

    def _add_block(
        self, block: RiskSets, design: Array, scores: Array, weights: Array
    ) -> None:
        """Adds the terms of a block's events to the loss and its derivatives."""
        order, starts, ends = block
        ties = ends - starts
        firsts, time = np.cumsum(ties) - ties, np.repeat(np.arange(len(ties)), ties)
        ranks = np.arange(len(time)) - firsts[time]
        events, gone = starts[time] + ranks, ranks / ties[time]

        def sum_ties(values: Array) -> Array:
            """Returns for each event the sum over all events at the same time."""
            if len(ties) == len(events):
                return values
            return np.add.reduceat(values, firsts, -1).take(time, -1)

        def sum_while_at_risk(values: Array) -> Array:
            """Returns for each row the sum over the events at which it is at risk."""
            totals = np.zeros((*values.shape[:-1], len(order)))
            totals[..., events] = sum_ties(values) * (events == ends[time] - 1)
            totals = totals[..., ::-1].cumsum(-1)[..., ::-1]
            totals[..., events] -= sum_ties(gone * values)
            return totals

        self.overflows |= max(scores.max(), -scores[events].min()) > MAX_SCORE
        risks = design * np.exp(scores.clip(-2 * MAX_SCORE, MAX_SCORE))
        weighted = risks * weights
        totals = weighted.cumsum(1).take(ends[time] - 1, 1) + self._at_risk[:, :1]
        totals -= gone * sum_ties(weighted.take(events, 1))
        cases = weights[events]
        if self._factors is not None:
            cases *= self._factors[order[events]]
        means, counts = totals / totals[0], sum_ties(cases) / ties[time]
        hazards = counts / np.maximum(totals[0], np.exp(-1.1 * MAX_SCORE))
        cumulative, observed = sum_while_at_risk(hazards), design.take(events, 1)

        self.loss += counts @ np.log(totals[0]) - cases @ scores[events]
        self.gradient += (means @ counts - observed @ cases)[1:]
        # The Hessian needs the features' second moments over the rows at risk at each
        # event, which would take a matrix for each time. Swapping the two sums avoids
        # that: each row's outer product is added once, weighted by the row's cumulative
        # hazard, which is the sum of `hazards` over the events at which it is at risk.
        products = (weighted * cumulative) @ design.T + hazards.sum() * self._at_risk
        self.hessian += (products - (means * counts) @ means.T)[1:, 1:]
        self._at_risk += weighted @ design.T
        if self._by_row:
            slopes = risks * cumulative - risks[0] * sum_while_at_risk(means * hazards)
            slopes[:, events] -= observed - sum_ties(means) / ties[time]
            self._blocks.append((order, slopes, risks, means @ hazards))

    def find_row_gradients(self) -> Array:
        """Returns each row's contribution to the gradient of the loss.

        Survival analysis calls its negative the row's "score residual". The shape is
        `[features, rows]`. Without `by_row`, all values are 0.
        """
        gradients, earlier = np.zeros(self._shape), np.zeros(len(self._at_risk))
        for order, slopes, risks, hazards in reversed(self._blocks):
            # The blocks after this one hold earlier times, at which this block's rows
            # were at risk too. `earlier` has the hazards of those times.
            exposed = risks * earlier[0] - np.outer(earlier, risks[0])
            gradients[order] = (slopes + exposed)[1:].T
            earlier += hazards
        return gradients.T
