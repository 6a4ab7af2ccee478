"""Multiplies by the kernel of a linear layer, in whichever form the layer has it.

A kernel is a plain array, or is `Packed` in few bits and widened for each product. A
layer may wrap either in an `EightBitKernel`. Its output and the gradient of its input
are then products in eight bits. The kernel's own gradient is one only under `fp8`. It
sums over tokens, so under `int8` its rounding would depend on which share a device.

Reference: M. Wortsman et al., "Stable and low-precision training for large-scale
vision-language models", arXiv 2304.13013, 2023, whose SwitchBack treats `int8` so.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from diamond.compiler.backend.compat import (
    dce_jaxpr,
    inline_marked_calls,
    is_var,
    read_atom,
    run_equations,
)
from diamond.compiler.kernels.quantized_matmul.eight_bits import (
    FORMATS,
    MAX_ROTATED_VALUES,
    Rounding,
    ScaleGroup,
)
from diamond.compiler.kernels.quantized_matmul.packing import Packed
from diamond.compiler.kernels.quantized_matmul.table import multiply_in_eight_bits
from diamond.compiler.kernels.remat_names import EIGHT_BIT_PRODUCT

Product = Callable[[jax.Array, jax.Array], jax.Array]
StoredKernel = jax.Array | Packed


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class EightBitKernel:
    """A kernel whose products round both operands to eight bits (`eight_bits.py`).

    Attributes:
        stored: The kernel.
        format: `int8` or `fp8`.
        row_group: The devices that split its inputs, if any do.
        column_group: The devices that split its outputs, if any do.
        block: As in `Rounding`, for the rotation of the inputs under `int8`.
    """

    stored: StoredKernel
    format: str = field(metadata={"static": True})
    row_group: ScaleGroup | None = field(default=None, metadata={"static": True})
    column_group: ScaleGroup | None = field(default=None, metadata={"static": True})
    block: int = field(default=MAX_ROTATED_VALUES, metadata={"static": True})

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the widened kernel."""
        return self.stored.shape

    @property
    def dtype(self) -> Any:
        """The type of the widened kernel."""
        return self.stored.dtype

    def astype(self, dtype: Any) -> EightBitKernel:
        """Returns the same kernel for an input and an output of another type."""
        return replace(self, stored=self.stored.astype(dtype))


Kernel = StoredKernel | EightBitKernel


def widen(kernel: Kernel) -> jax.Array:
    """Returns the values of a kernel, whatever its form."""
    stored = kernel.stored if isinstance(kernel, EightBitKernel) else kernel
    return stored.unpack() if isinstance(stored, Packed) else stored


def apply_kernel(product: Product, x: jax.Array, kernel: Kernel) -> jax.Array:
    """Returns `product(x, widen(kernel))`, and widens again in the backward pass.

    JAX's own derivative would keep the widened kernel, and so in the end all of them.
    `product` must be linear in `x`, and read no other traced array.
    """
    if not isinstance(kernel, Packed | EightBitKernel):
        return product(x, kernel)
    passes = _derive_passes(product, x, kernel)
    if isinstance(kernel, Packed):
        return _apply_passes(passes, x, kernel)
    y = _apply_passes(_round_passes(passes, kernel), x, kernel.stored)
    if not FORMATS[kernel.format].is_float:
        # XLA would keep the sums in 32 bits for the backward pass, and scale them anew.
        y = jax.lax.optimization_barrier(y)
    # The name lets a remat policy save this, and not the unscaled sums in 32 bits.
    named: jax.Array = checkpoint_name(y, EIGHT_BIT_PRODUCT)
    return named


class _Passes(NamedTuple):
    """The three products of a linear layer.

    Attributes:
        output: Maps the input and the kernel's values to the output.
        input_gradient: Maps the output's gradient and those values to the input's.
        kernel_gradient: Maps the output's gradient and the input to the kernel's.
    """

    output: Product
    input_gradient: Product
    kernel_gradient: Product


