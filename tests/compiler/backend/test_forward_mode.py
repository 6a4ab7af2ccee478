"""A function with a backward pass of its own can still be transformed in every way."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.backend.compat.forward_mode import add_forward_mode

X = np.float32([0.3, -1.2, 2.0])


def compute_plainly(inputs, order, sine=jnp.sin):
    x, scale = inputs
    return sine(x)[order] * scale, x * x


def make_function(slope):
    sine = jax.custom_vjp(lambda x: jnp.sin(x))
    sine.defvjp(lambda x: (jnp.sin(x), x), lambda x, dy: (slope(x) * dy,))
    return add_forward_mode(lambda *x: compute_plainly(*x, sine))


def make_loss(function):
    """One input has no tangent, one output has no cotangent, and `order` is traced."""
    return lambda x: function((x, jnp.asarray(X)), x.argsort())[0].sum()


def push(loss):
    return lambda x: jax.jvp(loss, [x], [x])[1]


def map_rows(loss):
    return lambda x: jax.vmap(loss)(jnp.stack([x, 2 * x])).sum()


def repeat(loss):
    block = jax.checkpoint(lambda _, x: x * loss(x))
    return lambda x: jax.lax.fori_loop(0, 2, block, x).sum()


TRANSFORMATIONS = {
    "jacobian": jax.jacfwd,
    "hessian_product": lambda loss: push(jax.grad(loss)),
    "gradient_of_tangent": lambda loss: jax.grad(push(loss)),
    "gradient_of_rows": lambda loss: jax.grad(map_rows(loss)),
    "tangent_of_loop": lambda loss: push(repeat(loss)),
    "hessian_of_loop": lambda loss: jax.hessian(repeat(loss)),
}


@pytest.mark.parametrize("name", TRANSFORMATIONS)
def test_a_derivative_is_that_of_the_plain_function(name):
    found, expected = (
        jax.jit(TRANSFORMATIONS[name](make_loss(function)))(X)
        for function in (make_function(jnp.cos), compute_plainly)
    )
    np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-5)


def test_both_modes_follow_the_own_backward_pass():
    loss = make_loss(make_function(slope=jnp.zeros_like))
    assert not jax.grad(loss)(X).any()
    assert push(loss)(X) == 0


def test_a_gradient_over_rows_does_not_differentiate_the_backward_pass():
    def call_kernel(x, dy):
        """Like cuDNN's backward pass, this has no derivative."""
        return (jax.pure_callback(np.multiply, x, 2 * x, dy, vmap_method="sequential"),)

    square = jax.custom_vjp(lambda x: x * x)
    square.defvjp(lambda x: (x * x, x), call_kernel)
    function = add_forward_mode(lambda x, _: square(x))
    loss = map_rows(map_rows(lambda x: function(x, ()).sum()))
    np.testing.assert_allclose(jax.jit(jax.grad(loss))(X), 50 * X, rtol=1e-6)
