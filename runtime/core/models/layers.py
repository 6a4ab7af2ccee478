"""Linear and normalization layers for the built-in models.

Each parameter has a `dims` metadata entry with one logical name per dim, such as
`("embed", "mlp")`, from which the compiler derives its sharding. Flax's
`sharding_names` is not used because it requires a mesh when the parameter is created.

Constructors take no PRNG key. They create zero weights tagged with a standard
deviation, and `init_weights` then samples all weights of a model at once, which
compiles several times faster than one sampling operation per weight.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.backend.compat import is_traced_for_cpu
from diamond.compiler.kernels.precision import fp32_einsum, widen_to_fp32
from diamond.compiler.kernels.quantized_matmul.linear import (
    EightBitKernel,
    Kernel,
    StoredKernel,
    apply_kernel,
    widen,
)
from diamond.compiler.kernels.quantized_matmul.packing import Packed
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.head_shares import HeadShares
from diamond.compiler.parallelism.layers.token_shares import TokenShares
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.runtime.core.models.example_keys import sample_uniform_at
from diamond.runtime.core.models.initial_noise import draw_keys, sample_normal

Dims = tuple[str, ...]
# Scales the output layer's initialization, so that the loss starts near ln(classes).
HEAD_INIT_SCALE = 0.1
# Rows that a transpose reads at once. A first-level cache holds at least 8 lines whose
# addresses differ by a large power of two.
STRIP_WIDTH = 8


class PackedParam(nnx.Param[jax.Array]):
    """A frozen kernel in few bits, with the metadata `packing` and `wide_dtype`.

    Reading its value widens it, so any layer can use it. Diamond's own layers call
    `read_kernel` instead, and so keep no widened kernel for the backward pass.
    """

    def get_value(self, *, index: Any = ...) -> jax.Array:
        """Returns the kernel's values, or those at `index`."""
        return widen(read_kernel(self))[index]


def read_kernel(param: nnx.Variable[jax.Array]) -> StoredKernel:
    """Returns a parameter's array, which stays packed if it is."""
    if isinstance(param, PackedParam):
        data = param.get_raw_value()
        # A user may have written the widened values back.
        is_packed = data.dtype == "uint8" or param.packing.format == "bf16"
        return Packed(data, param.packing, param.wide_dtype) if is_packed else data
    return param.get_value()


def read_stored(variable: nnx.Variable[Any]) -> Any:
    """Returns a variable's array as the state holds it, which may be packed bytes."""
    value = read_kernel(variable)
    return value.data if isinstance(value, Packed) else value


def make_normal_param(
    shape: Sequence[int], std: float, dims: Dims
) -> nnx.Param[jax.Array]:
    """Creates an fp32 placeholder that `init_weights` fills from N(0, std^2)."""
    return nnx.Param(jnp.zeros(tuple(shape), jnp.float32), dims=dims, std=std)


def make_constant_param(
    shape: Sequence[int], value: float, dims: Dims
) -> nnx.Param[jax.Array]:
    """Creates an fp32 parameter initialized to `value`."""
    return nnx.Param(jnp.full(tuple(shape), value, jnp.float32), dims=dims)


def init_weights[M: nnx.Module](module: M, rngs: nnx.Rngs) -> M:
    """Samples the placeholder weights of a module in place and seeds its dropout.

    Args:
        module: A newly constructed module. Weights are filled in path order.
        rngs: Source of the `params` and `dropout` streams.

    Returns:
        The same module, for chaining.

    Example:
        >>> dense = Dense((3,), (2,), ("embed", "mlp"), std=1.0)
        >>> bool((init_weights(dense, nnx.Rngs(0)).kernel[...] != 0).all())
        True
    """
    state = nnx.state(module, nnx.Param)
    params = [param for _, param in nnx.to_flat_state(state)]
    weights = [param for param in params if "std" in param.get_metadata()]
    shapes = [param.get_value().shape for param in weights]
    for param, noise in zip(weights, sample_normal(rngs.params(), shapes), strict=True):
        param.set_value(param.get_metadata("std") * noise)
    nnx.update(module, state)
    # Seed dropout last, so that enabling it does not change the initial weights.
    drops = [x for _, x in nnx.iter_graph(module) if isinstance(x, nnx.Dropout)]
    if drops:
        for layer, key in zip(drops, draw_keys(rngs.dropout, len(drops)), strict=True):
            layer.rngs = nnx.RngStream(key, tag=rngs.dropout.tag)
    return module