def _derive_passes(product: Product, x: jax.Array, kernel: Kernel) -> _Passes:
    x_type, kernel_type = (x.shape, x.dtype), (kernel.shape, kernel.dtype)

    def input_gradient(dy: jax.Array, values: jax.Array) -> Any:
        _, pull_back = jax.vjp(lambda x: product(x, values), jnp.zeros(*x_type))
        return pull_back(dy)[0]

    def kernel_gradient(dy: jax.Array, x: jax.Array) -> Any:
        _, pull_back = jax.vjp(partial(product, x), jnp.zeros(*kernel_type))
        return pull_back(dy)[0]

    return _Passes(product, input_gradient, kernel_gradient)


def _round_passes(passes: _Passes, kernel: EightBitKernel) -> _Passes:
    if FORMATS[kernel.format].is_float:
        rounding = Rounding(kernel.format)
        return _Passes(*(partial(_run_in_eight_bits, rounding, x) for x in passes))
    # Outliers do little harm to the input's gradient, so it is spared the rotation.
    forward = Rounding(kernel.format, kernel.row_group, kernel.block)
    backward = Rounding(kernel.format, kernel.column_group)
    return passes._replace(
        output=partial(_run_in_eight_bits, forward, passes.output),
        input_gradient=partial(_run_in_eight_bits, backward, passes.input_gradient),
    )


def _apply_passes(passes: _Passes, x: jax.Array, kernel: StoredKernel) -> jax.Array:
    """Returns a layer's output, with the other two passes as its derivative."""

    # Widening and rounding depend on no activation, so XLA would prepare the kernels of
    # many layers long before their turn. Each barrier makes a kernel wait for its other
    # operand.
    def run_forward(x: jax.Array, kernel: StoredKernel) -> jax.Array:
        x, kernel = jax.lax.optimization_barrier((x, kernel))
        return passes.output(x, widen(kernel))

    def save_operands(x: jax.Array, kernel: StoredKernel) -> tuple[jax.Array, Any]:
        is_frozen = isinstance(kernel, Packed)
        return run_forward(x, kernel), (None if is_frozen else x, kernel)

    def run_backward(saved: Any, dy: jax.Array) -> tuple[jax.Array, jax.Array | None]:
        x, kernel = saved
        dy, kernel = jax.lax.optimization_barrier((dy, kernel))
        dx = passes.input_gradient(dy, widen(kernel))
        return dx, None if x is None else passes.kernel_gradient(dy, x)

    apply = jax.custom_vjp(run_forward)
    apply.defvjp(save_operands, run_backward)
    return apply(x, kernel)


def _run_in_eight_bits(
    rounding: Rounding, product: Product, *operands: jax.Array
) -> jax.Array:
    """Runs a function with its matrix product in eight bits.

    The trace of the function tells which dims it sums, so any layout of a kernel works.
    """
    traced = inline_marked_calls(jax.make_jaxpr(product)(*operands))
    jaxpr, _ = dce_jaxpr(traced.jaxpr, [True], True)
    inputs = [*jaxpr.constvars, *jaxpr.invars]
    known = dict(zip(inputs, [*traced.consts, *operands], strict=True))
    kernels = {jaxpr.invars[1]}
    for equation in jaxpr.eqns:
        are_kernels = [is_var(atom) and atom in kernels for atom in equation.invars]
        if equation.primitive.name != "dot_general":
            run_equations([equation], known)
            kernels.update(equation.outvars if any(are_kernels) else ())
            continue
        left, right = (read_atom(atom, known) for atom in equation.invars)
        numbers = equation.params["dimension_numbers"]
        output: Any = equation.outvars[0]
        result = multiply_in_eight_bits(rounding, left, right, numbers, are_kernels[0])
        known[output] = result.astype(output.aval.dtype)
    y: jax.Array = read_atom(jaxpr.outvars[0], known)
    return y
