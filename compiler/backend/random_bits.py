"""Counter-based random numbers that are identical on every backend and JAX version.

Exchanges between replicas use these instead of `jax.random` for stochastic rounding,
simulated delays and random sparsity. There is no generator state, so a resumed run
reproduces the samples of an uninterrupted one. Each sample is a cheap hash of a key and
the sample's position:

    seed = make_seed(stream, ...)          # one per purpose
    key = make_key(seed, count, member)    # one per step and rank along a mesh axis
    noise = uniform(key, shape)

References: C. Wellons, Prospecting for Hash Functions, 2018 ("lowbias32").
"""

import math
from enum import IntEnum

import jax
import jax.numpy as jnp
import numpy as np

# 2^32 divided by the golden ratio. Multiplying by it scatters consecutive positions.
_GOLDEN_RATIO = 0x9E3779B9
_MODULUS = 2**32


class Stream(IntEnum):
    """Identifies the purpose of random numbers, so that no two purposes share any.

    The values are hashed into seeds, so renumbering them changes training results.
    """

    ROUNDING = 1  # stochastic rounding, e.g. QSGD
    TERNARIES = 2  # TernGrad codes
    INDICES = 3  # random-k indices
    COORDINATE_DELAYS = 4  # per-coordinate staleness in Hogwild
    REPLICA_DELAYS = 5  # per-replica staleness
    STRAGGLERS = 6  # simulated stragglers
    FACTORS = 7  # initial PowerSGD factors
    BASES = 8  # initial GradiVeQ bases
    SIGNS = 9  # the fixed signs of `rotated`


def make_seed(*words: int) -> int:
    """Hashes a sequence of integers, each taken modulo 2^32, into a seed on the host.

    Example:
        >>> make_seed(Stream.BASES, 5) == make_seed(Stream.BASES, 5 + 2**32)
        True
        >>> make_seed(Stream.BASES, 5) == make_seed(Stream.INDICES, 5)
        False
    """
    # NumPy arrays wrap around silently, whereas scalars warn about overflow.
    seed = np.zeros(1, np.uint32)
    for word in words:
        seed = _hash_words(seed + np.uint32(word % _MODULUS))
    return int(seed[0])


def fold_in(seed: int | jax.Array, word: int | jax.Array) -> jax.Array:
    """Derives a `uint32[]` seed from a seed and an integer; either may be traced.

    Example:
        >>> int(fold_in(make_seed(7), 2)) == make_seed(7, 2)
        True
    """
    return _hash_words(_to_uint32(seed) + _to_uint32(word))


def make_key(
    seed: int | jax.Array, count: int | jax.Array, member: int | jax.Array
) -> jax.Array:
    """Returns the `uint32[]` key for one member's `count`-th use of a seed.

    Example:
        >>> make_key(1, 0, 0) == make_key(1, 0, 1)
        Array(False, dtype=bool)
    """
    return fold_in(fold_in(fold_in(0, seed), count), member)


def bits(key: jax.Array, shape: int | tuple[int, ...]) -> jax.Array:
    """Samples uniformly distributed `uint32` values of the given shape."""
    size = shape if isinstance(shape, int) else math.prod(shape)
    return _hash_positions(key, jnp.arange(size, dtype=jnp.uint32)).reshape(shape)


def uniform(key: jax.Array, shape: int | tuple[int, ...]) -> jax.Array:
    """Samples `float32` values uniformly from [0, 1), with 24 random bits each.

    Example:
        >>> bool(abs(uniform(make_key(1, 0, 0), 1000).mean() - 0.5) < 0.05)
        True
    """
    return _to_unit_interval(bits(key, shape))


def uniform_at(key: jax.Array, positions: jax.Array) -> jax.Array:
    """Computes `uniform(key, n)[positions]` without materializing all n samples.

    This lets a device sample only its shard of a global array.

    Args:
        key: A key from `make_key`.
        positions: Flat `uint32` indices, of any shape.

    Example:
        >>> key = make_key(1, 0, 0)
        >>> bool(uniform_at(key, jnp.uint32(7)) == uniform(key, 9)[7])
        True
    """
    return _to_unit_interval(_hash_positions(key, positions))


def _to_unit_interval(words: jax.Array) -> jax.Array:
    # float32 holds 24 bits exactly; with more, a value could round up to 1.
    samples: jax.Array = (words >> 8).astype(jnp.float32) * jnp.float32(2.0**-24)
    return samples


def _hash_positions(key: jax.Array, positions: jax.Array) -> jax.Array:
    words: jax.Array = _hash_words((positions * jnp.uint32(_GOLDEN_RATIO)) ^ key)
    return words


def _to_uint32(number: int | jax.Array) -> jax.Array:
    """Converts an integer to `uint32`, wrapping modulo 2^32."""
    if isinstance(number, int):
        return jnp.asarray(number % _MODULUS, jnp.uint32)
    return jnp.asarray(number).astype(jnp.uint32)


def _hash_words[Words: (jax.Array, np.ndarray)](words: Words) -> Words:
    """Applies the lowbias32 hash elementwise to a JAX or NumPy `uint32` array."""
    words = (words ^ (words >> 16)) * np.uint32(0x7FEB352D)
    words = (words ^ (words >> 15)) * np.uint32(0x846CA68B)
    words ^= words >> 16
    return words
