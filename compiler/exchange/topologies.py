"""Gossip topologies, as mixing matrices and as sequences of `ppermute` calls.

In one round of gossip, member i of N along a mesh axis computes sum_j w_ij x_j for a
mixing matrix W. The off-diagonal entries are decomposed into *hops*, permutations in
which each member sends and receives at most once.

    complete      1 round: weight 1/N for every member
    ring          1 round: weight 1/3 for itself and for each neighbour
    chain         1 round: j splits its value equally among itself and its neighbours
    exponential   ceil(log2 N) rounds r: averages with member i - 2^r
    hypercube     log2 N rounds r: averages with member i XOR 2^r
    pairs         N - 1 rounds: averages with its opponent in a round-robin tournament

Identical members stay identical if the rows of W sum to 1, and their mean is preserved
if the columns do. A chain is only column-stochastic, so it needs push-sum.

References: X. Lian et al., Can Decentralized Algorithms Outperform Centralized
Algorithms?, arXiv 1705.09056, 2017 (ring, spectral gap); M. Assran et al., Stochastic
Gradient Push, arXiv 1811.10792, 2019 (exponential).
"""

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.exchange.contract import Codec
from diamond.compiler.exchange.payloads.compressed_mean import average_payloads
from diamond.compiler.exchange.payloads.uncompressed import average_uncompressed
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import Pairs

# Smaller eigenvalues are treated as rounding noise.
_EIGENVALUE_TOLERANCE = 1e-9


class Hop(NamedTuple):
    """One `ppermute` of a gossip round.

    Attributes:
        weights: Weight of the received value, indexed by the receiver's rank.
        pairs: `(sender, receiver)` ranks.
    """

    weights: tuple[float, ...]
    pairs: Pairs


class Mixing(NamedTuple):
    """The mixing matrix W of one round, decomposed into messages.

    Attributes:
        self_weights: Diagonal of W, indexed by rank.
        hops: Off-diagonal entries, in summation order.
        is_mean: Whether all weights are 1/N, so one collective can replace the hops.
    """

    self_weights: tuple[float, ...]
    hops: tuple[Hop, ...]
    is_mean: bool = False


@functools.cache
def make_mixings(topology: str, num_members: int) -> tuple[Mixing, ...]:
    """Returns the repeating sequence of rounds for a named topology.

    Raises:
        ValueError: If "hypercube" gets a size that is not a power of two, or "pairs" an
            odd size above 1.

    Example:
        >>> make_mixings("hypercube", 2)[0].self_weights
        (0.5, 0.5)
        >>> [round.hops[0].pairs[0] for round in make_mixings("exponential", 4)]
        [(3, 0), (2, 0)]
    """
    if num_members == 1:
        return (Mixing((1.0,), ()),)
    return _TOPOLOGIES[topology](num_members)


def build_mixing_matrix(mixing: Mixing) -> np.ndarray:
    """Returns the mixing matrix W of a round, `f64[N, N]`.

    Example:
        >>> build_mixing_matrix(make_mixings("ring", 2)[0]).tolist()
        [[0.5, 0.5], [0.5, 0.5]]
    """
    matrix = np.diag(mixing.self_weights)
    for hop in mixing.hops:
        for sender, receiver in hop.pairs:
            matrix[receiver, sender] = hop.weights[receiver]
    return matrix


@functools.cache
def compute_spectral_gap(topology: str, num_members: int) -> float:
    """Returns the consensus rate per round, 1 - |lambda_2| of the mixing matrix.

    A gap of 1 means that one cycle reaches the exact mean, and 0 that the members
    never converge. For a cycle of R rounds, |lambda_2| is the R-th root of the second
    largest eigenvalue modulus of the matrix product.

    Example:
        >>> (
        ...     compute_spectral_gap("complete", 4),
        ...     round(compute_spectral_gap("ring", 4), 3),
        ... )
        (1.0, 0.667)
    """
    rounds = make_mixings(topology, num_members)
    product = np.eye(num_members)
    for mixing in rounds:
        product = build_mixing_matrix(mixing) @ product
    moduli = np.sort(np.abs(np.linalg.eigvals(product)))
    second = float(moduli[-2]) if num_members > 1 else 0.0
    if second <= _EIGENVALUE_TOLERANCE:
        return 1.0
    per_round: float = second ** (1 / len(rounds))
    return 1.0 - per_round


def _make_mixing(*senders: Sequence[int]) -> Mixing:
    """Builds a uniform round in which member i receives `senders[h][i]` in hop h."""
    num_members = len(senders[0])
    self_weight = 1 / (len(senders) + 1)
    weights = ((1 - self_weight) / len(senders),) * num_members
    hops = [Hop(weights, tuple((j, i) for i, j in enumerate(hop))) for hop in senders]
    return Mixing((self_weight,) * num_members, tuple(hops))


def _shift_ranks(distance: int, num_members: int) -> list[int]:
    return [(i - distance) % num_members for i in range(num_members)]


def _complete(num_members: int) -> tuple[Mixing, ...]:
    senders = [_shift_ranks(d, num_members) for d in range(1, num_members)]
    return (_make_mixing(*senders)._replace(is_mean=True),)


def _ring(num_members: int) -> tuple[Mixing, ...]:
    if num_members == 2:  # The two neighbours coincide.
        return _hypercube(2)
    return (_make_mixing(_shift_ranks(1, num_members), _shift_ranks(-1, num_members)),)


