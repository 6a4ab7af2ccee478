"""What codecs make of a vector, and the numbers that they draw, in plain Python.

`through` takes the uniform numbers of an encoding, or of signs which of the vector are
values and no padding.
"""

import zlib

import numpy as np

from diamond.compiler.backend.random_bits import Stream
from diamond.dsl.vocabulary import NoCompression, Sign
from diamond.runtime.core.reference.compression.blockwise import BlockContext
from diamond.runtime.core.reference.compression.registry import BLOCK_CODECS
from tests.compiler.exchange.members import AXIS


def mixed(h):
    """The finalizer of 32 bits, on whole numbers."""
    h ^= h >> 16
    h = h * 0x7FEB352D & 0xFFFFFFFF
    h ^= h >> 15
    h = h * 0x846CA68B & 0xFFFFFFFF
    return h ^ h >> 16


def seed_of(use, *leaf, axis=AXIS, seed=0, outside=0):
    """Returns the seed of a use, and of a leaf, in whole numbers."""
    found = 0
    for number in (use, zlib.crc32(axis.encode()), seed, outside, *leaf):
        found = mixed((found + number) & 0xFFFFFFFF)
    return found


SEED = seed_of(Stream.ROUNDING)


def uniform(seed, count, member, n):
    """Returns n numbers in [0, 1)."""
    key = mixed((mixed((mixed(seed) + count) & 0xFFFFFFFF) + member) & 0xFFFFFFFF)
    drawn = [mixed((k * 0x9E3779B9 & 0xFFFFFFFF) ^ key) for k in range(n)]
    return np.array([bits >> 8 for bits in drawn], np.float32) * np.float32(2.0**-24)


def through(term, vector, draw=None):
    """Returns C(v) as the reference engine has it."""
    if isinstance(term, NoCompression):
        return vector
    codec = BLOCK_CODECS[type(term)]
    if isinstance(term, Sign):
        return codec.round_trip(term, vector, BlockContext(is_value=draw))
    return codec.round_trip(term, vector, BlockContext(lambda n: draw))
