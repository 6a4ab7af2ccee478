"""The built-in `resnet` model, a residual network for small images.

This follows the CIFAR-10 architecture of the paper, but uses projection shortcuts in
the blocks that downsample. Images are channels-last. Constructors create placeholder
weights, which `layers.init_weights` then samples.

Reference: He, Zhang, Ren, Sun, "Deep residual learning for image recognition", arXiv
1512.03385, 2015.
"""

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.dsl.vocabulary.models import ResNet
from diamond.runtime.core.models.convnet import Conv
from diamond.runtime.core.models.layers import CHANNEL_NORMS, make_head


class NormedConv(nnx.Module):
    """A convolution followed by a normalization layer, which supplies the bias."""

    def __init__(
        self,
        in_channels: int,
        out_channels: int,
        norm: str,
        *,
        kernel_size: int = 3,
        stride: int = 1,
    ) -> None:
        self.conv = Conv(
            in_channels,
            out_channels,
            kernel_size=kernel_size,
            stride=stride,
            use_bias=False,
        )
        self.norm = CHANNEL_NORMS[norm](out_channels)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[n, h, w, in_channels]` to `[n, h/stride, w/stride, out_channels]`."""
        y: jax.Array = self.norm(self.conv(x))
        return y


class ResidualBlock(nnx.Module):
    """A basic block: `relu(norm(conv(relu(norm(conv(x))))) + shortcut(x))`.

    Args:
        in_channels: Number of input channels.
        out_channels: Number of output channels. The shortcut is the identity if this
            equals `in_channels`, and a 1 x 1 convolution otherwise.
        norm: `batchnorm` or `layernorm`.
        stride: Downsampling factor. Must be 1 with an identity shortcut.
    """

    def __init__(
        self, in_channels: int, out_channels: int, norm: str, stride: int
    ) -> None:
        self.first = NormedConv(in_channels, out_channels, norm, stride=stride)
        self.second = NormedConv(out_channels, out_channels, norm)
        # The projection shortcut. The name `way` is fixed because it is a checkpoint
        # key.
        self.way = (
            NormedConv(in_channels, out_channels, norm, kernel_size=1, stride=stride)
            if in_channels != out_channels
            else None
        )

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[n, h, w, in_channels]` to `[n, h/stride, w/stride, out_channels]`."""
        y = self.second(jax.nn.relu(self.first(x)))
        shortcut = x if self.way is None else self.way(x)
        return jax.nn.relu(y + shortcut)


class ResNetModule(nnx.Module):
    """A 3 x 3 stem, stages of residual blocks, global average pooling and a head.

    Args:
        config: Architecture hyperparameters.
        in_channels: Number of channels of the input images.
        num_outputs: Number of classes or regression targets.
    """

    def __init__(self, config: ResNet, in_channels: int, num_outputs: int) -> None:
        self.stem = NormedConv(in_channels, config.channels, config.norm)
        blocks = []
        width = config.channels
        for stage_index in range(config.stages):
            for block_index in range(config.blocks):
                # Later stages start by halving the resolution and doubling the width.
                stride = 2 if stage_index > 0 and block_index == 0 else 1
                blocks.append(ResidualBlock(width, width * stride, config.norm, stride))
                width *= stride
        self.blocks = nnx.List(blocks)
        self.drop = nnx.Dropout(config.dropout) if config.dropout else None
        self.head = make_head(width, num_outputs, ("mlp", "classes"))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, height, width, (channels)]` to `[examples, outputs]`."""
        x = x[..., None] if x.ndim == 3 else x
        x = jax.nn.relu(self.stem(x.astype(self.head.kernel.dtype)))
        for block in self.blocks:
            x = block(x)
        # Pool in fp32, since a sum over all pixels is inaccurate in bf16.
        x = jnp.mean(widen_to_fp32(x), axis=(1, 2)).astype(x.dtype)
        return self.head(x if self.drop is None else self.drop(x))