class Dense(nnx.Module):
    """A linear layer over one or more trailing dims, with optional sharding.

    If `axes` shards an output dim, the layer is column-parallel and returns the local
    slice of the outputs. If it shards an input dim, the layer is row-parallel and
    all-reduces the partial products. A sharded layer must run inside `shard_map`.

    Args:
        in_shape: Global sizes of the contracted input dims.
        out_shape: Global sizes of the output dims.
        dims: Logical name of each kernel dim, inputs first.
        std: Standard deviation of the initial kernel.
        use_bias: Whether to add a bias, initialized to zero.
        fp32_output: Whether to return at least fp32 for bf16 operands, as for logits.
        axes: Device groups that shard the model.
        head_shares: For outputs that end in key heads which `axes` cannot shard. The
            layer then holds all columns, but computes only this device's key heads.
    """

    # Only `use_products` sets these. `block` is that of an `EightBitKernel`, and NNX's
    # `eval` turns the rounding off by `deterministic`.
    products = "none"
    block: int
    deterministic: bool

    def __init__(
        self,
        in_shape: Sequence[int],
        out_shape: Sequence[int],
        dims: Dims,
        *,
        std: float,
        use_bias: bool = True,
        fp32_output: bool = False,
        axes: ModelAxes = UNSHARDED,
        head_shares: HeadShares | None = None,
    ) -> None:
        self.fp32_output = fp32_output
        self.head_shares = head_shares
        named_sizes = zip(dims, (*in_shape, *out_shape), strict=True)
        local_shape = tuple(axes.local_size(name, size) for name, size in named_sizes)
        num_in_dims = len(in_shape)
        self.in_shape = local_shape[:num_in_dims]
        self.out_shape = local_shape[num_in_dims:]
        self.kernel = make_normal_param(local_shape, std, dims)
        out_dims = dims[num_in_dims:]
        self.bias = (
            make_constant_param(self.out_shape, 0.0, out_dims) if use_bias else None
        )
        has_all_columns = self.out_shape == tuple(out_shape) and head_shares is None
        if head_shares is not None:
            *others, _, head_dim = self.out_shape
            self.out_shape = (*others, head_shares.kv_heads.shape[1], head_dim)
        self.column_group = None if has_all_columns else axes.tensor
        has_all_rows = self.in_shape == tuple(in_shape)
        self.row_group = None if has_all_rows else axes.row_group(dims[:num_in_dims])
        # An optional correction to the product, which `add_adapters` sets for LoRA.
        self.adapter: Callable[[jax.Array], jax.Array] | None = nnx.data(None)

    @property
    def is_bare_product(self) -> bool:
        """Whether the layer only multiplies by a whole kernel, in its own type."""
        extras = self.bias, self.adapter, self.row_group, self.column_group
        is_packed = isinstance(self.kernel, PackedParam)
        is_plain = not is_packed and self.products == "none"
        return is_plain and all(x is None for x in extras)

    def __call__(
        self,
        x: jax.Array,
        shares: TokenShares | None = None,
        *,
        is_copied: bool = False,
    ) -> jax.Array:
        """Maps `[..., *in_shape]` to `[..., *out_shape]`.

        Args:
            x: The inputs.
            shares: If given, a column-parallel layer takes this device's share of the
                tokens, and a row-parallel one returns it.
            is_copied: Whether `x` is a result of `copy_input`.
        """
        x = x if is_copied else self.copy_input(x, shares)
        batch_shape = x.shape[: x.ndim - len(self.in_shape)]
        fan_in = math.prod(self.in_shape)
        # XLA's CPU backend computes the weight gradient over twice as fast in 2D.
        x = x.reshape(-1, fan_in)

        def multiply(x: jax.Array, kernel: jax.Array) -> jax.Array:
            kernel = kernel.reshape(fan_in, -1)
            # A GPU widens a packed kernel inside a sum, but for a product first writes
            # all of it to memory. In decoding, that would take most of a token's time.
            is_decoding = len(x) == 1 and x.dtype == jnp.float32
            is_packed = isinstance(self.kernel, PackedParam)
            if is_decoding and is_packed and not is_traced_for_cpu():
                return (x.T * kernel).sum(axis=0, keepdims=True)
            if fan_in > kernel.shape[1] and is_traced_for_cpu():
                kernel = transpose_gradient(kernel)
            if self.fp32_output:
                return fp32_einsum("ij,jk->ik", x, kernel)
            # A group may keep a kernel in fp32, which must not widen later layers.
            return (x @ kernel).astype(x.dtype)

        y = apply_kernel(multiply, x, self._read_own_kernel())
        if self.adapter is not None:
            y = y + self.adapter(x)
        if self.row_group is not None:
            y = (shares or self.row_group).sum_over_group(y)
        is_share = shares is not None and self.row_group is not None
        # The bias follows the all-reduce, so that it is added only once.
        if self.bias is not None:
            bias = _read_vector(self.bias, self.row_group if is_share else None)
            y = add_in_fp32(y, select_columns(bias, self.head_shares).reshape(-1))
        return y if is_share else y.reshape(*batch_shape, *self.out_shape)

    def _read_own_kernel(self) -> Kernel:
        """Returns this device's part of the kernel, in the form of its product."""
        kernel = read_kernel(self.kernel)
        if not isinstance(kernel, Packed):
            kernel = select_columns(kernel, self.head_shares)
        elif self.head_shares is not None:  # It is frozen, and so has no gradient.
            kernel = replace(kernel, data=self.head_shares.select_keys(kernel.data))
        if self.products == "none" or self.deterministic:
            return kernel
        return EightBitKernel(
            kernel, self.products, self.row_group, self.column_group, self.block
        )

    def copy_input(self, x: jax.Array, shares: TokenShares | None) -> jax.Array:
        """Returns the product's input. Layers that share it communicate only once."""
        if self.column_group is None:
            return x
        return (shares or self.column_group).copy_to_group(x)


