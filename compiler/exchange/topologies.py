"""Topologies: who receives from whom in each round of a gossip.

A round is one mixing matrix W: member i gets w_ii x_i + sum_j w_ij x_j. Its messages
are hops, in each of which a member sends and receives at most once.

    complete      1 round: everyone, 1/N each
    ring          1 round: itself and both neighbours, 1/3 each
    chain         1 round: a line; j gives equal shares to itself and its neighbours
    exponential   ceil(log2 N) rounds r: half itself, half i - 2^r
    hypercube     log2 N rounds r: half itself, half i XOR 2^r
    pairs         N - 1 rounds of a tournament: half itself, half its partner

Equal copies stay equal if the rows of W sum to 1, and the mean of the copies is
conserved if the columns do. A chain needs push-sum: its ends have one neighbour, so
only its columns sum to 1.

References: X. Lian et al., Can Decentralized Algorithms Outperform Centralized
Algorithms?, arXiv 1705.09056, 2017 (ring, spectral gap); M. Assran et al., Stochastic
Gradient Push, arXiv 1811.10792, 2019 (exponential).
"""

import functools
from collections.abc import Callable, Iterator
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.exchange.contract import Codec
from diamond.compiler.exchange.payloads.compressed_mean import (
    average_payloads,
)
from diamond.compiler.exchange.payloads.uncompressed import uncompressed_mean
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import Pairs

_NEGLIGIBLE = 1e-9

Source = Callable[[int], int]


class Hop(NamedTuple):
    """One permutation: each member sends and receives at most once.

    Attributes:
        weights: Each receiver's weight for the value that it receives.
        pairs: Who sends to whom.
    """

    weights: tuple[float, ...]
    pairs: Pairs


class Mixing(NamedTuple):
    """One round of a topology: a mixing matrix, as weights and messages.

    Attributes:
        own: Each member's weight for its own value.
        hops: The messages, in the order in which they are added.
        is_mean: Whether every member gets the mean of all; this needs no hops.
    """

    own: tuple[float, ...]
    hops: tuple[Hop, ...]
    is_mean: bool = False


@functools.cache
def make_mixings(topology: str, size: int) -> tuple[Mixing, ...]:
    """Returns the rounds of a topology, which repeat.

    Raises:
        ValueError: If the topology does not support this number of members.

    Example:
        >>> make_mixings("hypercube", 2)[0].own
        (0.5, 0.5)
        >>> [round.hops[0].pairs[0] for round in make_mixings("exponential", 4)]
        [(3, 0), (2, 0)]
    """
    if size == 1:
        return (Mixing((1.0,), ()),)
    return _TOPOLOGIES[topology](size)


def mixing_matrix(mixing: Mixing) -> np.ndarray:
    """Returns the mixing matrix W of a round, `f64[N, N]`.

    Example:
        >>> mixing_matrix(make_mixings("ring", 2)[0]).tolist()
        [[0.5, 0.5], [0.5, 0.5]]
    """
    matrix = np.diag(mixing.own)
    for hop in mixing.hops:
        for sender, receiver in hop.pairs:
            matrix[receiver, sender] = hop.weights[receiver]
    return matrix


@functools.cache
def spectral_gap(topology: str, size: int) -> float:
    """Returns 1 - |lambda_2| of the mixing matrix: the rate at which copies agree.

    At 1 they have the mean after one cycle, at 0 they never reach it. A topology of R
    rounds has the R-th root of |lambda_2| of their product.

    Example:
        >>> spectral_gap("complete", 4), round(spectral_gap("ring", 4), 3)
        (1.0, 0.667)
    """
    rounds = make_mixings(topology, size)
    product = np.eye(size)
    for mixing in rounds:
        product = mixing_matrix(mixing) @ product
    # The sum is that of one value, or of none where there is one member.
    second = float(np.sort(np.abs(np.linalg.eigvals(product)))[-2:-1].sum())
    if second <= _NEGLIGIBLE:
        return 1.0
    per_round: float = second ** (1 / len(rounds))
    return 1.0 - per_round


def _make_mixing(size: int, own: float, *sources: Source) -> Mixing:
    """Returns the round in which each member gives its sources equal weights."""
    share = (1 - own) / len(sources)
    hops = [
        Hop((share,) * size, tuple((source(i), i) for i in range(size)))
        for source in sources
    ]
    return Mixing((own,) * size, tuple(hops))


def _behind(distance: int, size: int) -> Source:
    return lambda i: (i - distance) % size


def _across(distance: int) -> Source:
    return lambda i: i ^ distance


def _complete(size: int) -> tuple[Mixing, ...]:
    sources = [_behind(distance, size) for distance in range(1, size)]
    return (_make_mixing(size, 1 / size, *sources)._replace(is_mean=True),)


def _ring(size: int) -> tuple[Mixing, ...]:
    if size == 2:
        return _hypercube(2)
    return (_make_mixing(size, 1 / 3, _behind(1, size), _behind(-1, size)),)


