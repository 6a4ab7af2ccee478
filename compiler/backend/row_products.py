"""Rewrites the product that gives a weight's gradient, for XLA's faster CPU library.

That gradient is `x.T @ dy`, which sums over the rows of both operands. JAX 0.10 gives
such a product to Eigen, and a plain one to YNNPACK, which is nearly twice as fast. So
it pays to transpose one operand first. JAX 0.12 needs no such help.

With AVX-512, the two libraries are about equally fast, and few products are rewritten.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

# Below this many values in either operand, the transposition costs what it saves.
MIN_VALUES = 2**15
# For a stack of matrices, such as those of experts, it pays from half that size.
MIN_STACKED_VALUES = 2**14
# A matrix is transposed in strips of this many columns, which stay in the cache.
_STRIP_WIDTH = 16
# Rows of a multiple of this many values lie whole pages apart. They then compete for
# the same places in the cache, which slows Eigen down.
_PAGE_VALUES = 1024


def find_faster_product(
    operands: Sequence[Any], dimension_numbers: Any, has_avx512: bool = False
) -> Callable[[jax.Array, jax.Array], jax.Array] | None:
    """Returns what computes a `dot_general` faster on a CPU, or None if nothing does.

    Args:
        operands: The shapes and types of its two operands.
        dimension_numbers: As for `jax.lax.dot_general`.
        has_avx512: Whether to choose for a processor with AVX-512.
    """
    (summed, other_summed), (batched, other_batched) = dimension_numbers
    start, end = len(batched), len(batched) + len(summed)
    leading = list(range(end))
    is_over_rows = [*batched, *summed] == leading == [*other_batched, *other_summed]
    is_stack = math.prod(operands[0].shape[:start]) > 1
    min_values = MIN_STACKED_VALUES if is_stack else MIN_VALUES
    if not (summed and is_over_rows) or any(
        x.dtype != np.float32 or math.prod(x.shape[start:]) < min_values
        for x in operands
    ):
        return None
    widths = [math.prod(x.shape[end:]) for x in operands]
    if has_avx512 and all(width % _PAGE_VALUES for width in widths):
        return None
    # With a single column, the product is bound by memory in either library.
    if min(widths) < _STRIP_WIDTH:
        return None

    def multiply(a: jax.Array, b: jax.Array) -> jax.Array:
        sizes = *a.shape[:start], math.prod(a.shape[start:end]), -1
        x, y = a.reshape(sizes), b.reshape(sizes)
        # The smaller operand is the one that is transposed. JAX transposes a weight's
        # gradient next, and XLA then cancels that with the transposition of the result.
        if x.shape[-1] < y.shape[-1]:
            product = _keep_apart(transpose_in_memory(x) @ y)
        else:
            product = _keep_apart(transpose_in_memory(y) @ x).mT
        return product.reshape(*a.shape[:start], *a.shape[end:], *b.shape[end:])

    return multiply


def transpose_in_memory(x: jax.Array) -> jax.Array:
    """Swaps the last two dims in memory, which XLA cannot fold back into a product."""
    *batch, num_rows, num_columns = x.shape
    x = _keep_apart(x)
    if num_columns % _STRIP_WIDTH == 0:
        strips = x.reshape(*batch, num_rows, -1, _STRIP_WIDTH)
        x = _keep_apart(jnp.swapaxes(strips, -3, -2))
    return _keep_apart(x.mT.reshape(*batch, num_columns, num_rows))


def _keep_apart(x: jax.Array) -> jax.Array:
    """Stops XLA from merging the operations before `x` with those after it."""
    kept: jax.Array = jax.lax.optimization_barrier(x)
    return kept