def select_columns(weights: jax.Array, head_shares: HeadShares | None) -> jax.Array:
    """Returns the part of a layer's weights for this device's key heads, if it has any.

    Each device gets a gradient only from its own queries, so the devices sum those.
    """
    if head_shares is None:
        return weights
    return head_shares.select_keys(head_shares.group.copy_parameter(weights))


def _read_vector(param: nnx.Param[jax.Array], group: DeviceGroup | None) -> jax.Array:
    """Returns a scale or a bias in at least fp32.

    The devices of any `group` apply it to different inputs, and so sum its gradient.
    """
    vector = widen_to_fp32(param[...])
    return vector if group is None else group.copy_parameter(vector)


def make_head(
    width: int,
    num_outputs: int,
    dims: Dims,
    axes: ModelAxes = UNSHARDED,
    *,
    use_bias: bool = True,
) -> Dense:
    """Creates an output layer from `width` features to `num_outputs` fp32 logits."""
    std = HEAD_INIT_SCALE / math.sqrt(width)
    return Dense(
        (width,),
        (num_outputs,),
        dims,
        std=std,
        use_bias=use_bias,
        fp32_output=True,
        axes=axes,
    )


@jax.custom_jvp
def transpose_gradient(kernel: jax.Array) -> jax.Array:
    """An identity that makes XLA compute a kernel's gradient as `(dy.T @ x).T`.

    For `x.T @ dy`, XLA's CPU backend reads `x` by columns, and a power-of-two row
    length causes cache conflicts. With x `[512, 1024]` and dy `[512, 256]`, the
    transposed product measured two to six times faster.
    """
    return kernel


