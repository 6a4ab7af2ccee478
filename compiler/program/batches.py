"""Validates batches and places them on the mesh."""

from typing import Any

import jax
import numpy as np
from jax.sharding import Sharding

Index = tuple[slice, ...]


def find_local_rows(shape: tuple[int, ...], sharding: Sharding) -> slice:
    """Returns the rows of a global array that the devices of this process hold.

    If these are not contiguous, the rows between them are included.

    Example:
        >>> home = jax.sharding.SingleDeviceSharding(jax.devices()[0])
        >>> find_local_rows((4, 2), home)
        slice(0, 4, None)
    """
    indices = sharding.addressable_devices_indices_map(shape).values()
    spans = [index[0].indices(shape[0])[:2] for index in indices if index]
    return slice(min(first for first, _ in spans), max(end for _, end in spans))


def put_global_array(
    array: Any, shape: tuple[int, ...], sharding: Sharding
) -> jax.Array:
    """Puts a global array on its devices; each process fills its own devices.

    Args:
        array: The whole array, or this process's `find_local_rows` of it. A `jax.Array`
            is whole.
        shape: The shape of the whole array.
        sharding: Its sharding.

    Example:
        >>> home = jax.sharding.SingleDeviceSharding(jax.devices()[0])
        >>> put_global_array(np.ones((4, 2)), (4, 2), home).shape
        (4, 2)
    """
    if sharding.is_fully_addressable or isinstance(array, jax.Array):
        global_array: jax.Array = jax.device_put(array, sharding)
        return global_array
    rows = np.asarray(array)
    offset = 0 if rows.shape == shape else find_local_rows(shape, sharding).start

    def select_part(index: Index | None) -> np.ndarray[Any, Any]:
        assert index is not None
        first, end, _ = index[0].indices(shape[0])
        return rows[(slice(first - offset, end - offset), *index[1:])]

    return jax.make_array_from_callback(shape, sharding, select_part)
