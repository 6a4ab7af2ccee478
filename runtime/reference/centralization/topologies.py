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
        neighbors: Pairs `(j, w_ij)` for j != i, in summation order.
    """

    self_weight: float
    neighbors: tuple[tuple[int, float], ...]


def make_mixing_rows(
    topology: str, num_members: int, round_index: int
) -> list[MixingRow]:
    """Returns the mixing matrix of one gossip round, as one sparse row per member.

    Args:
        topology: A key of `TOPOLOGIES`.
        num_members: Number of members, N.
        round_index: Number of earlier rounds, c. Static topologies ignore it.

    Example:
        >>> make_mixing_rows("hypercube", 4, 1)[1]
        MixingRow(self_weight=0.5, neighbors=((3, 0.5),))
    """
    if num_members == 1:
        return [MixingRow(1.0, ())]
    make_row = TOPOLOGIES[topology]
    return [make_row(num_members, round_index, rank) for rank in range(num_members)]


def _make_complete_row(num_members: int, round_index: int, rank: int) -> MixingRow:
    others = tuple((j, 1 / num_members) for j in range(num_members) if j != rank)
    return MixingRow(1 / num_members, others)


def _make_ring_row(num_members: int, round_index: int, rank: int) -> MixingRow:
    if num_members == 2:
        return _pair_with(1 - rank)
    left, right = (rank - 1) % num_members, (rank + 1) % num_members
    return MixingRow(1 / 3, ((left, 1 / 3), (right, 1 / 3)))


def _make_exponential_row(num_members: int, round_index: int, rank: int) -> MixingRow:
    period = (num_members - 1).bit_length()  # ceil(log2(num_members))
    return _pair_with((rank - 2 ** (round_index % period)) % num_members)


def _make_hypercube_row(num_members: int, round_index: int, rank: int) -> MixingRow:
    num_bits = num_members.bit_length() - 1
    return _pair_with(rank ^ 2 ** (round_index % num_bits))


def _make_pairs_row(num_members: int, round_index: int, rank: int) -> MixingRow:
    # Circle method: in round r, i pairs with the j for which i + j = 2r mod (N - 1).
    # Member r would pair with itself, so it takes member N - 1 instead.
    last = num_members - 1
    pivot = round_index % last
    if rank == last:
        return _pair_with(pivot)
    partner = (2 * pivot - rank) % last
    return _pair_with(last if partner == rank else partner)


def _make_chain_row(num_members: int, round_index: int, rank: int) -> MixingRow:
    neighbors = [j for j in (rank - 1, rank + 1) if 0 <= j < num_members]
    # Each sender j splits its value evenly between itself and its neighbors.
    weights = {j: 1 / (3 if 0 < j < num_members - 1 else 2) for j in (rank, *neighbors)}
    return MixingRow(weights[rank], tuple((j, weights[j]) for j in neighbors))


def _pair_with(neighbor: int) -> MixingRow:
    return MixingRow(0.5, ((neighbor, 0.5),))


# Each function maps (num_members, round_index, rank) to the row of that rank.
TOPOLOGIES: dict[str, Callable[[int, int, int], MixingRow]] = {
    "complete": _make_complete_row,
    "ring": _make_ring_row,
    "exponential": _make_exponential_row,
    "hypercube": _make_hypercube_row,
    "pairs": _make_pairs_row,
    "chain": _make_chain_row,
}