@transpose_gradient.defjvp
def _transpose_gradient_jvp(
    primals: tuple[jax.Array], tangents: tuple[jax.Array]
) -> tuple[jax.Array, jax.Array]:
    # The gradient takes these steps backwards. Transposing it in one step would read by
    # columns again, so it goes through strips. Without the barriers XLA would merge the
    # transposes and cancel them.
    barrier: Callable[[jax.Array], jax.Array] = jax.lax.optimization_barrier
    fan_in, fan_out = tangents[0].shape
    width = math.gcd(fan_out, STRIP_WIDTH)
    strips = barrier(tangents[0]).reshape(fan_in, -1, width).swapaxes(0, 1)
    transposed = barrier(strips).swapaxes(1, 2).reshape(fan_out, fan_in)
    return primals[0], barrier(transposed).T


def add_in_fp32(x: jax.Array, y: jax.Array) -> jax.Array:
    """Computes `x + y` in at least fp32 and casts the result to the dtype of `x`.

    The gradient of a broadcast `y` sums over all rows, which is inaccurate in bf16.
    """
    return (widen_to_fp32(x) + widen_to_fp32(y)).astype(x.dtype)


def apply_dropout(
    layer: nnx.Dropout | None, x: jax.Array, group: DeviceGroup | None
) -> jax.Array:
    """Applies any dropout with the mask of one device, even if `group` splits dim 1."""
    if layer is None or group is None or layer.deterministic:
        return x if layer is None else layer(x)
    assert layer.rngs is not None
    rows = group.select_local(jnp.arange(x.shape[1] * group.size, dtype=jnp.uint32))
    row_size = math.prod(x.shape[2:])
    offsets = rows[:, None] * row_size + jnp.arange(row_size, dtype=jnp.uint32)[None]
    draws = sample_uniform_at(layer.rngs(), len(x), offsets.ravel()).reshape(x.shape)
    return jnp.where(draws < 1 - layer.rate, x / (1 - layer.rate), 0)


class RmsNorm(nnx.Module):
    """RMS normalization over the last dim, in at least fp32 (arXiv 1910.07467).

    Computes `x / sqrt(mean(x^2) + eps) * scale`. Pass `group` if its devices normalize
    different inputs, such as sharded heads, so that the scale's gradient is summed.
    """

    def __init__(
        self, width: int, *, eps: float = 1e-6, group: DeviceGroup | None = None
    ) -> None:
        self.eps = eps
        self.group = group
        self.scale = make_constant_param((width,), 1.0, ("embed",))

    def __call__(self, x: jax.Array, shares: TokenShares | None = None) -> jax.Array:
        """Normalizes `[..., width]`, which is one of `shares` if those are given."""
        x32 = widen_to_fp32(x)
        mean_square = jnp.mean(x32 * x32, axis=-1, keepdims=True)
        normed = x32 * jax.lax.rsqrt(mean_square + self.eps)
        scale = _read_vector(self.scale, shares.group if shares else self.group)
        return (normed * scale).astype(x.dtype)


