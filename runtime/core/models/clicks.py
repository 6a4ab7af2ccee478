"""The built-in `clicks` model: embeddings of hashed categories, and an MLP on top."""

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.dsl.vocabulary.models import HASH_BYTES, Clicks, Mlp
from diamond.runtime.core.models.layers import Dense
from diamond.runtime.core.models.mlp import MlpModule


class ClicksModule(MlpModule):
    """An MLP of the numbers, of a table's row for each category, and their products.

    Args:
        config: The sizes of the table and of the MLP.
        num_features: Width of an example: the numbers, then the bytes of each hash.
        num_categories: Number of categorical columns, which share the table.
        num_outputs: Number of classes or targets.
    """

    def __init__(
        self, config: Clicks, num_features: int, num_categories: int, num_outputs: int
    ) -> None:
        self.num_numbers = num_features - HASH_BYTES * num_categories
        # ReLU has no gradient at zero, where a model without numbers starts.
        mlp = Mlp(config.width, config.layers, activation="silu")
        super().__init__(
            mlp, self.num_numbers + config.dim * (num_categories + 1), num_outputs
        )
        dims = "embed", "classes"
        self.shortcut = Dense(
            (config.dim,), (num_outputs,), dims, std=1.0, use_bias=False
        )
        # With zeros, a category that training has not met adds no noise.
        self.table = nnx.Embed(
            config.rows,
            config.dim,
            embedding_init=nnx.initializers.zeros,
            rngs=nnx.Rngs(0),
            embedding_metadata={"dims": ("rows", "embed")},
        )
        self.table.dtype = None  # That of the precision.

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, features]` to `[examples, outputs]`."""
        numbers, digits = jnp.split(x, [self.num_numbers], axis=1)
        digits = digits.astype(jnp.int32).reshape(len(x), -1, HASH_BYTES)
        hashes = jnp.sum(digits << 8 * jnp.arange(HASH_BYTES), axis=-1)
        rows = self.table(hashes % self.table.num_embeddings)
        # The sum of the products of all pairs, as in a factorization machine. An MLP
        # takes long to learn a product by itself.
        pairs = (rows.sum(axis=1) ** 2 - (rows**2).sum(axis=1)) / 2
        inputs = [numbers.astype(rows.dtype), rows.reshape(len(x), -1), pairs]
        return super().__call__(jnp.hstack(inputs)) + self.shortcut(pairs)
