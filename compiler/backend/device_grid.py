"""Lays devices out on a mesh: outer axes across machines, inner axes within them.

XLA calls a set of devices with a fast network of their own a *slice*. It is a TPU slice
or an NVLink domain, and otherwise one machine. The slices fill the mesh in row-major
order, so the outermost axes are the ones that cross the slow links.
"""

import math
from collections.abc import Hashable, Sequence
from typing import Any

import jax
import numpy as np
from jax.experimental import mesh_utils


def arrange_devices(
    sizes: tuple[int, ...], devices: Sequence[jax.Device], *, by_process: bool = False
) -> np.ndarray[Any, Any]:
    """Returns `devices` as an array of shape `sizes`.

    Slices keep the order in which they first appear in `devices`. So do the devices of
    a slice, except on TPUs, where they follow the wiring of the chips.

    Args:
        sizes: Size of each mesh axis, outermost first.
        devices: As many devices as the mesh has.
        by_process: Whether to treat each process as a slice, so that the processes fill
            the mesh in their given order, wherever they run.

    Example:
        >>> arrange_devices((1, 1), jax.devices()[:1]).shape
        (1, 1)
    """
    slices: dict[Hashable, list[jax.Device]] = {}
    for device in devices:
        # Devices have no `slice_index` in a single process.
        key = device.process_index if by_process else getattr(device, "slice_index", 0)
        slices.setdefault(key, []).append(device)
    ordered = []
    for members in slices.values():
        ordered += _follow_topology(_find_block(sizes, len(members)), members)
    return np.array(ordered, dtype=object).reshape(sizes)


def _find_block(sizes: tuple[int, ...], num_devices: int) -> tuple[int, ...]:
    """Returns the shape that so many consecutive devices have on the mesh.

    Example:
        >>> _find_block((4, 2, 4), 16), _find_block((2, 3), 2)
        ((2, 2, 4), (2,))
    """
    for axis, size in enumerate(sizes):
        num_rows, rest = divmod(num_devices, math.prod(sizes[axis + 1 :]))
        if not rest and size % num_rows == 0:
            return (num_rows, *sizes[axis + 1 :])
    return (num_devices,)  # They form no rectangle.


def _follow_topology(
    block: tuple[int, ...], devices: list[jax.Device]
) -> list[jax.Device]:
    """Returns the devices of one slice in the best row-major order for `block`."""
    # For GPUs, JAX would sort by id, which need not be the order of the processes.
    if devices[0].platform != "tpu":
        return devices
    # Splitting a ring of the torus among mesh axes costs bandwidth, so it comes second.
    for may_split in (False, True):
        try:
            grid = mesh_utils.create_device_mesh(
                block, devices, allow_split_physical_axes=may_split
            )
        # JAX raises these if it cannot lay this mesh on the devices.
        except AssertionError, NotImplementedError:
            continue
        return list(grid.flat)
    return devices  # Part of a slice, which is no cuboid. Any order is correct.
