"""Layers of the built-in models, whose parameters name their dims.

A parameter's metadata `dims` holds one logical name a dim, such as `("embed", "mlp")`.
(Not flax's `sharding_names`: flax places such a parameter on a mesh as soon as it is
made, and refuses to make it where there is none.)

Weights are made as zeros that know their standard deviation (`std` in the metadata);
`init_weights` then draws those of a whole module at once, in fp32. One draw compiles
several times as fast as one a weight.
"""

import math
from collections.abc import Sequence
from typing import Any, TypeVar

import jax
import jax.numpy as jnp
from flax import nnx
from jax.custom_derivatives import custom_vjp

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.precision import fp32_einsum, widen_to_fp32
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes

Dims = tuple[str, ...]
M = TypeVar("M", bound=nnx.Module)
# Outputs start near zero, so that the loss starts near ln(classes).
HEAD_STD = 0.1


def normal_param(shape: Sequence[int], std: float, dims: Dims) -> nnx.Param[jax.Array]:
    """Returns a parameter that `init_weights` draws from N(0, std^2)."""
    return nnx.Param(jnp.zeros(tuple(shape), jnp.float32), dims=dims, std=std)


def constant_param(
    shape: Sequence[int], value: float, dims: Dims
) -> nnx.Param[jax.Array]:
    """Returns a parameter whose values are all equal at the start."""
    return nnx.Param(jnp.full(tuple(shape), value, jnp.float32), dims=dims)


def init_weights(module: M, rngs: nnx.Rngs) -> M:
    """Draws the weights of a module, in the order of their paths, and returns it.

    Its dropout layers, which are made without, get their random streams after that, so
    that a model begins with the same weights whether it has them or not.

    Example:
        >>> dense = Dense((3,), (2,), ("embed", "mlp"), std=1.0)
        >>> bool((init_weights(dense, nnx.Rngs(0)).kernel[...] != 0).all())
        True
    """
    state = nnx.state(module, nnx.Param)
    leaves = [leaf for _, leaf in nnx.to_flat_state(state)]
    weights = [leaf for leaf in leaves if "std" in leaf.get_metadata()]
    total = sum(leaf.get_value().size for leaf in weights)
    normal = jax.random.normal(rngs.params(), (total,), jnp.float32)
    start = 0
    for leaf in weights:
        shape = leaf.get_value().shape
        stop = start + math.prod(shape)
        leaf.set_value(leaf.get_metadata("std") * normal[start:stop].reshape(shape))
        start = stop
    nnx.update(module, state)
    for _, layer in nnx.iter_graph(module):
        if isinstance(layer, nnx.Dropout):
            layer.rngs = rngs.dropout.fork()
    return module


