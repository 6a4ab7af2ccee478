"""The backward in two halves: the second has the products of weights alone."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.parallelism.model_axes import UNSHARDED
from diamond.compiler.parallelism.stages.split_backward import split_backward
from tests.helpers.experts import EXPERT
from tests.helpers.pipelines import TERMS, piped, piped_task

SHAPE = (2, 8, 8)


def _block(*beside):
    task = piped_task(piped(TERMS["zero_bubble"], 2, *beside, precision="fp32"))
    params = jax.jit(task.init)(jax.random.key(0))
    block = task.pipeline_parts(UNSHARDED).block

    def apply(params, x):
        return block(params, None, x, {"x": None})[0]

    return apply, jax.tree.map(lambda leaf: leaf[0], params["blocks"])


def _products(jaxpr) -> int:
    """Counts matrix products, also those of functions that are called."""
    total = 0
    for equation in jaxpr.eqns:
        total += equation.primitive.name == "dot_general"
        for value in equation.params.values():
            inner = getattr(value, "jaxpr", value)
            total += _products(inner) if hasattr(inner, "eqns") else 0
    return total


def _draw(number: int) -> jax.Array:
    return jax.random.normal(jax.random.key(number), SHAPE)


@pytest.mark.fast_cases("beside0")
@pytest.mark.parametrize(
    ("beside", "by_added"), [([], None), ([("lane", 1, EXPERT)], np.float32(3.0))]
)
def test_both_halves_are_the_gradient(beside, by_added) -> None:
    block, params = _block(*beside)
    halves = split_backward(block, params, _draw(0))

    def by_halves(params, x, back):
        (y, added), finish = halves.forward(params, x)
        by_x, kept = finish((back, by_added))
        return y, added, by_x, halves.weight_vjp(params, kept)

    def at_once(params, x, back):
        (y, added), pull = jax.vjp(block, params, x)
        by_params, by_x = pull((back, by_added))
        return y, added, by_x, by_params

    y, added, by_x, found = jax.jit(by_halves)(params, _draw(0), _draw(1))
    expected, alike, by_input, by_params = jax.jit(at_once)(params, _draw(0), _draw(1))
    np.testing.assert_allclose(y, expected, rtol=1e-5, atol=1e-6)
    assert added == alike
    np.testing.assert_allclose(by_x, by_input, rtol=1e-5, atol=1e-6)
    assert jax.tree.structure(found) == jax.tree.structure(by_params)
    for mine, its in zip(*map(jax.tree.leaves, (found, by_params)), strict=True):
        np.testing.assert_allclose(mine, its, rtol=1e-4, atol=1e-5)


def test_the_second_half_is_one_product_a_linear_map() -> None:
    block, params = _block()
    halves = split_backward(block, params, _draw(0))

    def first(params, x, back):
        made, finish = halves.forward(params, x)
        return made, finish((back, None))

    before = jax.make_jaxpr(first)(params, _draw(0), _draw(1)).jaxpr
    after = jax.make_jaxpr(halves.weight_vjp)(params, halves.residual_shapes).jaxpr
    # Four maps and two products of attention; attention has no weights.
    assert (_products(before), _products(after)) == (4 + 2 + 4 + 4, 4)


def test_weights_are_not_kept() -> None:
    halves = split_backward(lambda w, x: x + w * w, jnp.ones(3), jnp.ones(3))
    _, finish = halves.forward(jnp.full(3, 2.0), jnp.ones(3))
    back, kept = finish(jnp.full(3, 5.0))
    assert [each.tolist() for each in kept] == [[5.0] * 3]
    assert back.tolist() == [5.0] * 3
    assert halves.weight_vjp(jnp.full(3, 2.0), kept).tolist() == [20.0] * 3
