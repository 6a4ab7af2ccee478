"""The built-in `convnet` model, and the convolution layer it shares with `resnet`.

Images are channels-last. Constructors create placeholder weights, which
`layers.init_weights` then samples. Attribute names are checkpoint keys.
"""

import functools
import itertools
import math

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.backend.compat import is_traced_for_cpu
from diamond.compiler.kernels.cpu.convolutions.chunks import store
from diamond.dsl.vocabulary.models import ConvNet
from diamond.runtime.core.models import layers


class Conv(nnx.Module):
    """A zero-padded 2D convolution.

    Args:
        in_channels: Number of input channels.
        out_channels: Number of output channels.
        kernel_size: Height and width of the kernel. Must be odd.
        stride: Downsampling factor. The output resolution is rounded up.
        use_bias: Whether to add a per-channel bias.
    """

    def __init__(
        self,
        in_channels: int,
        out_channels: int,
        *,
        kernel_size: int = 3,
        stride: int = 1,
        use_bias: bool = True,
    ) -> None:
        dims = ("kernel_height", "kernel_width", "channels_in", "channels_out")
        std = math.sqrt(2 / (kernel_size**2 * in_channels))  # He initialization.
        self.kernel_size = kernel_size
        self.stride = stride
        shape = (kernel_size, kernel_size, in_channels, out_channels)
        self.kernel = layers.make_normal_param(shape, std, dims)
        self.bias = (
            layers.make_constant_param(shape[3:], 0.0, dims[3:]) if use_bias else None
        )

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[batch, h, w, in]` to `[batch, h/stride, w/stride, out]`."""
        return self.add_bias(self.convolve(x))

    def convolve(self, x: jax.Array) -> jax.Array:
        """Applies the kernel without the bias."""
        return jax.lax.conv_general_dilated(
            x,
            self.kernel[...],
            window_strides=(self.stride,) * 2,
            padding=[(self.kernel_size // 2,) * 2] * 2,
            dimension_numbers=("NHWC", "HWIO", "NHWC"),
        )

    def add_bias(self, y: jax.Array) -> jax.Array:
        """Adds the bias, if there is one."""
        return y if self.bias is None else layers.add_in_fp32(y, self.bias[...])


class ConvNetModule(nnx.Module):
    """Stages of 3 x 3 convolution, ReLU and max pooling, then a two-layer MLP.

    Each stage halves the resolution, and each after the first doubles the channels.

    Args:
        config: Architecture hyperparameters.
        image_shape: Input `(height, width, channels)`, or `(height, width)` for one
            channel.
        num_outputs: Number of classes or regression targets.
    """

    def __init__(
        self, config: ConvNet, image_shape: tuple[int, ...], num_outputs: int
    ) -> None:
        height, width, *channel_dim = image_shape
        stage_channels = [config.channels * 2**i for i in range(config.stages)]
        all_channels = [math.prod(channel_dim), *stage_channels]
        has_norm = config.norm != "none"
        # A normalization layer supplies the bias, if there is one.
        self.stages = nnx.List(
            Conv(*channels, use_bias=not has_norm)
            for channels in itertools.pairwise(all_channels)
        )
        self.norms = layers.make_channel_norms(config.norm, stage_channels)
        downscale = 2**config.stages
        fan_in = (height // downscale) * (width // downscale) * all_channels[-1]
        std = math.sqrt(2 / fan_in)
        dims = ("features", "mlp")
        self.hidden = layers.Dense((fan_in,), (config.width,), dims, std=std)
        self.drop = nnx.Dropout(config.dropout) if config.dropout else None
        self.head = layers.make_head(config.width, num_outputs, ("mlp", "classes"))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, height, width, (channels)]` to `[examples, outputs]`."""
        x = x[..., None] if x.ndim == 3 else x
        x = x.astype(self.head.kernel.dtype)
        for index, conv in enumerate(self.stages):
            # Pooling first leaves a quarter of the pixels for the bias and the ReLU. It
            # must also precede a norm: the gradient of `max` compares values for
            # equality, and XLA may recompute a norm with different rounding.
            x = conv.add_bias(_max_pool(conv.convolve(x)))
            x = jax.nn.relu(x if self.norms is None else self.norms[index](x))
        x = jax.nn.relu(self.hidden(x.reshape(len(x), -1)))
        return self.head(x if self.drop is None else self.drop(x))


def _max_pool(x: jax.Array) -> jax.Array:
    """Applies 2 x 2 max pooling, dropping the last row or column of an odd size."""
    _, height, width, num_channels = x.shape
    height, width = height // 2, width // 2
    cropped = x[:, : 2 * height, : 2 * width]
    windows = cropped.reshape(len(x), height, 2, width, 2, num_channels)
    return _take_maxima(windows) if is_traced_for_cpu() else windows.max((2, 4))


def _list_corners(windows: jax.Array) -> list[jax.Array]:
    """Returns the four pixels of `[examples, rows, 2, columns, 2, channels]`."""
    return [windows[:, :, row, :, column] for row in (0, 1) for column in (0, 1)]


@jax.custom_jvp
def _take_maxima(windows: jax.Array) -> jax.Array:
    """Computes `windows.max((2, 4))` and its gradient without any reduction.

    On a CPU, XLA hands each reduction to a library, and must first store its operand.
    JAX's own gradient therefore writes several arrays as large as `windows`.
    """
    return store(functools.reduce(jnp.maximum, _list_corners(windows)))


@_take_maxima.defjvp
def _take_maxima_jvp(
    primals: tuple[jax.Array], tangents: tuple[jax.Array]
) -> tuple[jax.Array, jax.Array]:
    [windows], [d_windows] = primals, tangents
    maxima = _take_maxima(windows)
    # Equal maxima share the gradient, as they do in JAX.
    count = sum((x == maxima).astype(x.dtype) for x in _list_corners(windows))
    is_maximum = windows == jnp.expand_dims(maxima, (2, 4))
    return maxima, jnp.where(is_maximum, d_windows, 0).sum((2, 4)) / count
