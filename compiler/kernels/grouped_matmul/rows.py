"""The choices of tokens as rows that are sorted by expert, in whichever layout.

A *choice* is one token's selection of one expert. Each of T tokens makes k of them.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from diamond.compiler.kernels.grouped_matmul.slots import ExpertSlots
from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.compiler.kernels.quantized_matmul.linear import Kernel
from diamond.compiler.kernels.remat_names import EXPERT_PRODUCT
from diamond.compiler.plan.scopes import name_rows_scope

# A kernel with a side of at most this size is narrow, as those of LoRA are.
MAX_NARROW_SIDE = 32


class ExpertRows(NamedTuple):
    """The rows of a layout, which come in tiles of `slots.capacity`.

    Attributes:
        slots: The row of each choice, and the choice in each row.
        owners: The expert of each tile, or the number of experts if it is empty.
        num_choices: The most rows that are no padding.
        product: Takes the three arguments of `multiply`, all by position.
    """

    slots: ExpertSlots
    owners: jax.Array
    num_choices: int
    product: Callable[[jax.Array, Kernel, bool], jax.Array]

    def dispatch(self, tokens: jax.Array) -> jax.Array:
        """Copies tokens into their rows: `[T, width]` -> `[rows, width]`."""
        return self.slots.dispatch(tokens).reshape(-1, tokens.shape[1])

    def multiply(
        self, rows: jax.Array, kernels: Kernel, *, transposed: bool = False
    ) -> jax.Array:
        """Multiplies each row by its expert's kernel: `[rows, m]` -> `[rows, n]`.

        Args:
            rows: The inputs, in the order of `dispatch`.
            kernels: `[E, m, n]`, or `[E, n, m]` if they are `transposed`.
            transposed: Whether a kernel's outputs come first, as they do in PyTorch.
        """
        with jax.named_scope(name_rows_scope(self.num_choices, len(rows))):
            y = self.product(rows, kernels.astype(rows.dtype), transposed)
        # LoRA's second product is as large as its layer's, at a fraction of the work,
        # so `remat = products` is not told to save it.
        is_cheap = rows.shape[1] <= MAX_NARROW_SIDE < y.shape[1]
        return y if is_cheap else checkpoint_name(y, EXPERT_PRODUCT)

    def select(self, vectors: jax.Array) -> jax.Array:
        """Gives each row its expert's bias or the like: `[E, n]` -> `[rows, n]`."""
        # A vector's gradient sums over all rows of its expert, which needs fp32.
        of_tiles = jnp.take(widen_to_fp32(vectors), self.owners, axis=0, mode="clip")
        return jnp.repeat(of_tiles, self.slots.capacity, axis=0).astype(vectors.dtype)

    def combine(self, rows: jax.Array) -> jax.Array:
        """Adds up each token's rows: `[rows, width]` -> `[T, width]`."""
        return self.slots.add_up(rows)


def sort_choices(experts: jax.Array, num_experts: int) -> tuple[jax.Array, ...]:
    """Returns each expert's load, the sorted choices, and where each of those was.

    An expert's choices keep their order. Those of no expert come last, and are no load.
    """
    loads = jnp.zeros(num_experts, jnp.int32).at[experts].add(1, mode="drop")
    places = jnp.arange(len(experts), dtype=jnp.int32)
    return loads, *jax.lax.sort((experts, places), num_keys=1)


def multiply_plainly(x: jax.Array, kernels: jax.Array, choices: jax.Array) -> jax.Array:
    """Defines what `dispatch`, `multiply` and `combine` compute together.

    Example:
        >>> x, kernels = jnp.array([[1.0], [2.0]]), jnp.array([[[10.0]], [[100.0]]])
        >>> multiply_plainly(x, kernels, jnp.array([[1], [0]])).ravel().tolist()
        [100.0, 20.0]
    """
    return jnp.einsum("tm,tkmn->tn", x, kernels[choices])
