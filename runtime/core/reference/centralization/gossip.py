"""NumPy reference for `gossip(topology, push_sum)`: decentralized parameter averaging.

After the optimizer update, each member (model replica) mixes its parameters x_i with a
few neighbors, using weights w from `topologies`. This happens at every step under
`synchronous`, and every H steps under `local(every = H)`:

    uncompressed:    x_i <- w_ii x_i + sum_{j != i} w_ij x_j
    with a codec C:  x_i <- x_i + sum_{j != i} w_ij C(x_j) - (1 - w_ii) C(x_i)

The columns of w sum to 1, so both forms conserve the mean up to rounding. The second
follows Koloskova et al., with decoded values in place of their neighbor estimates.
`choco` has their own form, which applies if the codec has feedback.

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
from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Gossip, Term
from diamond.dsl.vocabulary.queries.traits import is_choco
from diamond.runtime.core.reference import exchange
from diamond.runtime.core.reference.centralization import choco
from diamond.runtime.core.reference.centralization.topologies import (
    add_neighbors,
    make_mixing_rows,
)
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Array, Vector


class PushSum(NamedTuple):
    """One member's push-sum state."""

    numerator: Vector  # Shape [num_params], initially the parameters.
    weight: Array  # A scalar, initially 1.

    def debias(self) -> Vector:
        """Returns the parameters that this state represents."""
        params: Vector = self.numerator * (1 / self.weight)
        return params


def init(
    centralization: Term, codec: Term, params: Vector
) -> PushSum | choco.Estimate | None:
    """Returns the state of push-sum or CHOCO-SGD at `params`, or None without them."""
    if is_choco(centralization, codec):
        return choco.Estimate(params, 0 * params)
    if not isinstance(centralization, Gossip) or not centralization.push_sum:
        return None
    return PushSum(params, np.ones((), params.dtype))


def exchange_parameters(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Runs one gossip round in every group along `axis`, if one is due at this step."""
    if not axis.agreement_at(state.step).is_due(state.step):
        return state
    params, state = mix(axis, state, state.flat_params)
    return state.with_flat_params(params)


def mix(
    axis: ReplicaAxis, state: ReferenceState, values: Sequence[Vector]
) -> exchange.ExchangeResult:
    """Returns each member's mean of `values` over its neighbors, and the new state."""
    agreement = axis.agreement_at(state.step)
    config = agreement.centralization
    if axis.size == 1:
        return list(values), state
    if is_choco(config, agreement.compression):
        return choco.mix(axis, state, values)
    if not config.push_sum:
        return exchange.average_over(axis, state, values)

    # The optimizer updates the parameters, so first add its progress since the last
    # round to the numerators.
    push_sums = list(state.push_sum_states(axis))
    pairs = zip(push_sums, values, strict=True)
    numerators = [old.numerator + (x - old.debias()) for old, x in pairs]
    numerators, state = exchange.average_over(axis, state, numerators)
    # The weights are mixed with the same matrix, but never compressed.
    round_index = agreement.count_exchanges(state.step)
    rows = make_mixing_rows(config.topology, axis.size, round_index)
    for group in axis.groups:
        weights = [push_sums[member].weight for member in group]
        for member, row, weight in zip(group, rows, weights, strict=True):
            mixed_weight = add_neighbors(row.self_weight * weight, row, weights)
            push_sums[member] = PushSum(numerators[member], mixed_weight)
    state = state.with_push_sum_states(axis, push_sums)
    return [push_sum.debias() for push_sum in push_sums], state


def on_outer_move(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Resets the numerators after an outer axis has changed the parameters."""
    if not axis.agreement_at(state.step).centralization.push_sum:
        return state
    pairs = zip(state.push_sum_states(axis), state.flat_params, strict=True)
    push_sums = [PushSum(x * old.weight, old.weight) for old, x in pairs]
    return state.with_push_sum_states(axis, push_sums)
