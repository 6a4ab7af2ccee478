"""Mixing matrices of the gossip topologies, for the NumPy reference engine.

In gossip round c, member (model replica) i of N replaces its parameters by
sum_j w_ij x_j. The topology determines the nonzero weights of row i:

    complete     1/N for every member
    ring         1/3 for i - 1, i and i + 1 (mod N), or 1/2 each if N = 2
    exponential  1/2 for i and (i - 2^r) mod N, with r = c mod ceil(log2 N)
    hypercube    1/2 for i and i XOR 2^r, with r = c mod log2 N (N a power of two)
    pairs        1/2 for i and its partner in a round-robin tournament; with an odd
                 N, one member has no partner, and keeps its parameters
    chain        1/(degree_j + 1) for j = i - 1, i, i + 1 on a path graph

Every column sums to 1, so mixing conserves the mean. Rows sum to 1 as well, except for
`chain`, which therefore needs push-sum to converge to that mean.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Gossip, NoCompression, Term
from diamond.dsl.vocabulary.centralization import Topology
from diamond.runtime.core.reference import vectors
from diamond.runtime.core.reference.vectors import Array, Leaves


class MixingRow(NamedTuple):
    """The nonzero entries in row i of a mixing matrix.

    Attributes:
        self_weight: The diagonal entry w_ii.
        neighbors: Pairs `(j, w_ij)` for j != i, in summation order.
    """

    self_weight: float
    neighbors: tuple[tuple[int, float], ...]


def make_mixing_rows(
    topology: Topology, num_members: int, round_index: int
) -> list[MixingRow]:
    """Returns the mixing matrix of one gossip round, as one sparse row per member.

    Args:
        topology: One of the names in the module docstring, or a plugin's term.
        num_members: Number of members, N.
        round_index: Number of earlier rounds, c. Static topologies ignore it.

    Example:
        >>> make_mixing_rows("hypercube", 4, 1)[1]
        MixingRow(self_weight=0.5, neighbors=((3, 0.5),))
    """
    if num_members == 1:
        return [MixingRow(1.0, ())]
    if not isinstance(topology, str):
        matrix = np.asarray(topology.make_matrix(num_members), float).tolist()
        return [
            MixingRow(row[i], tuple((j, w) for j, w in enumerate(row) if w and j != i))
            for i, row in enumerate(matrix)
        ]
    return [
        _make_row(topology, num_members, round_index, i) for i in range(num_members)
    ]


def _make_row(topology: str, size: int, round_index: int, rank: int) -> MixingRow:
    """Returns row `rank` of the `[size, size]` mixing matrix."""
    last = size - 1
    period = last.bit_length()  # ceil(log2(size))
    match topology:
        case "complete":
            others = tuple((j, 1 / size) for j in range(size) if j != rank)
            return MixingRow(1 / size, others)
        case "ring" if size == 2:
            return _pair_with(1 - rank)
        case "ring":
            left, right = (rank - 1) % size, (rank + 1) % size
            return MixingRow(1 / 3, ((left, 1 / 3), (right, 1 / 3)))
        case "exponential":
            return _pair_with((rank - 2 ** (round_index % period)) % size)
        case "hypercube":
            return _pair_with(rank ^ 2 ** (round_index % period))
        case "pairs" if size % 2:
            # In round r, i pairs with the j for which i + j = 2r mod N, unless j = i.
            partner = (2 * round_index - rank) % size
            return MixingRow(1.0, ()) if partner == rank else _pair_with(partner)
        case "pairs":
            # Circle method: in round r, i pairs with the j for which i + j = 2r mod
            # (N - 1). Member r would pair with itself, so it takes member N - 1.
            pivot = round_index % last
            partner = pivot if rank == last else (2 * pivot - rank) % last
            return _pair_with(last if partner == rank else partner)
        case "chain":
            neighbors = [j for j in (rank - 1, rank + 1) if 0 <= j < size]
            # Each sender j splits its value evenly between itself and its neighbors.
            weights = [1 / (3 if 0 < j < last else 2) for j in range(size)]
            return MixingRow(weights[rank], tuple((j, weights[j]) for j in neighbors))
    raise NotImplementedError(f"the reference engine has no topology `{topology}`")


def _pair_with(neighbor: int) -> MixingRow:
    return MixingRow(0.5, ((neighbor, 0.5),))


def mix_members(
    config: Gossip,
    codec: Term,
    values: list[Leaves],
    decoded: list[Leaves],
    round_index: int,
) -> list[Leaves]:
    """Applies one round's mixing matrix to a group, by the equations in `gossip`.

    Args:
        config: Gossip settings from the scheme.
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
    rows = make_mixing_rows(config.topology, len(values), round_index)

    def mix_leaf(rank: int, value: Array, *messages: Array) -> Array:
        row = rows[rank]
        if config.topology == "complete":
            mean = vectors.average(messages)
            return mean if is_exact else value + mean - messages[rank]
        if is_exact:
            return add_neighbors(row.self_weight * value, row, messages)
        # Subtract exactly what the neighbors add, so that the codec conserves the mean.
        sent = (1 - row.self_weight) * messages[rank]
        mixed: np.ndarray = add_neighbors(value, row, messages) - sent
        return mixed

    return [
        [mix_leaf(rank, *arrays) for arrays in zip(leaves, *decoded, strict=True)]
        for rank, leaves in enumerate(values)
    ]


def add_neighbors(total: Array, row: MixingRow, values: Sequence[Array]) -> Array:
    """Returns `total + sum_j w_ij values[j]` over the neighbors j in `row`."""
    return vectors.sum_in_order(
        [total, *(weight * values[j] for j, weight in row.neighbors)]
    )