class Dense(nnx.Module):
    """A linear map of the last dim, or of the last few, of its input.

    The input is flattened to two dims around the product: XLA's CPU backend
    contracts the weight gradient of a three-dim input at less than half the speed. It
    is also slow where the inputs are wider than the outputs, for which there is
    `transpose_gradient`.

    Over a tensor axis a device holds some columns of the kernel if a dim of the outputs
    is sharded. If one of the inputs is, it holds some rows, and the partial products
    are summed over the axis; so are those of the first layer where the columns of the
    data are sharded. With `wide` the outputs are fp32 at least.
    """

    def __init__(
        self,
        inputs: Sequence[int],
        outputs: Sequence[int],
        dims: Dims,
        *,
        std: float,
        bias: bool = True,
        wide: bool = False,
        axes: ModelAxes = UNSHARDED,
    ) -> None:
        self.wide = wide
        shape = (*inputs, *outputs)
        local = [axes.local_size(*pair) for pair in zip(dims, shape, strict=True)]
        num = len(inputs)
        self.inputs, self.outputs = tuple(local[:num]), tuple(local[num:])
        self.kernel = normal_param(local, std, dims)
        self.bias = constant_param(self.outputs, 0.0, dims[num:]) if bias else None
        has_all_columns = self.outputs == tuple(outputs)
        self.column_group = None if has_all_columns else axes.tensor
        has_all_rows = self.inputs == tuple(inputs)
        self.row_group = None if has_all_rows else axes.row_group(dims[:num])
        self.adapter: Any = nnx.data(None)  # see `adapters`

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[..., *inputs]` to `[..., *outputs]`."""
        if self.column_group is not None:
            x = self.column_group.copy_to_group(x)
        batch_dims = x.shape[: x.ndim - len(self.inputs)]
        size = math.prod(self.inputs)
        flat, kernel = x.reshape(-1, size), self.kernel[...].reshape(size, -1)
        if size > kernel.shape[1] and jax.default_backend() == "cpu":
            kernel = transpose_gradient(kernel)
        y = fp32_einsum("ij,jk->ik", flat, kernel) if self.wide else flat @ kernel
        if self.adapter is not None:
            y = y + self.adapter(flat, self.column_group, self.row_group)
        if self.row_group is not None:
            y = self.row_group.sum_over_group(y)
        if self.bias is not None:
            y = add_broadcast(y, self.bias[...].reshape(-1))
        return y.reshape(*batch_dims, *self.outputs)


@custom_vjp
def transpose_gradient(kernel: jax.Array) -> jax.Array:
    """Returns a kernel unchanged, and lets its gradient be computed transposed.

    Of the two factors of a weight gradient, XLA's CPU backend reads the first by its
    columns. Where a row has a power of two of values, these fall on the same cache
    lines: [512, 1024]' [512, 256] took two to six times as long as its transpose.
    """
    return kernel


def _transpose_gradient_bwd(_: None, gradient: jax.Array) -> tuple[jax.Array]:
    # Without the barriers XLA would cancel the two transposes.
    transposed = jax.lax.optimization_barrier(gradient.T)
    return (jax.lax.optimization_barrier(transposed.T),)


transpose_gradient.defvjp(lambda kernel: (kernel, None), _transpose_gradient_bwd)


def add_broadcast(x: jax.Array, y: jax.Array) -> jax.Array:
    """Adds `y` to every row of `x`, in fp32 at least.

    The gradient of `y` is a sum over all rows, too many for bf16.
    """
    return (widen_to_fp32(x) + widen_to_fp32(y)).astype(x.dtype)


class RmsNorm(nnx.Module):
    """x / sqrt(mean(x^2) + eps) * scale, over the last dim (arXiv 1910.07467).

    With a `group`, each of its devices has other rows to normalize.
    """

    def __init__(
        self, width: int, *, eps: float = 1e-6, group: DeviceGroup | None = None
    ) -> None:
        self.eps, self.group = eps, group
        self.scale = constant_param((width,), 1.0, ("embed",))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Normalizes `[..., width]`."""
        wide = widen_to_fp32(x)
        square = jnp.mean(wide * wide, axis=-1, keepdims=True)
        normal = wide * jax.lax.rsqrt(square + self.eps)
        scale = widen_to_fp32(self.scale[...])
        if self.group is not None:
            scale = self.group.copy_to_group(scale)
        return (normal * scale).astype(x.dtype)


class LayerNorm(nnx.Module):
    """(x - mean(x)) / sqrt(var(x) + eps) * scale + bias, over the last dim."""

    def __init__(self, width: int, *, eps: float = 1e-6) -> None:
        self.eps = eps
        self.scale = constant_param((width,), 1.0, ("embed",))
        self.bias = constant_param((width,), 0.0, ("embed",))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Normalizes `[..., width]`."""
        wide = widen_to_fp32(x)
        centred = wide - jnp.mean(wide, axis=-1, keepdims=True)
        square = jnp.mean(centred * centred, axis=-1, keepdims=True)
        normal = centred * jax.lax.rsqrt(square + self.eps)
        scaled = normal * widen_to_fp32(self.scale[...]) + widen_to_fp32(self.bias[...])
        return scaled.astype(x.dtype)


class BatchNorm(nnx.BatchNorm):
    """(x - mean(x)) / sqrt(var(x) + eps) * scale + bias, over all dims but the last."""

    def __init__(self, channels: int) -> None:
        names = {"dims": ("channels_out",)}
        super().__init__(
            channels,
            momentum=0.9,
            rngs=nnx.Rngs(0),  # ones and zeros are drawn by nobody
            scale_metadata=names,
            bias_metadata=names,
        )

    def __call__(self, x: jax.Array) -> jax.Array:  # type: ignore[override]
        """Normalizes `[examples, ..., channels]`."""
        normal: jax.Array = super().__call__(widen_to_fp32(x))
        return normal.astype(x.dtype)


NORMS = {"rmsnorm": RmsNorm, "layernorm": LayerNorm}
CHANNEL_NORMS = {"batchnorm": BatchNorm, "layernorm": LayerNorm}
