"""Matrix products of operands in eight bits, for `train { products = int8 }` or `fp8`.

For y = x W, each row of x and each column of W is divided by a scale, so that its
largest value becomes the largest of the format, and is then rounded to the nearest:

    y[t, n] = s[t] r[n] sum over k of round(x[t, k] / s[t]) round(W[k, n] / r[n])

No scale varies along the sum, so the sum is one ordinary product in eight bits. A row
of x is a token, so neither the other examples nor the division of a batch can change
its result. Under `int8`, devices that each hold a part of the sum agree on the scales.

A trained model has a few activations that are hundreds of times as large as the rest,
and would leave those almost no levels of `int8`. So x and W may first be *rotated*
along the sum, in blocks of up to 64 values. That keeps the product, and spreads each
outlier over its block.

Under `fp8`, a scale is a power of two, which changes no digit of a floating-point
number. A value is then rounded alike under any scale, unless it is below 2^-14 of the
largest that shares its scale. So devices need not agree, and a sum may run over tokens.

References: T. Dettmers, M. Lewis, Y. Belkada and L. Zettlemoyer, "LLM.int8(): 8-bit
matrix multiplication for transformers at scale", arXiv 2208.07339, 2022, which calls
these scales vector-wise; S. Ashkboos et al., "QuaRot: outlier-free 4-bit inference in
rotated LLMs", arXiv 2404.00456, 2024, for the rotation; P. Micikevicius et al., "FP8
formats for deep learning", arXiv 2209.05433, 2022, for the format E4M3.
"""

import math
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from diamond.compiler.backend.compat.meshes import (
    is_traced_for_cpu,
    is_traced_for_one_device,
)
from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.compiler.plan.scopes import FINDING_SCALES, name_rows_scope


class _Format(NamedTuple):
    """A type of eight bits, and the magnitude to which a largest value is scaled."""

    dtype: Any
    largest: int

    @property
    def is_float(self) -> bool:
        """Whether the type has an exponent, so that the scales hardly matter."""
        return bool(jnp.issubdtype(self.dtype, jnp.floating))


FORMATS = {"int8": _Format(jnp.int8, 127), "fp8": _Format(jnp.float8_e4m3fn, 448)}
MAX_ROTATED_VALUES = 64
# A row of zeros needs some scale, whose inverse must be finite in fp32.
_MIN_MAGNITUDE = 1e-30
# Rotated weights are nearly normal, and are clipped at this many standard deviations.
_MAX_DEVIATIONS = 4


class ScaleGroup(Protocol):
    """Devices that can agree on a scale."""

    def max_over_group(self, x: jax.Array, /) -> jax.Array:
        """Returns the elementwise maximum over the devices."""


class Rounding(NamedTuple):
    """How the operands of a product are rounded.

    Attributes:
        format: A key of `FORMATS`.
        group: The devices that each hold a part of the summed dims, if any do.
        block: Limits the rotation, and 1 turns it off. A rotated block has the greatest
            common divisor of this, the last summed dim and `MAX_ROTATED_VALUES`.
    """

    format: str
    group: ScaleGroup | None = None
    block: int = 1


class _Operand(NamedTuple):
    """An array, with its summed dims and its batch dims as in `lax.dot_general`."""

    values: jax.Array
    summed: tuple[int, ...]
    batched: tuple[int, ...]
    is_kernel: bool


def dot_in_eight_bits(
    rounding: Rounding,
    left: jax.Array,
    right: jax.Array,
    dimension_numbers: Any,
    is_kernel_first: bool = False,
    *,
    has_one_scale: bool = False,
) -> jax.Array:
    """Approximates `lax.dot_general`, with a result of at least fp32.

    Args:
        rounding: The format, and what else decides the rounding.
        left: The first operand.
        right: The second one.
        dimension_numbers: As for `lax.dot_general`.
        is_kernel_first: Which operand holds the weights. Only a rotation asks.
        has_one_scale: Whether each operand has a single scale, and a GPU may use its
            fast sums. Only `fp8` has the range for that.

    Example:
        >>> x, w = jnp.array([[127.0, 0.4, 2.6]]), jnp.ones((3, 1))
        >>> numbers = ([1], [0]), ([], [])
        >>> round(dot_in_eight_bits(Rounding("int8"), x, w, numbers).item(), 3)
        130.0
    """
    summed, batched = (map(tuple, dims) for dims in dimension_numbers)
    # Scaled values, their sums and rotated outliers would all overflow fp16.
    float_type = jnp.promote_types(left.dtype, jnp.bfloat16)
    arrays = left.astype(float_type), right.astype(float_type)
    are_kernels = is_kernel_first, not is_kernel_first
    first, second = map(_Operand, arrays, summed, batched, are_kernels)
    x, x_scales = _quantize(rounding, first, has_one_scale)
    y, y_scales = _quantize(rounding, second, has_one_scale)
    last_dims = range(x_scales.ndim, x.ndim), range(y_scales.ndim, y.ndim)
    first_dims = range(len(first.batched))
    is_float = FORMATS[rounding.format].is_float
    sums = lax.dot_general(
        x,
        y,
        (last_dims, (first_dims, first_dims)),
        # The fast sums of a GPU have fewer bits than fp32.
        precision=lax.Precision.DEFAULT if has_one_scale else lax.Precision.HIGHEST,
        preferred_element_type=float_type if is_float else jnp.int32,
    )
    y_scales = jnp.expand_dims(y_scales, range(len(first_dims), x_scales.ndim))
    x_scales = jnp.expand_dims(x_scales, range(x_scales.ndim, sums.ndim))
    return sums * x_scales * y_scales