def _chain(num_members: int) -> tuple[Mixing, ...]:
    if num_members == 2:
        return _hypercube(2)
    # Sender j uses the weight 1 / (1 + degree), so each column of W sums to 1.
    degrees = [1] + [2] * (num_members - 2) + [1]
    weights = [1 / (1 + degree) for degree in degrees]
    rightward = tuple((j, j + 1) for j in range(num_members - 1))
    leftward = tuple((j + 1, j) for j in range(num_members - 1))
    hops = (
        Hop((0.0, *weights[:-1]), rightward),
        Hop((*weights[1:], 0.0), leftward),
    )
    return (Mixing(tuple(weights), hops),)


def _exponential(num_members: int) -> tuple[Mixing, ...]:
    distances = [2**r for r in range((num_members - 1).bit_length())]
    return tuple(_make_mixing(_shift_ranks(d, num_members)) for d in distances)


def _hypercube(num_members: int) -> tuple[Mixing, ...]:
    levels = doubling_pairs(num_members, "topology = hypercube")
    partners = [[i ^ bit for i in range(num_members)] for bit, _ in levels]
    return tuple(map(_make_mixing, partners))


def _pairs(num_members: int) -> tuple[Mixing, ...]:
    if num_members % 2:
        raise ValueError(
            f"`topology = pairs` requires an even axis size, got {num_members}"
        )
    # Circle method: in round r, i and j are paired if i + j = 2r modulo N - 1. That
    # would pair member r with itself, so it takes the last member instead.
    last = num_members - 1
    rounds = []
    for r in range(last):
        partners = [last if i == r else (2 * r - i) % last for i in range(last)]
        rounds.append(_make_mixing([*partners, r]))
    return tuple(rounds)


_TOPOLOGIES: dict[str, Callable[[int], tuple[Mixing, ...]]] = {
    "complete": _complete,
    "ring": _ring,
    "chain": _chain,
    "exponential": _exponential,
    "hypercube": _hypercube,
    "pairs": _pairs,
}


def apply_mixing(value: jax.Array, mixing: Mixing, wire: Wire) -> jax.Array:
    """Runs one gossip round on an array of any shape, inside `shard_map`.

    Example:
        >>> from diamond.compiler.exchange.wire import MessageRecorder
        >>> recorder = MessageRecorder()
        >>> [ring] = make_mixings("ring", 4)
        >>> _ = apply_mixing(jnp.ones(3), ring, recorder.wire("host", 4))
        >>> [message.elements for message in recorder.messages]
        [3, 3]
    """
    if mixing.is_mean:
        mean: jax.Array = average_uncompressed([value], wire)[0]
        return mean
    total = value * _get_local_weight(mixing.self_weights, value.dtype, wire)
    for hop in mixing.hops:
        received = wire.permute(value, hop.pairs)
        total = total + received * _get_local_weight(hop.weights, value.dtype, wire)
    return total


def mix_compressed(
    vector: jax.Array, codec: Codec, key: jax.Array, mixing: Mixing, wire: Wire
) -> jax.Array:
    """Runs one gossip round with encoded messages, inside `shard_map`.

    Args:
        vector: This member's values x_i, `[n]`.
        codec: Encoding C, whose block size divides n.
        key: Key for stochastic rounding.
        mixing: Weights and hops of the round.
        wire: Collectives over the mesh axis.

    Returns:
        x_i + sum_{j != i} w_ij C(x_j) - (1 - w_ii) C(x_i).
    """
    payload = codec.encode(vector, key)
    decoded = codec.decode(payload, vector.dtype)
    if mixing.is_mean:
        payloads = jax.tree.map(wire.all_gather, payload)
        mean = average_payloads(payloads, wire.size, codec, vector.dtype)
        return vector + mean - decoded
    total = vector
    for hop in mixing.hops:
        received = jax.tree.map(lambda x, hop=hop: wire.permute(x, hop.pairs), payload)
        weight = _get_local_weight(hop.weights, vector.dtype, wire)
        total = total + codec.decode(received, vector.dtype) * weight
    # Subtract exactly what the neighbours added, which preserves the global mean.
    outgoing_weights = tuple(1 - weight for weight in mixing.self_weights)
    return total - decoded * _get_local_weight(outgoing_weights, vector.dtype, wire)


def _get_local_weight(
    weights: tuple[float, ...], dtype: jnp.dtype, wire: Wire
) -> jax.Array | float:
    """Returns this member's weight, as a constant if all members have the same one."""
    if len(set(weights)) == 1:
        return weights[0]
    return jnp.asarray(weights, dtype)[wire.rank()]


def check_power_of_two(num_members: int, setting: str) -> None:
    """Raises a ValueError naming `setting` unless `num_members` is a power of two."""
    if num_members & (num_members - 1):
        raise ValueError(
            f"`{setting}` requires a power-of-two axis size, got {num_members}"
        )


def doubling_pairs(num_members: int, setting: str) -> list[tuple[int, Pairs]]:
    """Returns `(distance, ppermute pairs)` for each level of recursive doubling.

    Args:
        num_members: Number of members along the axis.
        setting: The user's option that requires doubling, for the error message.

    Raises:
        ValueError: If `num_members` is not a power of two.

    Example:
        >>> [distance for distance, _ in doubling_pairs(8, "tree")]
        [1, 2, 4]
    """
    check_power_of_two(num_members, setting)
    distances = [2**level for level in range(num_members.bit_length() - 1)]
    return [(d, tuple((i, i ^ d) for i in range(num_members))) for d in distances]
