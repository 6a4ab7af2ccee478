"""The operations on stacks that take the place of those on their rows."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

# The places of a stack's rows among some operands, or the place of a single array.
Slot = tuple[int, ...]


def take_row(index: int, stack: jax.Array, indices: Sequence[Any]) -> Any:
    """Returns a row of a stack. `indices` has each index, hidden from XLA."""
    if stack.ndim == 1:  # XLA reads these inside the kernel that needs them.
        return jax.lax.index_in_dim(stack, index, keepdims=False)
    return jax.lax.dynamic_index_in_dim(
        stack, indices[index], keepdims=False, allow_negative_indices=False
    )


def read_as_reshaped(stack: jax.Array) -> jax.Array:
    """Returns a stack, which a CPU's kernel reads as it would a reshaped array.

    In `a * x + b * y`, a fused multiply-add leaves one product unrounded. The compiler
    chooses it by the order in which it reads x and y, and reads an array last if it has
    to reshape it. So this keeps the last bit of an optimizer's moments.
    """
    stack = jax.lax.optimization_barrier(stack[:, None])
    return stack[:, 0]


def map_rows(compute: Callable[..., Any], *stacks: jax.Array) -> Any:
    """Like `jax.vmap(compute)(*stacks)`, with a loop."""
    return jax.lax.map(lambda rows: compute(*rows), stacks)


def gather_parts(starts: np.ndarray, shape: Sequence[int], whole: jax.Array) -> Any:
    """Returns the stack of an array's slices, given the first index of each."""

    def cut(start: Any) -> jax.Array:
        return jax.lax.dynamic_slice(whole, start, shape, allow_negative_indices=False)

    return jax.vmap(cut)(starts)


def scatter_parts(
    offsets: Sequence[np.ndarray], dim: int, shape: Sequence[int], *stacks: jax.Array
) -> jax.Array:
    """Returns the array that has the rows of some stacks at these offsets in a dim."""

    def write(whole: jax.Array, part: Any) -> tuple[jax.Array, None]:
        row, offset = part
        whole = jax.lax.dynamic_update_slice_in_dim(
            whole, row, offset, dim, allow_negative_indices=False
        )
        return whole, None

    result: jax.Array = jax.lax.empty(shape, stacks[0].dtype)
    for stack, starts in zip(stacks, offsets, strict=True):
        result, _ = jax.lax.scan(write, result, (stack, starts))
    return result


def pack_slots(slots: Sequence[Slot], arrays: Sequence[Any]) -> tuple[Any, ...]:
    """Returns the stack or the single array of each slot."""
    groups = ([arrays[index] for index in slot] for slot in slots)
    return tuple(jax.lax.stack(rows) if rows[1:] else rows[0] for rows in groups)


def unpack_slots(slots: Sequence[Slot], packed: Sequence[Any]) -> list[Any]:
    """Inverts `pack_slots`."""
    arrays: dict[int, Any] = {}
    for slot, x in zip(slots, packed, strict=True):
        arrays.update(zip(slot, jax.lax.unstack(x) if slot[1:] else [x], strict=True))
    return [arrays[index] for index in sorted(arrays)]
