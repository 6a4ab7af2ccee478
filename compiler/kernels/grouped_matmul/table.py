"""The implementations of a mixture's products, and where each applies.

    ragged   cuDNN's grouped product of rows without padding, on Hopper and Blackwell
    tiles    batched products of rows that are padded to tiles, on any device

Each needs its own layout, so a row's function sorts the choices, and what it returns
multiplies. `multiply_plainly` defines both.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.backend.compat import read_cuda_version, read_cudnn_version
from diamond.compiler.kernels.choice import choose, record_choice
from diamond.compiler.kernels.derivatives import (
    NO_SECOND_DERIVATIVE,
    needs_second_derivative,
)
from diamond.compiler.kernels.devices import BLACKWELL, HOPPER, find_capability
from diamond.compiler.kernels.grouped_matmul.ragged import sort_without_padding
from diamond.compiler.kernels.grouped_matmul.rows import ExpertRows, multiply_plainly
from diamond.compiler.kernels.grouped_matmul.tiles import sort_into_tiles
from diamond.compiler.kernels.operation import Implementation, Operation, Trial
from diamond.compiler.kernels.quantized_matmul.linear import Kernel
from diamond.compiler.kernels.quantized_matmul.packing import Packed
from diamond.compiler.kernels.trial import draw_arrays

# With older libraries, XLA computes a dense product, which a trial would find right.
_MIN_RAGGED_CUDNN, _MIN_RAGGED_CUDA = 9_24_00, 13_03_0
# The definition copies a kernel for each row, so a trial checks only so many.
_TRIAL_ROWS = 16


class ExpertCase(NamedTuple):
    """The sizes of the experts' first product, as one device sees it."""

    num_choices: int
    num_experts: int
    num_inputs: int
    num_outputs: int
    is_bf16: bool = True
    has_second_derivative: bool = False

    def describe(self) -> str:
        """Names the call by its shape."""
        return f"{self.num_choices:,} choices of {self.num_experts:,} experts"


def sort_by_expert(
    choices: jax.Array,
    kernels: Kernel,
    max_choices: int | None = None,
    *,
    transposed: bool = False,
) -> ExpertRows:
    """Like `sort_into_tiles`, in the layout of the fastest product for these kernels.

    Args:
        choices: The experts that each token has selected, `int[T, k]`.
        kernels: Those of the first product, `[E, m, *n]`. Only their form is read.
        max_choices: As for `sort_into_tiles`.
        transposed: Whether the kernels are `[E, n, m]` instead.

    Raises:
        ValueError: If `DIAMOND_EXPERTS` has an unknown value.
    """
    num_experts, num_inputs, *outputs = kernels.shape
    num_outputs = math.prod(outputs)
    case = ExpertCase(
        num_choices=max_choices or choices.size,
        num_experts=num_experts,
        num_inputs=num_outputs if transposed else num_inputs,
        num_outputs=num_inputs if transposed else num_outputs,
        is_bf16=kernels.dtype == jnp.bfloat16 and not isinstance(kernels, Packed),
        has_second_derivative=needs_second_derivative(),
    )
    choice = choose(EXPERTS, case)
    rows: ExpertRows = choice.implementation.function(choices, num_experts, max_choices)

    def multiply(*arguments: Any) -> jax.Array:
        with record_choice(choice):
            return rows.product(*arguments)

    return rows._replace(product=multiply)


def _find_ragged_obstacle(case: ExpertCase, kind: str) -> str:
    if find_capability(kind) not in (HOPPER, BLACKWELL):
        return "cuDNN's grouped product needs an H100, H200 or B200"
    if case.has_second_derivative:
        return NO_SECOND_DERIVATIVE
    return "" if case.is_bf16 else "cuDNN's grouped product needs weights in bf16"


def _find_ragged_objection(case: ExpertCase, device: jax.Device | None) -> str:
    if device is None:
        return ""
    if (
        read_cudnn_version() < _MIN_RAGGED_CUDNN
        or read_cuda_version() < _MIN_RAGGED_CUDA
    ):
        return "cuDNN's grouped product needs cuDNN 9.24 and CUDA 13.3"
    return ""


def _make_trial(sort: Callable[..., ExpertRows], case: ExpertCase) -> Trial:
    """Compares the last rows' outputs, and the gradients that they cause."""
    count, num_experts, m, n, *_ = case

    def multiply(x: jax.Array, kernels: jax.Array, choices: jax.Array) -> jax.Array:
        rows = sort(choices, num_experts, count)
        # An unused row may hold anything, which must reach no result.
        is_used = rows.owners[:, None] < num_experts
        inputs = jnp.where(is_used, rows.dispatch(x), jnp.nan)
        return rows.combine(rows.multiply(inputs, kernels))[-_TRIAL_ROWS:]

    def define(x: jax.Array, kernels: jax.Array, choices: jax.Array) -> jax.Array:
        return multiply_plainly(x[-_TRIAL_ROWS:], kernels, choices[-_TRIAL_ROWS:])

    def compute(choices: jax.Array) -> list[tuple[jax.Array, jax.Array]]:
        shapes = (count, m), (num_experts, m, n), (min(count, _TRIAL_ROWS), n)
        *inputs, d_out = draw_arrays(*shapes)

        def differentiate(function: Callable[..., jax.Array]) -> list[jax.Array]:
            out, pull = jax.vjp(lambda *x: function(*x, choices), *inputs)
            return [out, *pull(d_out)]

        return list(zip(differentiate(multiply), differentiate(define), strict=True))

    # The loads are uneven, and the last expert has none unless it is the only one.
    shares = np.random.default_rng(0).random((count, 1)) ** 2
    choices = (shares * (num_experts - 1)).astype(np.int32)
    # Under `expert`, some choices are for other devices, and leave their rows unused.
    choices[: max(0, count - _TRIAL_ROWS) // 5] = num_experts
    return Trial(compute, [choices])


_RAGGED = Implementation(
    name="ragged",
    description="cuDNN's grouped product",
    function=sort_without_padding,
    kind="NVIDIA",
    find_obstacle=_find_ragged_obstacle,
    find_objection=_find_ragged_objection,
)
_TILES = Implementation(
    name="tiles", description="in padded tiles", function=sort_into_tiles
)
EXPERTS = Operation(
    name="experts",
    implementations=(_RAGGED, _TILES),
    # The first row has not run on a GPU, so it is not the default.
    settings={"tiles": _TILES, "ragged": _RAGGED},
    make_trial=_make_trial,
)
