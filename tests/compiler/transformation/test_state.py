"""An exchange's state that leaves `shard_map` at every step, and is saved."""

import copy
import pickle
import warnings

import jax
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from diamond import exchange
from diamond.compiler.backend.compat import make_mesh
from diamond.dsl.vocabulary import Int8, Nesterov, PowerSgd, TopK

N = 2
VALUES = np.random.default_rng(0).normal(size=(N, 8, 8)).astype(np.float32)
WARNING = r"differs between devices.*`P\(axis\)`"
UNEQUAL = {
    "residual": exchange.synchronous("data", compression=Int8(block=8), size=N),
    "topk": exchange.synchronous("data", compression=TopK(0.1), size=N),
    "late": exchange.local("data", every=11, compression=Int8(block=8), size=N),
    "stale": exchange.stale_synchronous("data", size=N),
}
EQUAL = {
    "pipelined": exchange.pipelined("data", size=N),
    "no_feedback": exchange.synchronous(
        "data", compression=PowerSgd(1, feedback=False), size=N
    ),
    "anchor": exchange.local("data", every=2, outer=Nesterov(), size=N),
}


def make_step(transformation, spec):
    """Returns `state -> (values, state)`. With a sharded spec, states are stacked."""
    is_stacked = spec == P("data")

    def step(state, values):
        state = jax.tree.map(lambda x: x[0], state) if is_stacked else state
        values, state = transformation.update(values[0], state)
        state = jax.tree.map(lambda x: x[None], state) if is_stacked else state
        return values[None], state

    mesh = make_mesh((N,), ("data",), jax.devices()[:N])
    specs = {"in_specs": (spec, P("data")), "out_specs": (P("data"), spec)}
    jitted = jax.jit(jax.shard_map(step, mesh=mesh, **specs, check_vma=False))
    return lambda state: jax.block_until_ready(jitted(state, VALUES))


def run(step, state, num_steps):
    for _ in range(num_steps):
        values, state = step(state)
    return values, state


def start(transformation):
    return transformation.init(np.zeros((8, 8), np.float32))


@pytest.mark.fast_cases("late")
@pytest.mark.parametrize("name", UNEQUAL)
def test_a_replicated_spec_warns_once_and_its_pickle_does_not_resume(name) -> None:
    step = make_step(UNEQUAL[name], P())
    with pytest.warns(UserWarning, match=WARNING) as caught:
        _, state = run(step, start(UNEQUAL[name]), 11)
        assert len(caught) == 1
        _, state = run(step, state, 30)
    assert len(caught) == 1

    updates, _, _ = state
    assert updates == 41
    for saved in (state, jax.device_get(state)):
        with pytest.raises(ValueError, match="saved from one device only"):
            step(pickle.loads(pickle.dumps(saved)))
    np.testing.assert_array_equal(step(copy.deepcopy(state))[0], step(state)[0])


@pytest.mark.fast_cases("pipelined")
@pytest.mark.parametrize("name", EQUAL)
def test_a_state_that_is_equal_on_all_devices_may_be_replicated(name) -> None:
    step = make_step(EQUAL[name], exchange.ExchangeState(P(), P(), P()))
    with warnings.catch_warnings(action="error"):
        _, state = run(step, start(EQUAL[name]), 5)
        restored = pickle.loads(pickle.dumps(jax.device_get(state)))
        np.testing.assert_array_equal(run(step, restored, 3)[0], run(step, state, 3)[0])


@pytest.mark.fast_cases("residual")
@pytest.mark.parametrize("name", UNEQUAL)
def test_a_stacked_state_resumes_bitwise(name) -> None:
    step = make_step(UNEQUAL[name], P("data"))
    stacked = jax.tree.map(lambda x: np.stack([x] * N), start(UNEQUAL[name]))
    with warnings.catch_warnings(action="error"):
        _, state = run(step, stacked, 12)
        jax.tree.map(lambda x: x[0], state)  # Looking at one device's is no mistake.
        restored = pickle.loads(pickle.dumps(jax.device_get(state)))
        ends = [jax.device_get(run(step, each, 12)) for each in (restored, state)]
    jax.tree.map(np.testing.assert_array_equal, *ends)