class LayerNorm(nnx.Module):
    """Layer normalization over the last dim, in at least fp32.

    Computes `(x - mean(x)) / sqrt(var(x) + eps) * scale + bias`.
    """

    def __init__(self, width: int, *, eps: float = 1e-6) -> None:
        self.eps = eps
        self.scale = make_constant_param((width,), 1.0, ("embed",))
        self.bias = make_constant_param((width,), 0.0, ("embed",))

    def __call__(self, x: jax.Array, shares: TokenShares | None = None) -> jax.Array:
        """Normalizes `[..., width]`, which is one of `shares` if those are given."""
        x32 = widen_to_fp32(x)
        centered = x32 - jnp.mean(x32, axis=-1, keepdims=True)
        variance = jnp.mean(centered * centered, axis=-1, keepdims=True)
        normed = centered * jax.lax.rsqrt(variance + self.eps)
        group = shares.group if shares else None
        scaled = normed * _read_vector(self.scale, group)
        return (scaled + _read_vector(self.bias, group)).astype(x.dtype)


class BatchNorm(nnx.BatchNorm):
    """`nnx.BatchNorm` with logical dim names and statistics in at least fp32."""

    def __init__(self, num_channels: int) -> None:
        metadata = {"dims": ("channels_out",)}
        super().__init__(
            num_channels,
            momentum=0.9,
            rngs=nnx.Rngs(0),  # Required, but the initializers are constant.
            scale_metadata=metadata,
            bias_metadata=metadata,
        )

    def __call__(self, x: jax.Array) -> jax.Array:  # type: ignore[override]
        """Normalizes `[examples, ..., channels]`."""
        x32 = widen_to_fp32(x)
        if x.ndim > 2 and not self.use_running_average and is_traced_for_cpu():
            return self._normalize_images(x32).astype(x.dtype)
        normed: jax.Array = super().__call__(x32)
        return normed.astype(x.dtype)

    def _normalize_images(self, x: jax.Array) -> jax.Array:
        """Does what Flax does in training, with a gradient that is faster on a CPU."""
        dims = tuple(range(x.ndim - 1))
        moments = jnp.stack([x.mean(dims), jnp.square(x).mean(dims)])
        if self.axis_name is not None:
            moments = jax.lax.pmean(moments, self.axis_name)
        mean, mean_square = moments
        variance = jnp.maximum(0.0, mean_square - jnp.square(mean))
        for average, value in ((self.mean, mean), (self.var, variance)):
            moved = self.momentum * average[...] + (1 - self.momentum) * value
            average[...] = jax.lax.stop_gradient(moved)
        assert self.scale is not None
        assert self.bias is not None
        factor = jax.lax.rsqrt(variance + self.epsilon) * widen_to_fp32(self.scale[...])
        vectors = mean, factor, widen_to_fp32(self.bias[...])
        return _center_and_scale(x, *(jnp.expand_dims(v, dims) for v in vectors))


@jax.custom_jvp
def _center_and_scale(
    x: jax.Array, mean: jax.Array, factor: jax.Array, bias: jax.Array
) -> jax.Array:
    return (x - mean) * factor + bias


@_center_and_scale.defjvp
def _center_and_scale_jvp(
    primals: tuple[jax.Array, ...], tangents: tuple[jax.Array, ...]
) -> tuple[jax.Array, jax.Array]:
    x, mean, factor, _ = primals
    d_x, d_mean, d_factor, d_bias = tangents
    # With the terms in this order, the gradient sums only `dy` and `dy * x` over the
    # pixels. JAX's own has a CPU store `x - mean` and `dy * factor`, and sum thrice.
    d_shift = d_bias - d_mean * factor - mean * d_factor
    return _center_and_scale(*primals), d_x * factor + x * d_factor + d_shift


# Layers by `norm` setting: for transformers, and for MLPs and convolutional networks.
NORMS = {"rmsnorm": RmsNorm, "layernorm": LayerNorm}
CHANNEL_NORMS = {"batchnorm": BatchNorm, "layernorm": LayerNorm}


def make_channel_norms(norm: str, widths: Sequence[int]) -> nnx.List[Any] | None:
    """Creates one layer from `CHANNEL_NORMS` per width, or None for `"none"`."""
    if norm == "none":
        return None
    return nnx.List(CHANNEL_NORMS[norm](width) for width in widths)
