"""Outer axes cross machines and slices, and inner axes stay within them."""

import itertools
from dataclasses import dataclass

import numpy as np
import pytest
from jax.experimental import mesh_utils

from diamond.compiler.backend.device_grid import arrange_devices


@dataclass(frozen=True)
class Device:
    id: int
    process_index: int
    slice_index: int
    platform: str = "gpu"
    device_kind: str = "A100"
    coords: tuple = ()
    core_on_chip: int = 0


def gpus(machines, per_process=2):
    """Returns devices by rank. XLA numbers them machine by machine."""
    places = itertools.product(enumerate(machines), range(per_process))
    return [
        Device(100 * machine + 10 * rank + i, rank, machine)
        for (rank, machine), i in places
    ]


def tpus(num_slices, shape=(2, 2, 4), kind="TPU v4"):
    """Returns the chips of some slices, four to a host."""
    chips = [(x, y, z) for z, y, x in np.ndindex(shape[::-1])]
    places = itertools.product(range(num_slices), chips)
    return [
        Device(i, i // 4, index, "tpu", kind, coords)
        for i, (index, coords) in enumerate(places)
    ]


def read(name, grid):
    return np.vectorize(lambda device: getattr(device, name))(grid).tolist()


def test_ranks_that_alternate_between_machines_are_grouped():
    grid = arrange_devices((2, 4), gpus([0, 1, 0, 1]))
    assert read("process_index", grid) == [[0, 0, 2, 2], [1, 1, 3, 3]]


def test_the_order_of_ranks_counts_and_not_that_of_ids():
    grid = arrange_devices((2, 2), gpus([1, 0]))
    assert read("process_index", grid) == [[0, 0], [1, 1]]


def test_processes_with_private_files_stay_in_their_order():
    grid = arrange_devices((4, 2), gpus([0, 1, 0, 1]), by_process=True)
    assert read("process_index", grid) == [[0, 0], [1, 1], [2, 2], [3, 3]]


def test_machines_of_unequal_size():
    grid = arrange_devices((2, 3), gpus([0, 1, 1]))
    assert read("slice_index", grid) == [[0, 0, 1], [1, 1, 1]]


@pytest.mark.parametrize(
    ("sizes", "within", "across"),
    [
        ((2, 4, 4), (1, 4, 4), (2, 1, 1)),
        ((8, 4), (4, 4), (2, 1)),
        ((4, 4), (4, 4), (1, 1)),
        ((2, 8, 4), (1, 4, 4), (2, 2, 1)),
    ],
)
def test_tpu_slices_follow_their_wiring(sizes, within, across):
    devices = tpus(np.prod(across))
    grid = arrange_devices(sizes, devices)
    expected = mesh_utils.create_hybrid_device_mesh(within, across, devices)
    assert read("id", grid) == read("id", expected)
    assert list(grid.flat) != devices


def test_an_axis_may_split_a_ring_of_the_torus():
    devices = tpus(1, (4, 4, 4))
    assert set(arrange_devices((2, 32), devices).flat) == set(devices)


def test_part_of_a_tpu_slice():
    devices = tpus(1)[:6]
    assert list(arrange_devices((2, 3), devices).flat) == devices


def test_a_tpu_host_with_private_files_holds_its_own_site():
    grid = arrange_devices((4, 4), tpus(1), by_process=True)
    assert read("process_index", grid) == [[rank] * 4 for rank in range(4)]
