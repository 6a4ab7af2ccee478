"""Merging the operations on a stack's rows changes their number, and no result."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.lax import stack, unstack

from diamond.compiler.backend.compat.jaxprs import iter_equations
from diamond.compiler.kernels.cpu.vectorize import vectorize_rows
from diamond.compiler.parallelism.layers.block_loop import make_feed, scan_blocks


def clip(rows):
    norm = sum(jnp.sum(x * x) for x in rows)
    return [jnp.where(norm < 1, x, x * norm) for x in rows]


def send(rows):
    """Packs the rows in the order of a tree's keys, between other values."""
    order = sorted(range(len(rows)), key=str)
    parts = [x for at in order for x in (rows[at].reshape(-1), 3 * rows[at][0])]
    message = jnp.cumsum(jnp.concatenate([jnp.ones(2), *parts]))
    parts = jax.lax.split(message, [2, *(x.size for x in parts)])[1::2]
    return [parts[order.index(at)].reshape(2, 3) for at in range(len(rows))]


def accumulate(rows):
    def add(totals, factor):
        tied, factor = jax.lax.optimization_barrier((rows, factor))
        return [total + factor * x for total, x in zip(totals, tied, strict=True)], None

    zeros = [jnp.zeros_like(x) for x in rows]
    return jax.lax.scan(add, zeros, jnp.arange(3.0))[0]


def descend(rows):
    def loss(rows):
        feed = make_feed(rows)
        y, _ = scan_blocks(
            lambda w, _, x: (x + w * w, None), feed, None, rows[0], "none"
        )
        return y.sum()

    gradients = jax.grad(loss)([x + 1 for x in rows])
    return [x - 2 * g for x, g in zip(rows[1:], gradients[1:], strict=True)] + rows[:1]


def mask(rows):
    return [x * (2 if at == 1 else 3) + 1 for at, x in enumerate(rows)]


def chain(rows):
    results = [rows[0] * rows[0]]
    for x in rows[1:]:
        results.append(results[-1] * x)
    return results


def on_stack(function):
    return lambda x: stack(function(list(unstack(x))))


def make_rows(count):
    # Sums and products of these are exact.
    return np.random.default_rng(0).integers(-2, 3, (count, 2, 3)).astype(np.float32)


@pytest.mark.parametrize("function", [clip, send, accumulate, descend, mask, chain])
def test_the_results_stay(function):
    whole, x = on_stack(function), make_rows(11)
    np.testing.assert_array_equal(
        jax.jit(vectorize_rows(whole, 11))(x), jax.jit(whole)(x)
    )


@pytest.mark.parametrize("function", [clip, send, accumulate])
def test_more_rows_need_no_more_operations_on_arrays(function):
    def count(num_rows):
        merged = vectorize_rows(on_stack(function), num_rows)
        equations = iter_equations(jax.make_jaxpr(merged)(make_rows(num_rows)).jaxpr)
        return sum(any(x.aval.size > 1 for x in each.outvars) for each in equations)

    assert count(3) == count(6)


def test_an_effect_that_no_result_needs_is_kept():
    def show(rows):
        jax.debug.print("{}", rows[1])
        return [x + 1 for x in rows]

    assert jax.make_jaxpr(vectorize_rows(on_stack(show), 3))(make_rows(3)).effects


def add_often(x):
    rows = unstack(x)
    for _ in range(600):
        rows = [row + 1 for row in rows]
    return stack(rows)


def append_often(x):
    result = empty = x[:0]
    for _ in range(1100):
        result = jax.lax.concatenate([result, empty], 0)
    return jax.lax.concatenate([result, x], 0)


@pytest.mark.parametrize("function", [add_often, append_often])
def test_a_chain_may_be_longer_than_pythons_stack_is_deep(function):
    x = make_rows(2)
    assert jax.eval_shape(vectorize_rows(function, 2), x) == jax.eval_shape(function, x)
