"""Counter-based random numbers for stochastic codecs and simulated delays.

The reference engine must sample exactly the same bits as the compiled program, so both
implement this hash independently. There is no generator state, and any member (model
replica) can compute any part of any stream. With all arithmetic modulo 2**32,

    key     = mix(mix(mix(seed) + counter) + rank)
    bits[k] = mix((k * 0x9E3779B9) ^ key)
    u[k]    = (bits[k] >> 8) * 2**-24, in [0, 1)

Here `mix` is a bijection on 32-bit words, and 0x9E3779B9 is 2**32 divided by the golden
ratio. `derive_seed` gives every consumer of randomness a separate `seed`.

References:
    C. Wellons, "Prospecting for hash functions", 2018.
"""

import zlib
from enum import Enum
from typing import Any

import numpy as np
from numpy.typing import NDArray

Words = NDArray[np.uint32]
WORD_MASK = 2**32 - 1
GOLDEN_RATIO_MULTIPLIER = np.uint32(0x9E3779B9)


class Stream(Enum):
    """Consumers of randomness. The values are hashed and must match the compiler's."""

    ROUNDING = 1  # Stochastic rounding in block codecs.
    TERNARIES = 2  # Stochastic rounding in `ternary`.
    INDICES = 3  # Coordinates selected by `randomk`.
    COORDINATE_DELAYS = 4  # Per-coordinate staleness in `hogwild`.
    REPLICA_DELAYS = 5  # Per-member delays in `asynchronous` and `stale_synchronous`.
    STRAGGLERS = 6  # Stragglers under a parameter server or gradient coding.
    FACTORS = 7  # Initial right factor of `powersgd`.
    BASES = 8  # Initial basis of `gradiveq`.
    SIGNS = 9  # Fixed signs of the rotation in `rotated`.


def hash_axis_name(axis_name: str) -> int:
    """Returns the CRC-32 of an axis name, which unlike `hash` is stable across runs.

    Example:
        >>> hex(hash_axis_name("site"))
        '0x694309e4'
    """
    return zlib.crc32(axis_name.encode())


def derive_seed(
    stream: Stream, axis_name: str, seed: int = 0, outer_rank: int = 0
) -> int:
    """Returns a 32-bit seed by folding the arguments into 0, in order.

    Callers that need one stream per leaf also `fold_in` the leaf index.

    Args:
        stream: Consumer of the random numbers.
        axis_name: Name of the mesh axis of the exchange.
        seed: The run's seed, or the delay distribution's seed for `REPLICA_DELAYS`.
        outer_rank: Row-major index over the axes outside `axis_name`, so that different
            groups get independent noise. Always 0 for `FACTORS` and `BASES`.

    Example:
        >>> derive_seed(Stream.BASES, "site") == derive_seed(Stream.INDICES, "site")
        False
    """
    folded = 0
    for number in (stream.value, hash_axis_name(axis_name), seed, outer_rank):
        folded = fold_in(folded, number)
    return folded


def fold_in(seed: int, number: int) -> int:
    """Returns the new seed `mix(seed + number)`, analogous to `jax.random.fold_in`."""
    return int(_mix((int(seed) + int(number)) & WORD_MASK))


def make_key(seed: int, counter: int, rank: int) -> int:
    """Returns the key of one member's sample. See `sample_bits`."""
    return fold_in(fold_in(fold_in(0, seed), counter), rank)


def sample_bits(seed: int, counter: int, rank: int, size: int) -> Words:
    """Samples uint32 words of shape `[size]`.

    Args:
        seed: Result of `derive_seed`.
        counter: Step or exchange counter, which makes successive samples differ.
        rank: Rank of the sampling member, or 0 for a sample that all members share.
        size: Number of words. A shorter sample is a prefix of a longer one.

    Example:
        >>> sample_bits(seed=1, counter=0, rank=2, size=2).dtype
        dtype('uint32')
    """
    return _hash_positions(make_key(seed, counter, rank), np.arange(size))


def sample_uniform(
    seed: int, counter: int, rank: int, size: int
) -> NDArray[np.float32]:
    """Samples `size` float32 values in [0, 1). See `sample_bits`.

    Example:
        >>> u = sample_uniform(seed=1, counter=0, rank=2, size=1000)
        >>> bool(u.min() >= 0), bool(u.max() < 1), bool(0.45 < u.mean() < 0.55)
        (True, True, True)
    """
    return sample_uniform_at(make_key(seed, counter, rank), np.arange(size))


def sample_uniform_at(
    keys: int | Words, positions: NDArray[Any]
) -> NDArray[np.float32]:
    """Returns u[k] for each position k, under one key or under a key for each."""
    words = _hash_positions(keys, positions)
    # float32 holds 24 bits exactly, so no value can round up to 1.
    return (words >> np.uint32(8)).astype(np.float32) * np.float32(2.0**-24)


def _hash_positions(keys: int | Words, positions: NDArray[Any]) -> Words:
    words: Words = _mix((positions.astype(np.uint32) * GOLDEN_RATIO_MULTIPLIER) ^ keys)
    return words


def _mix(word: Any) -> Any:
    """Hashes a uint32 array, or a Python int (much faster than a NumPy scalar)."""
    word = (word ^ (word >> 16)) * 0x7FEB352D & WORD_MASK
    word = (word ^ (word >> 15)) * 0x846CA68B & WORD_MASK
    return word ^ (word >> 16)
