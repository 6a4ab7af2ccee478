"""Stateless random numbers: a hash of a seed, a count and a member.

With all arithmetic modulo 2**32,

    key     = mix(mix(mix(seed) + count) + member)
    bits[k] = mix((k * 0x9E3779B9) ^ key)
    u[k]    = (bits[k] >> 8) * 2**-24, in [0, 1)

where mix is a bijection of 32-bit words (C. Wellons, "Prospecting for hash
functions", 2018) and 0x9E3779B9 is 2**32 over the golden ratio. There is no state: any
member can compute any part of any stream.

Each use of random numbers has its own seed. It starts with s = 0, and for each of these
numbers in order,

    s <- mix(s + number)

    the use, see `Stream`
    the checksum of the axis's name
    the seed of the run, or that of the distribution of delays
    the group's index along the outer axes, row-major; 0 for FACTORS and BASES
    the index of the leaf, if each leaf has its own random numbers
"""

import zlib
from enum import Enum
from typing import Any

import numpy as np
from numpy.typing import NDArray

Words = NDArray[np.uint32]
WORD = 2**32 - 1
GOLDEN = np.uint32(0x9E3779B9)


class Stream(Enum):
    """A use of random numbers."""

    ROUNDING = 1  # of vector codecs
    TERNARIES = 2
    INDICES = 3  # of randomk
    AGES = 4  # of hogwild's coordinates
    DELAYS = 5
    LATENESS = 6  # of a server's members
    FACTORS = 7  # initial values of powersgd
    BASES = 8  # initial values of gradiveq


def checksum(axis: str) -> int:
    """Returns a checksum of an axis's name.

    Example:
        >>> hex(checksum("site"))
        '0x694309e4'
    """
    return zlib.crc32(axis.encode())


def derive_seed(use: Stream, axis: str, seed: int = 0, outer_rank: int = 0) -> int:
    """Returns the seed of a use over an axis; see the module's docstring.

    Example:
        >>> derive_seed(Stream.AGES, "site") == derive_seed(Stream.DELAYS, "site")
        False
    """
    folded = 0
    for number in (use.value, checksum(axis), seed, outer_rank):
        folded = fold_in(folded, number)
    return folded


def fold_in(seed: int, number: int) -> int:
    """Returns the seed of a part, such as a leaf."""
    return int(_mix((int(seed) + int(number)) & WORD))


def bits(seed: int, count: int, member: int, n: int) -> Words:
    """Returns n random 32-bit words for a seed, a count and a member.

    Example:
        >>> bits(seed=1, count=0, member=2, n=2).dtype
        dtype('uint32')
    """
    key = fold_in(fold_in(fold_in(0, seed), count), member)
    words: Words = _mix((np.arange(n, dtype=np.uint32) * GOLDEN) ^ key)
    return words


def uniform(seed: int, count: int, member: int, n: int) -> NDArray[np.float32]:
    """Returns n numbers in [0, 1), of 24 random bits each.

    Example:
        >>> u = uniform(seed=1, count=0, member=2, n=1000)
        >>> bool(u.min() >= 0), bool(u.max() < 1), bool(0.45 < u.mean() < 0.55)
        (True, True, True)
    """
    words = bits(seed, count, member, n)
    return (words >> np.uint32(8)).astype(np.float32) * np.float32(2.0**-24)


def _mix(h: Any) -> Any:
    """Hashes an array of words, or one word as an int, which is much faster."""
    h = (h ^ (h >> 16)) * 0x7FEB352D & WORD
    h = (h ^ (h >> 15)) * 0x846CA68B & WORD
    return h ^ (h >> 16)
