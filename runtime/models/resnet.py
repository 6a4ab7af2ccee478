"""A residual network for images.

    x <- relu(norm(conv(relu(norm(conv(x))))) + way(x))

over pairs of 3 x 3 convolutions, where `way` is x itself, or a 1 x 1 convolution where
a stage halves the image and doubles the channels. Then the mean over the image, and a
dense layer.

Reference: He, Zhang, Ren, Sun, "Deep residual learning for image recognition", arXiv
1512.03385, 2015; this is its network for small images, whose way past a block of other
size is a convolution, too.
"""

import math

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.parallelism.layers.precision import widen_to_fp32
from diamond.dsl.vocabulary.models import ResNet
from diamond.runtime.models.convnet import Conv
from diamond.runtime.models.layers import CHANNEL_NORMS, HEAD_STD, Dense


class NormedConv(nnx.Module):
    """A convolution without bias, and the norm after it, which has one."""

    def __init__(
        self, inputs: int, outputs: int, norm: str, *, size: int = 3, stride: int = 1
    ) -> None:
        self.conv = Conv(inputs, outputs, size=size, stride=stride, bias=False)
        self.norm = CHANNEL_NORMS[norm](outputs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, height, width, inputs]` to the same with `outputs`."""
        normal: jax.Array = self.norm(self.conv(x))
        return normal


class ResidualBlock(nnx.Module):
    """Two convolutions beside a way past them."""

    def __init__(self, inputs: int, outputs: int, norm: str, stride: int) -> None:
        self.first = NormedConv(inputs, outputs, norm, stride=stride)
        self.second = NormedConv(outputs, outputs, norm)
        self.way = (
            NormedConv(inputs, outputs, norm, size=1, stride=stride)
            if inputs != outputs
            else None
        )

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, height, width, inputs]` to the same with `outputs`."""
        y = self.second(jax.nn.relu(self.first(x)))
        return jax.nn.relu(y + (x if self.way is None else self.way(x)))


class ResNetModule(nnx.Module):
    """Stages of residual blocks, the mean over the image, and the head."""

    def __init__(self, term: ResNet, channels: int, outputs: int) -> None:
        self.stem = NormedConv(channels, term.channels, term.norm)
        blocks, width = [], term.channels
        for stage in range(term.stages):
            for block in range(term.blocks):
                begins_stage = stage > 0 and block == 0
                new_width = width * 2 if begins_stage else width
                stride = 2 if begins_stage else 1
                blocks.append(ResidualBlock(width, new_width, term.norm, stride))
                width = new_width
        self.blocks = nnx.List(blocks)
        self.drop = nnx.Dropout(term.dropout) if term.dropout else None
        std = HEAD_STD / math.sqrt(width)
        self.head = Dense((width,), (outputs,), ("mlp", "classes"), std=std, wide=True)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, height, width, (channels)]` to `[examples, outputs]`."""
        x = x[..., None] if x.ndim == 3 else x
        x = jax.nn.relu(self.stem(x.astype(self.head.kernel.dtype)))
        for block in self.blocks:
            x = block(x)
        x = jnp.mean(widen_to_fp32(x), axis=(1, 2)).astype(x.dtype)
        return self.head(x if self.drop is None else self.drop(x))
