"""A flipped bit is found in an array of any type, on a CPU and on an accelerator."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from diamond.runtime.base.processes import frozen_check
from diamond.runtime.base.processes.frozen_check import find_damaged, record_checksums
from diamond.runtime.failures import DeviceError
from tests.helpers.bit_flips import flip_bit
from tests.helpers.islands import fp64 as fp64

TYPES = ["uint8", "bfloat16", "float32", "float64", "float8_e4m3fn", "complex64"]


@pytest.fixture(params=["cpu", "accelerator"])
def platform(request, monkeypatch):
    if request.param == "accelerator":
        monkeypatch.setattr(frozen_check, "HOST_PLATFORMS", ())


@pytest.mark.usefixtures("platform", "fp64")
@pytest.mark.parametrize("dtype", TYPES)
def test_every_bit_counts(dtype):
    weight = jax.device_put(np.arange(3).reshape(1, 3).astype(jnp.dtype(dtype)))
    record_checksums({"w": weight})
    for bit in range(8 * weight.nbytes):
        flip_bit(weight, bit)
        assert find_damaged({"block": {"w": weight}}) == "block/w"
        flip_bit(weight, bit)
    assert find_damaged({"w": weight}) is None


@pytest.mark.usefixtures("platform")
@pytest.mark.parametrize("other", [3, 4097, 9000], ids=["row", "column", "rest"])
def test_two_flipped_signs_in_a_later_shard_do_not_cancel(other):
    sharding = NamedSharding(Mesh(jax.devices()[:2], "x"), PartitionSpec("x"))
    weight = jax.device_put(np.ones(2 * 9001, np.float32), sharding)
    record_checksums({"w": weight})
    flip_bit(weight, 32 * other + 31, shard=1)
    flip_bit(weight, 63, shard=1)
    record_checksums({"w": weight})  # The first checksum stays.
    assert find_damaged({"w": weight}) == "w"


def test_a_damaged_array_is_not_accepted_as_newly_loaded():
    weight = jax.device_put(np.full(5, 7, np.uint8))
    record_checksums({"w": weight})
    flip_bit(weight, 0)
    assert find_damaged({"w": weight}) == "w"
    with pytest.raises(DeviceError, match="repeat the command"):
        record_checksums({"w": jax.device_put(np.array(weight))})
