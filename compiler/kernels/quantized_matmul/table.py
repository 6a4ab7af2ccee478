"""The implementations of a product in eight bits, and where each applies.

    by_tensor   one scale for each operand, and fast sums, for `fp8` on NVIDIA GPUs
    by_row      a scale for each row and column, which defines the product

The two round alike, but for values below 2^-14 of an operand's largest. With
`by_tensor`, such values depend on the other examples that share their device.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax

from diamond.compiler.kernels.choice import choose, run_choice
from diamond.compiler.kernels.operation import Implementation, Operation, Trial
from diamond.compiler.kernels.quantized_matmul.eight_bits import (
    FORMATS,
    Rounding,
    dot_in_eight_bits,
)
from diamond.compiler.kernels.trial import draw_arrays

# A trial has this many rows and columns, since only the length of a sum affects it.
_TRIAL_SIDE = 256


class ProductCase(NamedTuple):
    """The number of terms in each sum of a product, and the format of its operands."""

    num_terms: int
    format: str

    def describe(self) -> str:
        """Names the call by its format."""
        return self.format


def multiply_in_eight_bits(
    rounding: Rounding,
    left: jax.Array,
    right: jax.Array,
    dimension_numbers: Any,
    is_kernel_first: bool,
) -> jax.Array:
    """Like `dot_in_eight_bits`, by the fastest method that the mesh's devices have.

    Raises:
        ValueError: If `DIAMOND_PRODUCTS` has an unknown value.
    """
    (summed, _), _ = dimension_numbers
    case = ProductCase(math.prod(left.shape[dim] for dim in summed), rounding.format)
    arguments = rounding, left, right, dimension_numbers, is_kernel_first
    y: jax.Array = run_choice(choose(PRODUCTS, case), *arguments)
    return y


def _find_tensor_obstacle(case: ProductCase, kind: str) -> str:
    return "" if FORMATS[case.format].is_float else "`int8` needs a scale for each row"


def _make_trial(multiply: Callable[..., jax.Array], case: ProductCase) -> Trial:
    def compute(_: None) -> list[tuple[jax.Array, jax.Array]]:
        left, right = draw_arrays(*[(_TRIAL_SIDE, case.num_terms)] * 2)
        numbers = ((1,), (1,)), ((), ())
        arguments = Rounding(case.format), left, right, numbers
        return [(multiply(*arguments), dot_in_eight_bits(*arguments))]

    return Trial(compute)


_BY_TENSOR = Implementation(
    name="by_tensor",
    description="with one scale for each operand, and fast sums",
    function=partial(dot_in_eight_bits, has_one_scale=True),
    kind="NVIDIA",
    find_obstacle=_find_tensor_obstacle,
)
_BY_ROW = Implementation(
    name="by_row",
    description="with a scale for each row and column",
    function=dot_in_eight_bits,
)
PRODUCTS = Operation(
    name="products",
    implementations=(_BY_TENSOR, _BY_ROW),
    # The first row has not run on a GPU, so it is not the default.
    settings={"by_row": _BY_ROW, "by_tensor": _BY_TENSOR},
    make_trial=_make_trial,
)
