"""A state that went through NumPy steps on as if it had never left the devices."""

import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx, serialization

import diamond
from tests.helpers.launching import same_bits

BATCH = (np.random.default_rng(0).normal(size=(8, 2)).astype(np.float32), np.arange(8))


@pytest.fixture(scope="module")
def program():
    scheme = diamond.Scheme(
        "loop",
        mesh=[diamond.Axis("site", 2)],
        replicas=[diamond.Replicas("site", consistency=diamond.Local(every=100))],
    )
    return diamond.compile(
        scheme,
        lambda rngs: nnx.Linear(2, 1, rngs=rngs),
        lambda model, batch: jnp.mean((model(batch[0])[:, 0] - batch[1]) ** 2),
        optax.adam(0.1),
        batch=BATCH,
    )


def step(program, state=None):
    state = program.init(jax.random.key(0)) if state is None else state
    return program.step(state, BATCH)[0]


def test_a_restored_state_continues_bitwise_and_stays_usable(program):
    expected = step(program, step(program))
    saved = jax.device_get(step(program))
    data = serialization.to_bytes(saved)
    for state in (
        saved,
        saved,
        pickle.loads(pickle.dumps(saved))._replace(step=1),
        serialization.from_bytes(expected, data),
        jax.tree.map(jnp.array, saved),
    ):
        assert same_bits(program.params(state), program.params(step(program)))
        assert same_bits(step(program, state), expected)


def test_a_state_of_another_program_is_refused(program):
    state = jax.device_get(step(program))
    narrow = jax.tree.map(lambda x: x[:1], state.params)
    for other, words in (
        (state._replace(params=narrow), r"`params/bias`.*\[1, 1\].*\[2, 1\]"),
        (state._replace(optimizer=()), "other parts"),
        (state._asdict(), "not a dict"),
    ):
        with pytest.raises(ValueError, match=words):
            step(program, other)


def test_a_step_refuses_a_number_that_its_type_would_change(program):
    with pytest.raises(
        ValueError, match="`y` of the batch has the value 1099511627776"
    ):
        program.shard((BATCH[0], np.full(8, 2**40)))
