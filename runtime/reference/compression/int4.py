"""`int4(block)`: 4-bit integers, with one float32 scale per block.

For each block,

    scale = max |p| (1/7), or 1 if that is not a normal float32
    q     = p (1/scale) rounded half to even, clipped to [-7, 7]
    C(p)  = q scale

so that |C(p) - p| <= scale / 2 up to the rounding of the scale.

Gradients in blocks of 4 bits: Wang et al., "ZeRO++: Extremely efficient collective
communication for giant model training", arXiv 2306.10209, 2023.
"""

import numpy as np

from diamond.dsl.vocabulary import Int4
from diamond.runtime.reference.compression.blockwise import Sampler
from diamond.runtime.reference.vectors import Array

SMALLEST = np.finfo(np.float32).tiny


def block_size(term: Int4) -> int:
    """Returns how many values share a scale."""
    return term.block


def round_trip(term: Int4, p: Array, _: Sampler) -> Array:
    """Returns C(p), in the type of p."""
    q, scale = quantise(p, term.block)
    return np.ravel(q.astype(p.dtype) * scale.astype(p.dtype)[:, None])


def quantise(p: Array, block: int) -> tuple[Array, Array]:
    """Encodes blocks as integers [blocks, block] and their scales [blocks].

    Example:
        >>> q, scale = quantise(np.array([7.0, -3.6, 0.0, 0.0]), block=2)
        >>> q.tolist(), scale.tolist()
        ([[7, -4], [0, 0]], [1.0, 1.0])
    """
    blocks = p.reshape(-1, block)
    scale = (np.abs(blocks).max(axis=1) * (1 / 7)).astype(np.float32)
    scale[scale < SMALLEST] = 1
    levels = np.rint(blocks * (1 / scale.astype(p.dtype))[:, None])
    return np.clip(levels, -7, 7).astype(np.int8), scale
