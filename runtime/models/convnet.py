"""The built-in `convnet` model, and the convolution layer it shares with `resnet`.

Images are channels-last. Constructors create placeholder weights, which
`layers.init_weights` then samples. Attribute names are checkpoint keys.
"""

import itertools
import math

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.dsl.vocabulary.models import ConvNet
from diamond.runtime.models import layers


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
        y = jax.lax.conv_general_dilated(
            x,
            self.kernel[...],
            window_strides=(self.stride,) * 2,
            padding=[(self.kernel_size // 2,) * 2] * 2,
            dimension_numbers=("NHWC", "HWIO", "NHWC"),
        )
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
            if self.norms is None:
                x = jax.nn.relu(_max_pool(conv(x)))  # The order changes only the time.
            else:
                # Pool before normalizing. The gradient of `max` compares values for
                # equality, and XLA may recompute a norm with different rounding.
                x = jax.nn.relu(self.norms[index](_max_pool(conv(x))))
        x = jax.nn.relu(self.hidden(x.reshape(len(x), -1)))
        return self.head(x if self.drop is None else self.drop(x))


def _max_pool(x: jax.Array) -> jax.Array:
    """Applies 2 x 2 max pooling, dropping the last row or column of an odd size."""
    _, height, width, num_channels = x.shape
    height, width = height // 2, width // 2
    cropped = x[:, : 2 * height, : 2 * width]
    windows = cropped.reshape(len(x), height, 2, width, 2, num_channels)
    return jnp.max(windows, axis=(2, 4))
