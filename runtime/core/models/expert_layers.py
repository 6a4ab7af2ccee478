"""The linear layers of a mixture, which stack one kernel for each expert."""

import functools
from collections.abc import Callable
from typing import Any

import jax
from flax import nnx

from diamond.compiler.kernels.quantized_matmul.linear import Kernel, StoredKernel
from diamond.compiler.kernels.quantized_matmul.packing import Packed
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.runtime.core.models.layers import read_kernel

# `(rows, kernels) -> rows` multiplies each row by its expert's kernel, `[E, m, n]`.
Multiply = Callable[[jax.Array, Kernel], jax.Array]
# `(rows, multiply) -> rows` maps `[..., inputs]` to `[..., outputs]`.
Projection = Callable[[jax.Array, Multiply], jax.Array]


class ExpertDense(nnx.Module):
    """Holds the kernels of one linear layer of all experts, and any LoRA adapter.

    Args:
        kernel: The stack of kernels, `[experts, inputs, *outputs]`.
        column_group: The devices that split the outputs, if any do.
        row_group: The devices that split the inputs, if any do.
    """

    def __init__(
        self,
        kernel: nnx.Param[jax.Array],
        column_group: DeviceGroup | None = None,
        row_group: DeviceGroup | None = None,
    ) -> None:
        self.kernel = kernel
        # Only an adapter reads the groups. The mixture sends one vector for each token,
        # where this layer would send one for each of the token's choices.
        self.column_group, self.row_group = column_group, row_group
        self.adapter: Any = nnx.data(None)

    def read(self) -> Projection:
        """Returns the layer as a function that sends no message."""
        kernels, adapter = read_kernel(self.kernel), self.adapter
        if adapter is None:
            return functools.partial(apply_kernels, kernels)
        a, b = adapter.read_factors()

        def project(rows: jax.Array, multiply: Multiply) -> jax.Array:
            y = apply_kernels(kernels, rows, multiply)
            low_rank = adapter.scale * apply_kernels(a, rows, multiply)
            return y + apply_kernels(b, low_rank, multiply)

        return project


def apply_kernels(
    kernels: StoredKernel, rows: jax.Array, multiply: Multiply
) -> jax.Array:
    """Multiplies rows by a stack of kernels that may have several dims of outputs."""
    if isinstance(kernels, Packed):
        data, packing = jax.lax.collapse(kernels.data, 2), kernels.packing
        return multiply(rows, Packed(data, packing._replace(dim=-2), kernels.dtype))
    return multiply(rows, kernels.reshape(*kernels.shape[:2], -1))
