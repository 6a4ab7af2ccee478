"""What is not finite is found wherever it lies, and only where it was not before."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding, PartitionSpec

from diamond.compiler.backend.compat import make_mesh
from diamond.runtime.base.processes import finite_check
from diamond.runtime.base.processes.finite_check import FiniteCheck


@pytest.fixture(autouse=True, params=[0, 1000], ids=["on_device", "on_host"])
def both_paths(request, monkeypatch):
    monkeypatch.setattr(finite_check, "MAX_VALUES_ON_HOST", request.param)
    monkeypatch.setattr(finite_check, "HOST_PLATFORMS", ())


def state_with(name=None, place=0, value=np.nan):
    """Arrays on two meshes, on the host, and some that cannot be infinite."""
    devices = jax.devices()
    here = make_mesh((2, 2), ("a", "b"), devices[:4])
    there = make_mesh((2, 2), ("a", "b"), devices[4:8])
    arrays = {
        "cut": np.zeros((4, 4), np.float32),
        "equal": np.zeros(3, jnp.bfloat16),
        "least": np.full((), np.inf, np.float32),
        "beside": np.zeros((2, 3), np.float32),
        "host": np.zeros(5),
    }
    if name is not None:
        arrays[name].reshape(-1)[place] = value
    where = {
        "cut": NamedSharding(here, PartitionSpec("a", "b")),
        "equal": NamedSharding(here, PartitionSpec()),
        "least": NamedSharding(here, PartitionSpec()),
        "beside": NamedSharding(there, PartitionSpec("a")),
    }
    placed = {key: jax.device_put(arrays[key], where[key]) for key in where}
    key, empty = jax.random.key(0), np.zeros((0, 2))
    return {**arrays, **placed, "key": key, "step": 3, "empty": empty}


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize(
    ("name", "place"),
    [("cut", 0), ("cut", 15), ("equal", 1), ("beside", 5), ("host", 4)],
)
def test_a_value_that_is_not_finite_is_named(name, place, value):
    check = FiniteCheck(state_with())
    assert check.find_non_finite(state_with()) is None
    assert check.find_non_finite(state_with(name, place, value)) == name


def test_what_was_infinite_at_the_start_may_be_so_and_may_not_be_nan():
    check = FiniteCheck(state_with())
    assert check.find_non_finite(state_with()) is None
    assert check.find_non_finite(state_with("least", value=1.0)) is None
    assert check.find_non_finite(state_with("least", value=np.nan)) == "least"


def test_arrays_on_cpus_are_checked_without_compiling(monkeypatch):
    monkeypatch.undo()
    monkeypatch.setattr(finite_check, "MAX_VALUES_ON_HOST", 0)
    monkeypatch.delattr(finite_check, "_build_flags_fn")
    assert FiniteCheck(state_with()).find_non_finite(state_with("cut", 15)) == "cut"
