"""The selection within tiles, and the packing of what it finds."""

import jax
import numpy as np
import pytest

from diamond.compiler.exchange.payloads import elias_fano
from diamond.compiler.exchange.payloads.selection import select_largest, to_indices


def _hard_tiles(size, dtype):
    """Returns rows that are random, full of ties, mostly zero, wide and not finite."""
    rng = np.random.default_rng(size)
    normal = rng.standard_normal((8, size)).astype(dtype)
    normal[1] = np.round(normal[1])
    normal[2] *= rng.random(size) < 0.01
    normal[3], normal[4] = 0, -1
    normal[5] *= 10 ** rng.uniform(-30, 30, size)
    normal[6, rng.permutation(size)[:3]] = np.nan, np.inf, -np.inf
    normal[7, ::2] = np.array(-1, f"int{8 * normal.itemsize}").view(dtype)  # a NaN
    normal[7, 1::4] = np.nan
    return normal


@pytest.mark.fast_cases("4096-128-float32", "189-100-float64")
@pytest.mark.parametrize(
    ("size", "k", "dtype"),
    [
        (4096, 128, "float32"),
        (189, 100, "float64"),
        (4096, 1, "float32"),
        (4096, 4095, "float32"),
        (16384, 300, "float32"),
        (67, 5, "float32"),
        (64, 2, "float32"),
    ],
)
def test_the_largest_are_found_and_survive_packing(size, k, dtype) -> None:
    tiles = _hard_tiles(size, dtype)
    low_bits, _ = elias_fano.choose_split(size, k)

    @jax.jit
    def select_and_pack(tiles):
        slots = select_largest(tiles, k)
        planes = elias_fano.pack_planes(slots, low_bits)
        low = elias_fano.unpack_planes(planes, low_bits, slots.shape)
        bitmaps = elias_fano.make_bitmaps(slots, size)
        return to_indices(elias_fano.join_indices(low, bitmaps, size), size)

    with jax.enable_x64(dtype == "float64"):
        indices = np.sort(select_and_pack(tiles))
    order = np.lexsort((-np.abs(tiles), ~np.isnan(tiles)), axis=1)
    np.testing.assert_array_equal(indices, np.sort(order[:, :k]))