def _quantize(
    rounding: Rounding, operand: _Operand, has_one_scale: bool
) -> tuple[jax.Array, jax.Array]:
    """Returns an operand as `[*batched, *others, *summed]`, and its scales.

    A GPU multiplies eight bits only if both operands have their summed dims last.
    """
    form, (x, summed, batched, is_kernel) = FORMATS[rounding.format], operand
    others = [dim for dim in range(x.ndim) if dim not in (*summed, *batched)]
    order = *batched, *others, *summed
    block = math.gcd(rounding.block, x.shape[summed[-1]], MAX_ROTATED_VALUES)
    if block > 1 and not is_kernel:
        x = _rotate(x, summed[-1], block).astype(x.dtype)
    # A kernel is scaled before it is rotated, so that a GPU can round it as it leaves
    # the rotation. To find its largest value afterwards would take two more passes.
    rotates_last = block > 1 and is_kernel
    with jax.named_scope(FINDING_SCALES):
        magnitudes = _bound_rotated(x, summed[-1], block) if rotates_last else abs(x)
        dims = (*summed, *others) if has_one_scale else summed
        largest = magnitudes.max(dims, keepdims=True, initial=0)
    scales = _choose_scales(rounding, largest)
    scaled = (x * (1 / scales)).transpose(order)
    scales = scales.transpose(order).squeeze(tuple(range(-len(summed), 0)))
    if rotates_last:
        scaled = _rotate(scaled.astype(x.dtype), x.ndim - 1, block)
        scaled = jnp.clip(scaled, -form.largest, form.largest)
        scales /= block  # The two rotations each stretch by the root of this.
    # A cast to an integer would round toward zero.
    rounded = (scaled if form.is_float else jnp.rint(scaled)).astype(form.dtype)
    # The barrier keeps XLA from merging the rounding into a product of the former type.
    # XLA may choose any order in memory for a matrix, so it gets a vector if it can.
    held = rounded.ravel() if is_traced_for_one_device() else rounded
    return lax.optimization_barrier(held).reshape(rounded.shape), scales


def _choose_scales(rounding: Rounding, magnitudes: jax.Array) -> jax.Array:
    form, magnitudes = FORMATS[rounding.format], widen_to_fp32(magnitudes)
    if rounding.group is not None:
        magnitudes = rounding.group.max_over_group(magnitudes)
    scales = jnp.maximum(magnitudes, _MIN_MAGNITUDE) / form.largest
    if not form.is_float:
        return scales
    # The nearest power of two to one and a half times a number is not below it.
    return lax.reduce_precision(1.5 * scales, exponent_bits=8, mantissa_bits=0)


def _split_blocks(x: jax.Array, dim: int, block: int) -> jax.Array:
    return x.reshape(*x.shape[:dim], x.shape[dim] // block, block, *x.shape[dim + 1 :])


def _bound_rotated(x: jax.Array, dim: int, block: int) -> jax.Array:
    """Returns for each block a magnitude that `_rotate` will rarely exceed."""
    norms = jnp.linalg.norm(widen_to_fp32(_split_blocks(x, dim, block)), axis=dim + 1)
    # That norm is the deviation of a rotated value, which is at most sqrt(block) norms.
    bounds: jax.Array = min(_MAX_DEVIATIONS, math.sqrt(block)) * norms
    return bounds


def _rotate(x: jax.Array, dim: int, block: int) -> jax.Array:
    """Multiplies each block along a dim by a Hadamard matrix, in at least fp32."""
    if is_traced_for_cpu():  # It cannot sum narrow matrices of bf16 in fp32.
        x = widen_to_fp32(x)
    places = np.arange(block)
    # The shift gives the rows the signs of Rudin and Shapiro's sequence. Without them,
    # a block of equal weights would become a single outlier.
    flips = np.bitwise_count(places[:, None] & (places ^ places[:, None] >> 1))
    matrix = np.where(flips % 2, -1, 1).astype(x.dtype)
    blocks = _split_blocks(jnp.moveaxis(x, dim, -1), x.ndim - 1, block)
    wide = jnp.promote_types(x.dtype, jnp.float32)
    # As with padding, none of these FLOPs count as those that the model needs.
    with jax.named_scope(name_rows_scope(0, 1)):
        rotated = jnp.matmul(blocks, matrix, preferred_element_type=wide)
    return jnp.moveaxis(lax.collapse(rotated, x.ndim - 1), -1, dim)
