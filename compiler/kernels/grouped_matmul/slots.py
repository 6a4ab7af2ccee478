"""Moves tokens to the rows of their experts and back, by gathers in both passes.

T tokens each choose k of E experts, and each expert has C slots for such choices.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import custom_vjp


class ExpertSlots(NamedTuple):
    """A two-way mapping between the T k routing choices and the E C expert slots.

    Missing entries are out-of-range indices, so that gathers fill them with zeros.

    Attributes:
        slot_of_choice: Slot index of each choice, `int32[T, k]`, or E C if dropped.
        choice_in_slot: Row-major index into `[T, k]` of each slot's choice,
            `int32[E C]`, or T k if the slot is empty.
        capacity: Number of slots per expert, C.
    """

    slot_of_choice: jax.Array
    choice_in_slot: jax.Array
    capacity: int

    @property
    def has_slot(self) -> jax.Array:
        """Whether each choice has a slot, `bool[T, k]`."""
        return self.slot_of_choice < len(self.choice_in_slot)

    def dispatch(self, tokens: jax.Array) -> jax.Array:
        """Puts tokens into slots: `[T, width]` -> `[E, C, width]`, zeros if empty."""
        top_k = self.slot_of_choice.shape[1]
        token_in_slot = self.choice_in_slot // top_k
        dispatched = _take_rows(tokens, token_in_slot, self.slot_of_choice)
        return dispatched.reshape(-1, self.capacity, dispatched.shape[1])

    def combine(self, outputs: jax.Array, weights: jax.Array) -> jax.Array:
        """Returns each token's weighted sum of expert outputs, `[T, width]`.

        Args:
            outputs: Expert outputs, `[E, C, width]`.
            weights: Router weights, `[T, k]`. Dropped choices contribute zero.
        """
        slot_outputs = outputs.reshape(-1, outputs.shape[2])
        slots = self.slot_of_choice.reshape(-1)
        gathered = _take_rows(slot_outputs, slots, self.choice_in_slot[:, None])
        return jnp.einsum("tk,tkw->tw", weights, gathered.reshape(*weights.shape, -1))

    def spread(self, weights: jax.Array) -> jax.Array:
        """Gives each slot the weight of its choice: `[T, k]` -> `[E C, 1]`."""
        readers = self.slot_of_choice.reshape(-1, 1)
        return _take_rows(weights.reshape(-1, 1), self.choice_in_slot, readers)

    def add_up(self, outputs: jax.Array) -> jax.Array:
        """Like `combine`, for `[E C, width]` outputs that are already weighted."""
        token_in_slot = self.choice_in_slot // self.slot_of_choice.shape[1]
        return _add_rows(outputs, self.slot_of_choice, token_in_slot)


@custom_vjp
def _take_rows(x: jax.Array, rows: jax.Array, inverse: jax.Array) -> jax.Array:
    """Gathers `x[rows]`, with zeros for out-of-range indices.

    The custom VJP is also a gather. JAX's default is a scatter-add, which is slow, and
    nondeterministic on GPUs.

    Args:
        x: Source array, `[n, width]`.
        rows: Source row of each output row, `int32[m]`.
        inverse: Output rows that read each source row, `int32[n, max_reads]`, padded
            with m.
    """
    return jnp.take(x, rows, axis=0, mode="fill", fill_value=0)


def _take_rows_bwd(inverse: jax.Array, grad: jax.Array) -> tuple[jax.Array, None, None]:
    grad_per_read = jnp.take(grad, inverse, axis=0, mode="fill", fill_value=0)
    return grad_per_read.sum(axis=1), None, None


_take_rows.defvjp(
    lambda x, rows, inverse: (_take_rows(x, rows, inverse), inverse), _take_rows_bwd
)


@custom_vjp
def _add_rows(x: jax.Array, rows: jax.Array, inverse: jax.Array) -> jax.Array:
    """Sums `x[rows[i]]` for each i. This is the transpose of `_take_rows`."""
    return _take_rows_bwd(rows, x)[0]


_add_rows.defvjp(
    lambda x, rows, inverse: (_add_rows(x, rows, inverse), (inverse, rows)),
    lambda indices, grad: (_take_rows(grad, *indices), None, None),
)
