"""The multilayer perceptron."""

import math

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.dsl.vocabulary.models import Mlp
from diamond.runtime.models.layers import CHANNEL_NORMS, HEAD_STD, Dense

ACTIVATIONS = {
    "relu": jax.nn.relu,
    "gelu": jax.nn.gelu,
    "silu": jax.nn.silu,
    "tanh": jnp.tanh,
}
# Weights have variance gain / inputs, which keeps the size of activations over layers
# (He et al. 2015, arXiv 1502.01852).
GAINS = {"relu": 2.0, "gelu": 2.0, "silu": 2.0, "tanh": 1.0}


class MlpModule(nnx.Module):
    """Dense layers with an activation between them; the input is flattened first.

    Hidden dims are named `mlp` and `embed` by turns, so that tensor parallelism can
    cut one layer by columns and the next by rows.
    """

    def __init__(
        self, term: Mlp, inputs: int, outputs: int, axes: ModelAxes = UNSHARDED
    ) -> None:
        self.activation = term.activation
        sizes = [inputs, *[term.width] * term.layers]
        names = ["features", *[("mlp", "embed")[i % 2] for i in range(term.layers)]]
        gain = GAINS[term.activation]
        self.hidden = nnx.List(
            Dense(
                (sizes[i],),
                (sizes[i + 1],),
                (names[i], names[i + 1]),
                std=math.sqrt(gain / sizes[i]),
                axes=axes,
            )
            for i in range(term.layers)
        )
        self.norms = (
            nnx.List(CHANNEL_NORMS[term.norm](term.width) for _ in range(term.layers))
            if term.norm != "none"
            else None
        )
        self.drop = nnx.Dropout(term.dropout) if term.dropout else None
        self.head = Dense(
            sizes[-1:],
            (outputs,),
            (names[-1], "classes"),
            std=HEAD_STD / math.sqrt(sizes[-1]),
            wide=True,
            axes=axes,
        )

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, ...]` to `[examples, outputs]`."""
        x = x.reshape(len(x), -1).astype(self.head.kernel.dtype)
        for index, layer in enumerate(self.hidden):
            x = layer(x) if self.norms is None else self.norms[index](layer(x))
            x = ACTIVATIONS[self.activation](x)
            x = x if self.drop is None else self.drop(x)
        return self.head(x)
