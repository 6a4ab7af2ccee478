"""Random numbers by an example's place in the global batch."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from diamond.runtime.core.models.example_keys import (
    make_example_keys,
    sample_uniform_at,
)

DATA = jax.random.key_data(jax.random.key(0))
DRAWS: tuple[Callable[[Any, int], Any], ...] = (
    lambda key, n: jax.random.bernoulli(key, 0.5, (n, 3)),
    lambda key, n: jax.random.normal(key, (n,)),
    lambda key, n: jax.random.randint(jax.random.split(key)[1], (n, 2), 0, 100),
    lambda key, n: jax.random.bits(jax.random.fold_in(key, 7), (n, 2), jnp.uint8),
)


@pytest.mark.fast_cases("<lambda>3")
@pytest.mark.parametrize("draw", DRAWS)
def test_a_batch_has_one_draw_however_it_is_cut(draw: Any) -> None:
    whole = np.asarray(draw(make_example_keys(DATA, jnp.uint32(0), 6), 6))
    halves = [draw(make_example_keys(DATA, jnp.uint32(i), 3), 3) for i in (0, 3)]
    assert (whole == np.concatenate(halves)).all()
    assert len(np.unique(whole, axis=0)) > 1


def test_a_row_is_drawn_from_the_key_and_the_index_of_its_example() -> None:
    def draw() -> Any:
        key = make_example_keys(DATA, jnp.uint32(4), 2)
        row = jax.random.bits(jax.random.fold_in(jax.random.key(0), 5), (6,))
        return row, jax.random.bits(key, (2, 6)), jax.random.bits(key, (4, 3))

    row, by_example, flattened = map(np.asarray, jax.jit(draw)())
    assert (by_example[1] == row).all()
    assert (flattened[2:].ravel() == row).all()


@pytest.mark.fast_cases("shape1")
@pytest.mark.parametrize("shape", [(), (1, 6)])
def test_what_has_no_dim_for_the_examples_is_shared(shape: tuple[int, ...]) -> None:
    def draw() -> Any:
        keys = make_example_keys(DATA, 0, 6), make_example_keys(DATA, 2, 2)
        return [jax.random.bits(key, shape) for key in keys]

    np.testing.assert_array_equal(*jax.jit(draw)())


@pytest.mark.parametrize("shape", [(3,), (8, 6)])
def test_what_does_not_begin_with_the_examples_differs_between_slices(
    shape: tuple[int, ...],
) -> None:
    keys = (make_example_keys(DATA, jnp.uint32(first), 6) for first in (0, 6))
    first, second = (jax.random.uniform(key, shape) for key in keys)
    assert (first != second).all()


def test_a_layer_that_is_computed_again_drops_the_same() -> None:
    graph, _ = nnx.split(nnx.Dropout(0.5, rngs=nnx.Rngs(0)))
    key = make_example_keys(DATA, jnp.uint32(0), 4)

    def loss(x: jax.Array) -> jax.Array:
        layer = nnx.merge(graph, {"rngs": {"key": key, "count": jnp.uint32(0)}})
        return jnp.sum(nnx.remat(lambda layer, x: layer(x) ** 2)(layer, x))

    x = jnp.ones((4, 8))
    value, gradient = jax.value_and_grad(loss)(x)
    # What was kept is 2, and its square has the gradient 8; what was dropped has 0.
    assert value == gradient.sum() / 2
    assert set(np.unique(gradient)) == {0.0, 8.0}


@pytest.mark.parametrize("has_x64", [False, True])
def test_a_part_of_an_array_is_drawn_without_the_rest(has_x64: bool) -> None:
    offsets = np.array([14, 0, 7], np.uint32)

    @jax.jit
    def draw(data: jax.Array) -> tuple[jax.Array, jax.Array]:
        key = make_example_keys(data, 5, 2)
        whole = jax.random.uniform(key, (2, 3, 5)).reshape(2, -1)
        return sample_uniform_at(key, 2, offsets), whole[:, offsets]

    with jax.enable_x64(has_x64):
        np.testing.assert_array_equal(*draw(DATA), strict=True)
