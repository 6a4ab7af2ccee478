"""Defines an optimizer state that holds hyperparameters, such as the learning rate.

These *numbers* are stored as bits. Whatever averages optimizer state leaves integers
alone, so no exchange sends or rounds them.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from jax.experimental import multihost_utils
from numpy.typing import ArrayLike


class VariedState(NamedTuple):
    """An optimizer's state and numbers. The field names are checkpoint keys.

    Attributes:
        numbers: For each path as in `--set`, the bits of a float as an unsigned scalar.
        inner: The state that the optimizer has with constant numbers.
    """

    numbers: dict[str, Any]
    inner: optax.OptState


def read_numbers(state: optax.OptState) -> dict[str, np.ndarray]:
    """Returns the numbers in force by path, each with the state's replica dims.

    With several processes, all must call it.

    Example:
        >>> read_numbers(VariedState({"lr": np.float32(0.5).view(np.uint32)}, ()))
        {'lr': array(0.5, dtype=float32)}
    """
    numbers = {}
    for path, bits in (state.numbers if isinstance(state, VariedState) else {}).items():
        if isinstance(bits, jax.Array) and not bits.is_fully_addressable:
            bits = multihost_utils.process_allgather(bits, tiled=True)
        numbers[path] = np.asarray(bits).view(f"f{bits.dtype.itemsize}")
    return numbers


def replace_numbers(state: optax.OptState, values: Mapping[str, ArrayLike]) -> Any:
    """Returns `state` with other numbers, which are in force from the next step.

    Shapes and shardings are kept, so that no step is compiled again.

    Args:
        state: The `optimizer` of a training state.
        values: By path, one number, or one for each member of the outermost axis.

    Raises:
        KeyError: If the state does not hold a path.
    """
    numbers = dict(state.numbers) if isinstance(state, VariedState) else {}
    for path, value in values.items():
        old = numbers[path]
        floats = np.asarray(value, f"f{old.dtype.itemsize}")
        # Broadcasting aligns the last dims, and the outermost axis has the first.
        bits = np.broadcast_to(floats.T, old.shape[::-1]).T.copy().view(old.dtype)
        if isinstance(old, jax.Array):
            bits = jax.make_array_from_callback(
                old.shape, old.sharding, bits.__getitem__
            )
        numbers[path] = bits
    return state._replace(numbers=numbers) if values else state
