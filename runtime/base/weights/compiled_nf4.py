"""Quantizes to NF4 with compiled loops on the CPU, to the same bits as NumPy.

NumPy passes over the values about forty times, and these loops twice. They only take
maxima of integers, multiply and compare, which every processor does alike. The division
stays in NumPy, since a compiler may rewrite it.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.kernels.quantized_matmul.packing import FORMATS, Packing, quantize

_NF4 = FORMATS["nf4"]
# XLA takes subnormal numbers for zero. That changes no code while a group's scale is
# within this factor of 1.
_SCALE_RANGE = 2.0**64


def pack_nf4(rows: NDArray[Any], packing: Packing, cpu: jax.Device) -> Any:
    """Returns what `join_blocks` makes of `quantize`, and calls those in odd cases."""
    block = packing.block
    if rows.size % _NF4.group or block == 1:
        return packing.join_blocks(*quantize("nf4", rows, block))
    if rows.dtype != jnp.bfloat16:
        rows = rows.astype(np.float32, copy=False)
    groups = jax.device_put(rows.reshape(-1, _NF4.group), cpu)
    scales = np.asarray(_find_largest(groups)).view(np.float32)
    if not 1 / _SCALE_RANGE <= scales.min() <= scales.max() <= _SCALE_RANGE:
        return packing.join_blocks(*quantize("nf4", rows, block))
    scales = scales.repeat(_NF4.group // block)[:, None]
    codes = np.asarray(_find_codes(groups, 1 / scales))
    return np.hstack([codes, scales.view(np.uint8)]).reshape(len(rows), -1)


@jax.jit
def _find_largest(groups: jax.Array) -> jax.Array:
    """Returns the bits of each group's largest magnitude."""
    magnitudes = groups.astype(np.float32).view(np.int32) & 0x7FFFFFFF
    # XLA would divide a reduction of more than 32 values into slower passes.
    return jnp.maximum(*jnp.split(magnitudes, 2, axis=1)).max(axis=1)


@jax.jit
def _find_codes(groups: jax.Array, inverse_scales: jax.Array) -> Any:
    """Returns the codes of each block, two in a byte."""
    midpoints = (_NF4.levels[1:] + _NF4.levels[:-1]) / 2

    def find_nearest(values: jax.Array) -> Any:
        scaled = values.astype(np.float32) * inverse_scales
        codes = jnp.zeros(values.shape, np.int32)
        # This binary search selects its next bounds, since a CPU gathers slowly.
        bounds = list(midpoints)
        for bit in (8, 4, 2, 1):
            is_above = scaled > bounds[bit - 1]
            codes += jnp.where(is_above, bit, 0)
            pairs = zip(bounds[bit:], bounds[: bit - 1], strict=True)
            bounds = [jnp.where(is_above, upper, lower) for upper, lower in pairs]
        return codes

    first, last = jnp.split(groups.reshape(len(inverse_scales), -1), 2, axis=1)
    return (16 * find_nearest(first) + find_nearest(last)).astype(np.uint8)
