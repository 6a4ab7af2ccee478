"""`sign(block)`: one bit per value, with one float32 scale per block.

For each block of d values,

    scale = (sum |p|) (1/d), or 0 if that is not a normal float32
    C(p)  = scale where p >= 0, else -scale

so that |C(p) - p|^2 = (1 - |p|_1^2 / (d |p|_2^2)) |p|_2^2. Padding in the last block of
a leaf does not count in its d, and stays 0. The rounding of a scale to float32 may
depend on the last bit of the sum, so the order of the sum is defined: a block of even
size is first folded in halves, up to four times.

Bernstein, Wang, Azizzadenesheli and Anandkumar, "signSGD: Compressed optimisation for
non-convex problems", arXiv 1802.04434, 2018; the scale and the feedback: Karimireddy,
Rebjock, Stich and Jaggi, "Error feedback fixes SignSGD and other gradient compression
schemes", arXiv 1901.09847, 2019, where a block is a layer.
"""

import numpy as np

from diamond.dsl.vocabulary import Sign
from diamond.runtime.reference.compression.blockwise import Sampler
from diamond.runtime.reference.vectors import Array

SMALLEST = np.finfo(np.float32).tiny
FOLDS = 4


def block_size(term: Sign) -> int:
    """Returns how many values share a scale."""
    return term.block


def round_trip(
    term: Sign, p: Array, _: Sampler, is_value: Array | None = None
) -> Array:
    """Returns C(p), in the type of p.

    Args:
        term: The codec.
        p: The values, in whole blocks.
        is_value: Whether each number in p is a value, not padding; by default, all are.

    Example:
        >>> round_trip(Sign(block=8), np.array([1.0, -2.0, 0.0, 5.0] * 2), np.zeros)
        array([ 2., -2.,  2.,  2.,  2., -2.,  2.,  2.])
    """
    blocks = p.reshape(-1, term.block)
    mask = np.ones_like(p, bool) if is_value is None else is_value
    mask = mask.reshape(blocks.shape)
    inverse = 1 / np.maximum(1, np.sum(mask, axis=1, keepdims=True))
    sums = _total(np.where(mask, np.abs(blocks), 0))
    scale = (sums * inverse.astype(p.dtype)).astype(np.float32)
    scale = np.where(scale < SMALLEST, 0, scale).astype(p.dtype)
    return np.ravel(np.where(mask, np.where(blocks >= 0, scale, -scale), 0))


def _total(blocks: Array) -> Array:
    for _ in range(FOLDS):
        half, rest = divmod(blocks.shape[1], 2)
        if not rest:
            blocks = blocks[:, :half] + blocks[:, half:]
    return np.asarray(np.sum(blocks, axis=1, keepdims=True))
