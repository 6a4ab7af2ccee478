"""`gossip(topology, push_sum)`: each member mixes its parameters with its peers'.

After the optimizer's update, at every step with `synchronous`, every H steps with
`local(every = H)`, with the weights w of `topologies`:

codec `none`
    x_i <- w_ii x_i + sum_{j != i} w_ij x_j
a codec C
    x_i <- x_i + sum_{j != i} w_ij C(x_j) - (1 - w_ii) C(x_i)
`complete`
    x_i <- mean_j x_j        or    x_i + mean_j C(x_j) - C(x_i)

Since the weights of each x_j sum to 1, the mean over members is conserved, also with a
codec, except for rounding.

`push_sum`, for weights whose rows do not sum to 1: y_i = x_i and omega_i = 1 at the
beginning,
    y_i     <- y_i + (x_i - y_i (1/omega_i))    the change of x since then
    y       <- y mixed as above, with the codec
    omega_i <- w_ii omega_i + sum_{j != i} w_ij omega_j
    x_i     <- y_i (1/omega_i)
and y_i <- x_i omega_i after an outer axis has moved the members.

Lian et al., "Can decentralized algorithms outperform centralized algorithms?", arXiv
1705.09056, 2017. Assran, Loizou, Ballas and Rabbat, "Stochastic gradient push for
distributed deep learning", arXiv 1811.10792, 2019. The form with a codec: Koloskova,
Stich and Jaggi, "Decentralized stochastic optimization and gossip algorithms with
compressed communication", arXiv 1902.00340, 2019, with the decoded values in place of
the paper's estimates of the peers.
"""

from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Gossip, NoCompression
from diamond.runtime.reference import compression, exchange
from diamond.runtime.reference.centralization.topologies import (
    MixingRow,
    make_mixing_rows,
)
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.timeline import Agreement, ReplicaAxis
from diamond.runtime.reference.vectors import (
    Array,
    ExchangeContext,
    Leaves,
    Vector,
    average,
)


class PushSum(NamedTuple):
    """The push-sum state of one member."""

    numerator: Vector  # [parameters]: y_i
    weight: Array  # []: omega_i


def init(term: Any, x: Vector) -> PushSum | None:
    """Returns the initial push-sum state at x; None without push-sum."""
    if not isinstance(term, Gossip) or not term.push_sum:
        return None
    return PushSum(x, np.ones((), x.dtype))


def exchange_parameters(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Mixes the members' parameters, if an exchange is due."""
    agreement, points = axis.agreement_at(state.step), state.flat_params
    if axis.size == 1 or not agreement.is_due(state.step):
        return state
    if not agreement.centralization.push_sum:
        mixed, state = _mix(axis, state, points)
        return state.with_flat_params(mixed)
    before = state.push_sum_states(axis)
    y = [
        p.numerator + (x - p.numerator * (1 / p.weight))
        for p, x in zip(before, points, strict=True)
    ]
    y, state = _mix(axis, state, y)
    weights = _mix_weights(axis, agreement, state.step, before)
    pushed = [PushSum(v, np.asarray(w)) for v, w in zip(y, weights, strict=True)]
    state = state.with_push_sum_states(axis, pushed)
    return state.with_flat_params([p.numerator * (1 / p.weight) for p in pushed])


def on_outer_move(axis: ReplicaAxis, state: ReferenceState) -> ReferenceState:
    """Resets the numerators of push-sum to the members' parameters."""
    if not axis.agreement_at(state.step).centralization.push_sum:
        return state
    pairs = zip(state.push_sum_states(axis), state.flat_params, strict=True)
    pushed = [
        pushed_memory._replace(numerator=x * pushed_memory.weight)
        for pushed_memory, x in pairs
    ]
    return state.with_push_sum_states(axis, pushed)


def _mix(
    axis: ReplicaAxis, state: ReferenceState, values: list[Vector]
) -> tuple[list[Vector], ReferenceState]:
    def mix(
        clause: Agreement,
        leaves: list[Leaves],
        memory: list[Any],
        context: ExchangeContext,
    ) -> tuple[list[Leaves], list[Any]]:
        codec = clause.codec_at(state.step)
        decoded, memory = compression.push(codec, leaves, memory, context)
        return mix_members(
            clause.centralization, codec, leaves, decoded, context.count
        ), memory

    return exchange.map_groups(axis, state, values, mix)


def _mix_weights(
    axis: ReplicaAxis, clause: Agreement, step: int, before: tuple[PushSum, ...]
) -> list[Array]:
    table = make_mixing_rows(
        clause.centralization.topology, axis.size, clause.count_exchanges(step)
    )
    weights = [p.weight for p in before]
    for group in axis.groups:
        old = [[before[i].weight] for i in group]
        for i, row in zip(group, table, strict=True):
            weights[i] = _mix_plain(row, old, old[group.index(i)])[0]
    return weights


def mix_members(
    term: Gossip, codec: Any, values: list[Leaves], decoded: list[Leaves], number: int
) -> list[Leaves]:
    """Returns each member's values after a mixing.

    Args:
        term: The gossip, with its topology.
        codec: The codec.
        values: The members' own values.
        decoded: The same, encoded and decoded.
        number: Index of the mixing, from 0.

    Example:
        >>> v = [[np.array([1.0])], [np.array([3.0])]]
        >>> mix_members(Gossip("ring"), NoCompression(), v, v, 0)
        [[array([2.])], [array([2.])]]
    """
    is_plain = isinstance(codec, NoCompression)
    if term.topology == "complete":
        means = [average(column) for column in zip(*decoded, strict=True)]
        if is_plain:
            return [means] * len(values)
        return [
            _move_by_mean(x, means, c) for x, c in zip(values, decoded, strict=True)
        ]
    table = make_mixing_rows(term.topology, len(values), number)
    if is_plain:
        pairs = zip(table, values, strict=True)
        return [_mix_plain(row, values, own) for row, own in pairs]
    triples = zip(table, values, decoded, strict=True)
    return [_mix_with_codec(row, decoded, own, c) for row, own, c in triples]


def _mix_plain(row: MixingRow, values: list[Leaves], own: Leaves) -> Leaves:
    mixed = [row.self_weight * leaf for leaf in own]
    for peer, weight in row.peers:
        mixed = _add_scaled(mixed, weight, values[peer])
    return mixed


def _mix_with_codec(
    row: MixingRow, decoded: list[Leaves], own: Leaves, decoded_own: Leaves
) -> Leaves:
    mixed = own
    for peer, weight in row.peers:
        mixed = _add_scaled(mixed, weight, decoded[peer])
    return _add_scaled(mixed, -(1 - row.self_weight), decoded_own)


def _add_scaled(leaves: Leaves, weight: float, others: Leaves) -> Leaves:
    return [a + weight * b for a, b in zip(leaves, others, strict=True)]


def _move_by_mean(values: Leaves, means: Leaves, decoded: Leaves) -> Leaves:
    return [x + m - c for x, m, c in zip(values, means, decoded, strict=True)]
