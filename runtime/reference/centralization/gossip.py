"""NumPy reference for `gossip(topology, push_sum)`: decentralized parameter averaging.

After the optimizer update, each member (model replica) mixes its parameters x_i with a
few neighbors, using weights w from `topologies`. This happens at every step under
`synchronous`, and every H steps under `local(every = H)`:

    uncompressed:    x_i <- w_ii x_i + sum_{j != i} w_ij x_j
    with a codec C:  x_i <- x_i + sum_{j != i} w_ij C(x_j) - (1 - w_ii) C(x_i)

The columns of w sum to 1, so both forms conserve the mean up to rounding. The second
follows Koloskova et al., with decoded values in place of their neighbor estimates.

If the rows of w do not sum to 1, members converge to different multiples of the mean.
Push-sum removes that bias: it mixes a numerator and a scalar weight with the same w,
and uses their quotient as the parameters.

References:
    Lian et al., "Can decentralized algorithms outperform centralized algorithms?",
    arXiv 1705.09056, 2017.
    Assran, Loizou, Ballas and Rabbat, "Stochastic gradient push for distributed deep
    learning", arXiv 1811.10792, 2019.
    Koloskova, Stich and Jaggi, "Decentralized stochastic optimization and gossip
    algorithms with compressed communication", arXiv 1902.00340, 2019.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Gossip, NoCompression, Term
from diamond.runtime.reference import compression, exchange, vectors
from diamond.runtime.reference.centralization import topologies
from diamond.runtime.reference.centralization.topologies import MixingRow
from diamond.runtime.reference.context import ExchangeContext
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Array, Leaves, Vector


class PushSum(NamedTuple):
    """One member's push-sum state."""

    numerator: Vector  # Shape [num_params], initially the parameters.
    weight: Array  # A scalar, initially 1.

    def debias(self) -> Vector:
        """Returns the parameters that this state represents."""
        return self.numerator * (1 / self.weight)


def init(term: Term, params: Vector) -> PushSum | None:
    """Returns the push-sum state at `params`, or None if `term` needs none."""
    if not isinstance(term, Gossip) or not term.push_sum:
        return None
    return PushSum(params, np.ones((), params.dtype))


def exchange_parameters(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Runs one gossip round in every group along `axis`, if one is due at this step."""
    agreement = axis.agreement_at(state.step)
    if axis.size == 1 or not agreement.is_due(state.step):
        return state
    term = agreement.centralization
    if not term.push_sum:
        params, state = _mix_over(axis, state, state.flat_params)
        return state.with_flat_params(params)

    # The optimizer updates the parameters, so first add its progress since the last
    # round to the numerators.
    push_sums = list(state.push_sum_states(axis))
    pairs = zip(push_sums, state.flat_params, strict=True)
    numerators = [old.numerator + (x - old.debias()) for old, x in pairs]
    numerators, state = _mix_over(axis, state, numerators)
    # The weights are mixed with the same matrix, but never compressed.
    round_index = agreement.count_exchanges(state.step)
    rows = topologies.make_mixing_rows(term.topology, axis.size, round_index)
    for group in axis.groups:
        weights = [push_sums[member].weight for member in group]
        for member, row, weight in zip(group, rows, weights, strict=True):
            mixed_weight = _add_neighbors(row.self_weight * weight, row, weights)
            push_sums[member] = PushSum(numerators[member], mixed_weight)
    state = state.with_push_sum_states(axis, push_sums)
    return state.with_flat_params([push_sum.debias() for push_sum in push_sums])


def on_outer_move(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Resets the numerators after an outer axis has changed the parameters."""
    if not axis.agreement_at(state.step).centralization.push_sum:
        return state
    pairs = zip(state.push_sum_states(axis), state.flat_params, strict=True)
    push_sums = [PushSum(x * old.weight, old.weight) for old, x in pairs]
    return state.with_push_sum_states(axis, push_sums)


def _mix_over(
    axis: ReplicaAxis, state: ReferenceState, params: Sequence[Vector]
) -> exchange.ExchangeResult:
    """Sends each member's vector through the codec, and mixes it within its group."""
    agreement = axis.agreement_at(state.step)
    term, codec = agreement.centralization, agreement.codec_at(state.step)

    def mix_group(
        values: list[Leaves], codec_states: list[Any], context: ExchangeContext
    ) -> tuple[list[Leaves], list[Any]]:
        decoded, codec_states = compression.push(codec, values, codec_states, context)
        return mix_members(term, codec, values, decoded, context.index), codec_states

    return exchange.map_groups(axis, state, params, mix_group)


def mix_members(
    term: Gossip,
    codec: Term,
    values: list[Leaves],
    decoded: list[Leaves],
    round_index: int,
) -> list[Leaves]:
    """Applies one round's mixing matrix to a group of members.

    Args:
        term: Gossip settings from the scheme.
        codec: The codec that produced `decoded`.
        values: Exact values x, indexed `[member][leaf]`.
        decoded: C(x), indexed like `values`. Equal to `values` without compression.
        round_index: Number of earlier rounds, which selects time-varying neighbors.

    Returns:
        The mixed values, indexed `[member][leaf]`.

    Example:
        >>> v = [[np.array([1.0])], [np.array([3.0])]]
        >>> mix_members(Gossip("ring"), NoCompression(), v, v, 0)
        [[array([2.])], [array([2.])]]
    """
    is_exact = isinstance(codec, NoCompression)
    rows = topologies.make_mixing_rows(term.topology, len(values), round_index)

    def mix_leaf(rank: int, value: Array, *messages: Array) -> Array:
        row = rows[rank]
        if term.topology == "complete":
            mean = vectors.average(messages)
            return mean if is_exact else value + mean - messages[rank]
        if is_exact:
            return _add_neighbors(row.self_weight * value, row, messages)
        # Subtract exactly what the neighbors add, so that the codec conserves the mean.
        sent = (1 - row.self_weight) * messages[rank]
        return _add_neighbors(value, row, messages) - sent

    return [
        [mix_leaf(rank, *arrays) for arrays in zip(leaves, *decoded, strict=True)]
        for rank, leaves in enumerate(values)
    ]


def _add_neighbors(total: Array, row: MixingRow, values: Sequence[Array]) -> Array:
    """Returns `total + sum_j w_ij values[j]` over the neighbors j in `row`."""
    return vectors.sum_in_order(
        [total, *(weight * values[j] for j, weight in row.neighbors)]
    )
