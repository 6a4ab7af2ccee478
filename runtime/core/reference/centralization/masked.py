"""NumPy reference for `int8` under `allreduce(masked = true)`.

Under secure aggregation, each of N members adds random masks to what it sends. The
masks cancel in the sum, so other codecs give the same mean as without masks, up to
rounding, and need no reference of their own. `int8` differs, since its integers can be
added only if all members use the same scale for a block of values. To agree on that
scale, each member finds the largest magnitude in its block, and the members add these
up in another masked sum, as fixed-point numbers with 80 fractional bits. The scale is
that total divided by an integer L, so the members' scaled values add up to at most L in
magnitude. Rounding to an integer may add another 1/2 for each member, so L lies N/2
below the largest integer of 8 or 16 bits, and the sum cannot overflow. For one block,
let p_i be the values of member i plus its residual e_i of error feedback, and C(p) what
is left of p after encoding and decoding:

    L     = 127 - ceil(N/2), or 32767 - ceil(N/2) for more than 16 members
    scale = sum_i (floor(2^80 max |p_i|) + 1) / (2^80 L)
    C(p)  = scale times p / scale, rounded half to even
    mean  = sum_i C(p_i) / N,    e_i <- p_i - C(p_i)
"""

import math

import numpy as np

from diamond.dsl.vocabulary import Int8
from diamond.runtime.core.reference import vectors
from diamond.runtime.core.reference.compression.blockwise import Residual
from diamond.runtime.core.reference.compression.leaf_selection import (
    find_compressed_leaves,
)
from diamond.runtime.core.reference.vectors import Array, Leaves


def average_on_common_scale(
    config: Int8, values: list[Leaves], states: list[Residual], paths: tuple[str, ...]
) -> tuple[Leaves, list[Residual]]:
    """Returns the mean of `values[member][leaf]`, and each member's new residual."""
    means, start = vectors.average_leaves(values), 0
    residuals = [None if x.worker is None else x.worker.copy() for x in states]
    for index in find_compressed_leaves(config, values[0], paths):
        shape, size = means[index].shape, means[index].size
        inputs = np.stack([leaves[index].ravel() for leaves in values])
        inputs = np.pad(inputs, [(0, 0), (0, -size % config.block)])
        span = slice(start, start := start + inputs.shape[1])
        if config.feedback:
            inputs += [x[span] for x in residuals if x is not None]
        levels, scale = _quantize(inputs.reshape(len(values), -1, config.block))
        mean = levels.sum(axis=0) * (scale * (1 / len(values)))
        means[index] = mean.ravel()[:size].reshape(shape)
        for residual, own, decoded in zip(
            residuals, inputs, levels * scale, strict=True
        ):
            if residual is not None:
                residual[span] = own - decoded.ravel()
    return means, [Residual(residual, None) for residual in residuals]


def _quantize(blocks: Array) -> tuple[Array, Array]:
    """Returns the integers that encode `blocks`, and the scale of each block.

    `blocks` has the shape `[member, block, value]`.
    """
    num_members = len(blocks)
    max_level = (127 if num_members <= 16 else 32767) - math.ceil(num_members / 2)
    largest = np.abs(blocks).max(axis=2, keepdims=True).astype(np.float64)
    largest = np.where(largest < 2.0**47, largest, np.nan)
    total = (np.floor(largest * 2.0**80) + 1).sum(axis=0) / 2.0**80
    scale = total.astype(blocks.dtype) * (1 / max_level)
    return np.rint(blocks * (1 / scale)), scale
