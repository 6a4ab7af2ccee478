"""The built-in `mlp` model, a multilayer perceptron.

It supports tensor parallelism over the hidden units and feature parallelism over the
input columns. The constructor creates placeholder weights, which `layers.init_weights`
then samples. Attribute names are checkpoint keys.
"""

import math

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.dsl.vocabulary.models import Mlp
from diamond.runtime.core.models.layers import (
    Dense,
    apply_dropout,
    make_channel_norms,
    make_head,
)

ACTIVATIONS = {
    "relu": jax.nn.relu,
    "gelu": jax.nn.gelu,
    "silu": jax.nn.silu,
    "tanh": jnp.tanh,
}
# An initial weight variance of gain / fan_in preserves the scale of activations across
# layers (He et al. 2015, arXiv 1502.01852).
GAINS = {"relu": 2.0, "gelu": 2.0, "silu": 2.0, "tanh": 1.0}


class MlpModule(nnx.Module):
    """Hidden layers of `dropout(activation(norm(dense(x))))`, then a linear head.

    Args:
        config: Depth, width, activation, and the optional norm and dropout.
        num_features: Number of features in a flattened, unsharded example.
        num_outputs: Number of classes or regression targets.
        axes: Device groups that shard the layers. A sharded module must be called
            inside `shard_map`.
    """

    def __init__(
        self,
        config: Mlp,
        num_features: int,
        num_outputs: int,
        axes: ModelAxes = UNSHARDED,
    ) -> None:
        self.activation = config.activation
        fan_in, in_dim = num_features, "features"
        layers = []
        for index in range(config.layers):
            # Tensor parallelism shards `mlp` dims but not `embed` dims. Alternating
            # them pairs each column-parallel layer with a row-parallel one.
            out_dim = "embed" if index % 2 else "mlp"
            std = math.sqrt(GAINS[config.activation] / fan_in)
            layers.append(
                Dense((fan_in,), (config.width,), (in_dim, out_dim), std=std, axes=axes)
            )
            fan_in, in_dim = config.width, out_dim
        self.hidden = nnx.List(layers)
        self.norms = make_channel_norms(config.norm, [config.width] * config.layers)
        self.drop = nnx.Dropout(config.dropout) if config.dropout else None
        self.head = make_head(fan_in, num_outputs, (in_dim, "classes"), axes)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Flattens `[examples, ...]` and returns `[examples, outputs]`."""
        x = x.reshape(len(x), -1).astype(self.head.kernel.dtype)
        for index, layer in enumerate(self.hidden):
            x = layer(x)
            if self.norms is not None:
                x = self.norms[index](x)
            x = ACTIVATIONS[self.activation](x)
            x = apply_dropout(self.drop, x, layer.column_group)
        return self.head(x)
