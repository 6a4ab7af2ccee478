"""Mixing matrices of the gossip topologies, for the NumPy reference engine.

In gossip round c, member (model replica) i of N replaces its parameters by
sum_j w_ij x_j. The topology determines the nonzero weights of row i:

    complete     1/N for every member
    ring         1/3 for i - 1, i and i + 1 (mod N), or 1/2 each if N = 2
    exponential  1/2 for i and (i - 2^r) mod N, with r = c mod ceil(log2 N)
    hypercube    1/2 for i and i XOR 2^r, with r = c mod log2 N (N a power of two)
    pairs        1/2 for i and its partner in a round-robin tournament (N even)
    chain        1/(degree_j + 1) for j = i - 1, i, i + 1 on a path graph

Every column sums to 1, so mixing conserves the mean. Rows sum to 1 as well, except for
`chain`, which therefore needs push-sum to converge to that mean.
"""

from collections.abc import Callable
from typing import NamedTuple


class MixingRow(NamedTuple):
    """The nonzero entries in row i of a mixing matrix.

    Attributes:
        self_weight: The diagonal entry w_ii.
        peers: Pairs `(j, w_ij)` for j != i, in summation order.
    """

    self_weight: float
    peers: tuple[tuple[int, float], ...]


def make_mixing_rows(topology: str, size: int, round_index: int) -> list[MixingRow]:
    """Returns the mixing matrix of one gossip round, as one sparse row per member.

    Args:
        topology: A key of `TOPOLOGIES`.
        size: Number of members, N.
        round_index: Number of earlier rounds, c. Static topologies ignore it.

    Example:
        >>> make_mixing_rows("hypercube", 4, 1)[1]
        MixingRow(self_weight=0.5, peers=((3, 0.5),))
    """
    if size == 1:
        return [MixingRow(1.0, ())]
    return [TOPOLOGIES[topology](size, round_index, rank) for rank in range(size)]


def _complete(size: int, round_index: int, rank: int) -> MixingRow:
    others = tuple((j, 1 / size) for j in range(size) if j != rank)
    return MixingRow(1 / size, others)


def _ring(size: int, round_index: int, rank: int) -> MixingRow:
    if size == 2:
        return _pair_with(1 - rank)
    left, right = (rank - 1) % size, (rank + 1) % size
    return MixingRow(1 / 3, ((left, 1 / 3), (right, 1 / 3)))


def _exponential(size: int, round_index: int, rank: int) -> MixingRow:
    period = (size - 1).bit_length()  # ceil(log2(size))
    return _pair_with((rank - 2 ** (round_index % period)) % size)


def _hypercube(size: int, round_index: int, rank: int) -> MixingRow:
    num_bits = size.bit_length() - 1
    return _pair_with(rank ^ 2 ** (round_index % num_bits))


def _pairs(size: int, round_index: int, rank: int) -> MixingRow:
    # Circle method: in round r, i pairs with the j for which i + j = 2r mod (N - 1).
    # Member r would pair with itself, so it takes member N - 1 instead.
    last = size - 1
    pivot = round_index % last
    if rank == last:
        return _pair_with(pivot)
    partner = (2 * pivot - rank) % last
    return _pair_with(last if partner == rank else partner)


def _chain(size: int, round_index: int, rank: int) -> MixingRow:
    neighbors = [j for j in (rank - 1, rank + 1) if 0 <= j < size]
    # Each sender j splits its value evenly between itself and its neighbors.
    weights = {j: 1 / (3 if 0 < j < size - 1 else 2) for j in (rank, *neighbors)}
    return MixingRow(weights[rank], tuple((j, weights[j]) for j in neighbors))


def _pair_with(peer: int) -> MixingRow:
    return MixingRow(0.5, ((peer, 0.5),))


# Each function maps (size, round_index, rank) to the row of that rank.
TOPOLOGIES: dict[str, Callable[[int, int, int], MixingRow]] = {
    "complete": _complete,
    "ring": _ring,
    "exponential": _exponential,
    "hypercube": _hypercube,
    "pairs": _pairs,
    "chain": _chain,
}
