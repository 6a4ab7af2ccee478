"""NumPy reference for `tile_topk`: the largest values of each tile, in a few bits.

Each of N members (model replicas) cuts an array v_i into tiles, and sends k values of
each. T is the identity or a tile's DCT, and Q quantizes all that one array sends:

    p_i  = decay e_i + v_i
    s_i  = Q(T p_i at its k largest magnitudes of each tile), and 0 elsewhere
    e_i <- p_i - T' s_i
    mean = T' (sum_i s_i / n)

n is N, or the total weight of the members that sent the position.

References:
    Sarfi, Thérien, Lidin and Belilovsky, "Communication efficient LLM pre-training with
    SparseLoCo", arXiv 2508.15706, 2025; Peng, Quesnelle and Kingma, "DeMo: Decoupled
    momentum optimization", arXiv 2411.19870, 2024.
"""

import math
from itertools import permutations

import ml_dtypes
import numpy as np

from diamond.compiler.step.task import ArrayRole
from diamond.dsl.vocabulary import TileTopK
from diamond.runtime.core.reference.compression.leafwise import LeafContext
from diamond.runtime.core.reference.compression.topk import LeafResidual
from diamond.runtime.core.reference.vectors import Array

_BIAS_DIMS = {"qkv", "kv", "gate", "heads", "kv_heads", "head_dim", "mlp"}


def average_leaf(
    config: TileTopK,
    values: list[Array],
    states: list[LeafResidual],
    context: LeafContext,
) -> tuple[Array, list[LeafResidual]]:
    """Averages the members' messages of one leaf.

    Args:
        config: Codec settings.
        values: v_i for each member, already multiplied by the member's weight.
        states: Each member's residual.
        context: Provides the names of the leaf's dims and the members' weights.

    Returns:
        The mean, as a dense array shaped like the leaf, and the new residuals.
    """
    exchange, like = context.exchange, values[0]
    if like.size == 0:
        return like, states
    places = list_tiles(like.shape, context.dims, config.tile, context.role)
    _, height, width = places.shape
    left, right = (_make_basis(n).astype(like.dtype) for n in (height, width))
    k = max(config.at_least, round(config.density * height * width))

    def to_tiles(array: Array) -> Array:
        tiles = array.ravel()[places]
        return tiles if config.transform == "none" else left @ tiles @ right.T

    def from_tiles(tiles: Array) -> Array:
        flat = np.empty(like.size, like.dtype)
        flat[places] = tiles if config.transform == "none" else left.T @ tiles @ right
        return flat.reshape(like.shape)

    total, senders, new_states = np.zeros(places.shape), np.zeros(places.shape), []
    weights = exchange.weights or (1.0,) * len(values)
    for value, (residual,), weight in zip(values, states, weights, strict=True):
        p = value if residual is None else config.decay * residual + value
        tiles = to_tiles(p)
        is_sent = _select(tiles, k)
        sent = np.zeros_like(tiles)
        sent[is_sent] = quantize(tiles[is_sent].reshape(len(tiles), -1), config.bits)
        total += sent
        senders += weight * is_sent
        rest = np.asarray(p - from_tiles(sent))
        new_states.append(LeafResidual(rest if config.feedback else None))
    divisor = np.where(senders, senders, 1) if config.mean == "senders" else len(values)
    return from_tiles(total / divisor), new_states


def list_tiles(
    shape: tuple[int, ...],
    dims: tuple[str, ...],
    limit: int,
    role: ArrayRole | None = None,
) -> Array:
    """Returns the flat position of each value, `[num_tiles, height, width]`.

    Example:
        >>> list_tiles((2, 4), (), limit=3).tolist()
        [[[0, 1], [4, 5]], [[2, 3], [6, 7]]]
    """
    num_stacked = 0
    while dims[num_stacked : num_stacked + 1] in (("layers",), ("expert",)):
        num_stacked += 1
    names, sides = dims[num_stacked:], shape[num_stacked:]
    if names and set(names) <= _BIAS_DIMS:
        split = 0
    elif len(names) > 1 and names[0] in ("embed", "outputs"):
        split = 1
    else:
        split = max(len(sides) - 1, 0)
    inputs, outputs = math.prod(sides[:split]), math.prod(sides[split:])
    # A role counts if its matrices lie one after another, transposed or not.
    for first, last in permutations((role.inputs, role.outputs)) if role else ():
        if last and (*first, *last) == (*range(len(shape)),)[-len(first + last) :]:
            inputs, outputs = (
                math.prod(shape[x] for x in side) for side in (first, last)
            )
    height, width = (
        max(d for d in range(1, min(n, limit) + 1) if n % d == 0)
        for n in (inputs, outputs)
    )
    return np.array(
        [
            matrix[top : top + height, left : left + width]
            for matrix in np.arange(math.prod(shape)).reshape(-1, inputs, outputs)
            for top in range(0, inputs, height)
            for left in range(0, outputs, width)
        ]
    )


def quantize(values: Array, bits: int) -> Array:
    """Returns Q of `[num_tiles, k]`, flat: floats, signs, or the means of 2^bits bins.

    Example:
        >>> quantize(np.array([[1.0, -3.0], [8.0, 6.0]]), bits=1).tolist()
        [2.0, -2.0, 7.0, 7.0]
    """
    if bits == 1:
        scales = np.abs(values).mean(axis=1, keepdims=True, dtype=np.float64)
        return np.asarray(np.where(values > 0, scales, -scales), np.float32).ravel()
    values = values.ravel()
    if bits >= 16:
        dtype = ml_dtypes.bfloat16 if bits == 16 else np.float32
        largest = float(ml_dtypes.finfo(dtype).max)
        clipped = np.where(np.isinf(values), values, values.clip(-largest, largest))
        # XLA rounds fp64 to bf16 by way of fp32, which decides a value next to a tie.
        rounded = clipped.astype(np.float32).astype(dtype)
        return np.asarray(rounded.astype(values.dtype))
    if not np.isfinite(values).all():
        return np.full_like(values, np.nan)
    values, num_bins = values.astype(np.float64), 2**bits
    centered = values - values.mean()
    if not centered.any() or len(values) == 1:
        bins = centered > 0
    else:
        step = 6 * values.std(ddof=1) / num_bins
        bins = np.clip(np.round(centered / step + num_bins / 2), 0, num_bins - 1)
    decoded = np.empty(len(values), np.float32)
    for code in np.unique(bins):
        decoded[bins == code] = values[bins == code].mean()
    return decoded


def _select(tiles: Array, k: int) -> Array:
    """Returns a mask of each tile's k largest magnitudes, among which NaN is first."""
    flat = tiles.reshape(len(tiles), -1)
    # The sort is stable, so it breaks ties in favor of the lower index.
    order = np.lexsort((-np.abs(flat), ~np.isnan(flat)), axis=1)
    mask = np.zeros(flat.shape, bool)
    np.put_along_axis(mask, order[:, :k], True, axis=1)
    return mask.reshape(tiles.shape)


def _make_basis(size: int) -> Array:
    """Returns the matrix of the orthonormal DCT-II, with a frequency in each row."""
    frequency, position = np.indices((size, size))
    basis = np.cos(np.pi * frequency * (2 * position + 1) / (2 * size))
    return np.asarray(basis / np.linalg.norm(basis, axis=1, keepdims=True))
