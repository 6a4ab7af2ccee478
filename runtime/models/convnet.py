"""A small convolutional network."""

import itertools
import math

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.dsl.vocabulary.models import ConvNet
from diamond.runtime.models.layers import (
    CHANNEL_NORMS,
    HEAD_STD,
    Dense,
    add_broadcast,
    constant_param,
    normal_param,
)


class Conv(nnx.Module):
    """A convolution that keeps the image's size over its stride, as patches' product.

    Patches, and not a convolution operator: where each copy has its own weights
    (`jax.vmap` over a loose axis) that would become a grouped convolution, whose
    gradient takes 2 to 4 times as long on CPU.
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        *,
        size: int = 3,
        stride: int = 1,
        bias: bool = True,
    ) -> None:
        dims = ("kernel_height", "kernel_width", "channels_in", "channels_out")
        std = math.sqrt(2 / (size * size * inputs))
        self.size, self.stride = size, stride
        self.kernel = normal_param((size, size, inputs, outputs), std, dims)
        self.bias = constant_param((outputs,), 0.0, dims[3:]) if bias else None

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, height, width, inputs]` to the same with `outputs`."""
        _, height, width, _ = x.shape
        size, stride, edge = self.size, self.stride, self.size // 2
        padded = jnp.pad(x, ((0, 0), (edge, edge), (edge, edge), (0, 0)))
        shifts = [(i, j) for i in range(size) for j in range(size)]
        patches = [
            padded[:, i : i + height : stride, j : j + width : stride]
            for i, j in shifts
        ]
        stacked = jnp.concatenate(patches, axis=-1)
        flat = stacked.reshape(-1, stacked.shape[-1])
        product = flat @ self.kernel[...].reshape(flat.shape[1], -1)
        if self.bias is not None:
            product = add_broadcast(product, self.bias[...])
        return product.reshape(*stacked.shape[:3], -1)


class ConvNetModule(nnx.Module):
    """Stages of convolution, relu and 2 x 2 pooling; then a hidden dense layer."""

    def __init__(
        self,
        term: ConvNet,
        image: tuple[int, int, int],
        outputs: int,
    ) -> None:
        height, width, channels = image
        counts = [channels, *[term.channels * 2**i for i in range(term.stages)]]
        pairs = itertools.pairwise(counts)
        has_norm = term.norm != "none"
        self.stages = nnx.List(Conv(a, b, bias=not has_norm) for a, b in pairs)
        self.norms = (
            nnx.List(CHANNEL_NORMS[term.norm](num) for num in counts[1:])
            if has_norm
            else None
        )
        size = (height >> term.stages) * (width >> term.stages) * counts[-1]
        self.hidden = Dense(
            (size,),
            (term.width,),
            ("features", "mlp"),
            std=math.sqrt(2 / size),
        )
        self.drop = nnx.Dropout(term.dropout) if term.dropout else None
        std = HEAD_STD / math.sqrt(term.width)
        self.head = Dense(
            (term.width,), (outputs,), ("mlp", "classes"), std=std, wide=True
        )

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, height, width, (channels)]` to `[examples, outputs]`."""
        x = x[..., None] if x.ndim == 3 else x
        x = x.astype(self.head.kernel.dtype)
        for index, conv in enumerate(self.stages):
            if self.norms is None:
                x = _pool(jax.nn.relu(conv(x)))
            else:
                # Pooled first: the gradient of a maximum looks for the values that are
                # equal to it, and XLA may compute a norm twice with another last bit.
                x = jax.nn.relu(self.norms[index](_pool(conv(x))))
        x = jax.nn.relu(self.hidden(x.reshape(len(x), -1)))
        return self.head(x if self.drop is None else self.drop(x))


def _pool(x: jax.Array) -> jax.Array:
    """Takes the largest of each 2 x 2 square; an odd last row or column is left out."""
    examples, height, width, channels = x.shape
    height, width = height // 2, width // 2
    even = x[:, : 2 * height, : 2 * width]
    squares = even.reshape(examples, height, 2, width, 2, channels)
    return jnp.max(squares, axis=(2, 4))