def _chain(size: int) -> tuple[Mixing, ...]:
    if size == 2:
        return _hypercube(2)
    share = [1 / (1 + (j > 0) + (j < size - 1)) for j in range(size)]
    rightward = tuple((j, j + 1) for j in range(size - 1))
    leftward = tuple((j + 1, j) for j in range(size - 1))
    hops = (
        Hop((0.0, *share[:-1]), rightward),
        Hop((*share[1:], 0.0), leftward),
    )
    return (Mixing(tuple(share), hops),)


def _exponential(size: int) -> tuple[Mixing, ...]:
    distances = [2**r for r in range((size - 1).bit_length())]
    return tuple(_make_mixing(size, 1 / 2, _behind(d, size)) for d in distances)


def _hypercube(size: int) -> tuple[Mixing, ...]:
    levels = doubling_pairs(size, "topology = hypercube")
    return tuple(_make_mixing(size, 1 / 2, _across(distance)) for distance, _ in levels)


def _pairs(size: int) -> tuple[Mixing, ...]:
    if size % 2:
        raise ValueError(
            f"`topology = pairs` needs an even number of members, not {size}"
        )
    return tuple(_make_mixing(size, 1 / 2, _partner(size, r)) for r in range(size - 1))


def _partner(size: int, r: int) -> Source:
    """The circle method: the last member stays, the others move round by round."""

    def source(i: int) -> int:
        if i == size - 1:
            return r
        other = (2 * r - i) % (size - 1)
        return size - 1 if other == i else other

    return source


_TOPOLOGIES: dict[str, Callable[[int], tuple[Mixing, ...]]] = {
    "complete": _complete,
    "ring": _ring,
    "chain": _chain,
    "exponential": _exponential,
    "hypercube": _hypercube,
    "pairs": _pairs,
}


def apply_mixing(value: jax.Array, mixing: Mixing, wire: Wire) -> jax.Array:
    """Returns w_ii x_i + sum_j w_ij x_j, for arrays of any shape.

    Example:
        >>> from diamond.compiler.exchange.topologies import make_mixings
        >>> from diamond.compiler.exchange.wire import MessageRecorder
        >>> tape = MessageRecorder()
        >>> value = apply_mixing(
        ...     jnp.ones(3), make_mixings("ring", 4)[0], tape.wire("host", 4)
        ... )
        >>> [message.elements for message in tape.messages]
        [3, 3]
    """
    if mixing.is_mean:
        mean: jax.Array = uncompressed_mean([value], wire)[0]
        return mean
    total = value * _local_weight(mixing.own, value.dtype, wire)
    for hop in mixing.hops:
        received = wire.permute(value, hop.pairs)
        total = total + received * _local_weight(hop.weights, value.dtype, wire)
    return total


def mix_compressed(
    vector: jax.Array, codec: Codec, key: jax.Array, mixing: Mixing, wire: Wire
) -> jax.Array:
    """Returns x_i + sum_j w_ij C(x_j) - (1 - w_ii) C(x_i).

    The mean is conserved: what other members add of C(x_j), member j subtracts.
    """
    payload = codec.encode(vector, key)
    own = codec.decode(payload, vector.dtype)
    if mixing.is_mean:
        payloads = jax.tree.map(wire.all_gather, payload)
        return vector + average_payloads(payloads, wire.size, codec, vector.dtype) - own
    total = vector
    for hop in mixing.hops:
        received = jax.tree.map(
            lambda part, pairs=hop.pairs: wire.permute(part, pairs), payload
        )
        weight = _local_weight(hop.weights, vector.dtype, wire)
        total = total + codec.decode(received, vector.dtype) * weight
    weights_of_others = tuple(1 - weight for weight in mixing.own)
    return total - own * _local_weight(weights_of_others, vector.dtype, wire)


def _local_weight(
    weights: tuple[float, ...], dtype: jnp.dtype, wire: Wire
) -> jax.Array | float:
    """Returns this member's weight, as a constant if all members have the same one."""
    if len(set(weights)) == 1:
        return weights[0]
    return jnp.asarray(weights, dtype)[wire.rank()]


def doubling_pairs(size: int, user: str) -> Iterator[tuple[int, Pairs]]:
    """Yields the distance of each level, and the pairs of members that exchange at it.

    Args:
        size: Members along the axis.
        user: The setting that needs them, for the error message.

    Raises:
        ValueError: If the number of members is not a power of two.

    Example:
        >>> [distance for distance, _ in doubling_pairs(8, "tree")]
        [1, 2, 4]
    """
    if size & (size - 1):
        raise ValueError(
            f"`{user}` needs a power of two as the number of members, not {size}"
        )
    distance = 1
    while distance < size:
        yield distance, tuple((i, i ^ distance) for i in range(size))
        distance *= 2
