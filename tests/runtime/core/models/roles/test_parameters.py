"""A trace tells what a parameter is, through whatever the model does to it first."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from diamond.compiler.plan.roles import ArrayRole
from diamond.runtime.core.models.factored_products import Adapted, run_factored
from diamond.runtime.core.models.roles.graph import Graph
from diamond.runtime.core.models.roles.parameters import find_uses

X = np.random.default_rng(0).normal(size=(4, 5, 6)).astype(np.float32)


def to_tokens(x):
    return (x[..., 0] > 0).astype(int)


def scan(x, stack):
    return lax.scan(lambda x, w: (jnp.tanh(x @ w), None), x, stack)[0]


def convolve(w, x):
    return lax.conv_general_dilated(
        x, w, (1,), "SAME", None, None, ("NWC", "WIO", "NWC")
    )


@jax.custom_jvp
def multiply(w, x):
    return x @ w


multiply.defjvp(lambda primals, tangents: jax.jvp(multiply.fun, primals, tangents))


# The shape of `w`, a function of `w` and the batch, and the inputs and outputs of `w`.
def add_in_place(w, x):
    total = jax.new_ref(x)
    total[...] += w
    return total[...] + lax.stop_gradient(w.max())


MATRICES = {
    "plain": ((6, 3), lambda w, x: x @ w, (0,), (1,)),
    "one output": ((6, 1), lambda w, x: x @ w, (0,), (1,)),
    "transposed": ((3, 6), lambda w, x: x @ w.T, (1,), (0,)),
    "first": ((3, 6), lambda w, x: jax.vmap(jax.vmap(lambda v: w @ v))(x), (1,), (0,)),
    "cast": (
        (6, 3),
        lambda w, x: x @ w.astype("float16").astype("float32"),
        (0,),
        (1,),
    ),
    "sliced": ((6, 9), lambda w, x: x @ w[:, :3] + x @ w[:, 6:], (0,), (1,)),
    "split": ((6, 8), lambda w, x: x @ jnp.split(w, 2, 1)[1], (0,), (1,)),
    "merged": ((2, 3, 2, 4), lambda w, x: x @ w.reshape(6, 8), (0, 1), (2, 3)),
    "by heads": (
        (6, 8),
        lambda w, x: jnp.einsum("bti,ihd->bhtd", x, w.reshape(6, 2, 4)),
        (0,),
        (1,),
    ),
    "indexed": ((2, 6, 6), lambda w, x: x @ w[0] @ w[1], (1,), (2,)),
    "unstacked": (
        (2, 6, 3),
        lambda w, x: sum(x @ y for y in jnp.unstack(w)),
        (1,),
        (2,),
    ),
    "scanned": ((2, 6, 6), lambda w, x: scan(x, w), (1,), (2,)),
    "along dim 1": ((6, 2, 6), lambda w, x: scan(x, w.swapaxes(0, 1)), (0,), (2,)),
    "nested": (
        (2, 3, 6, 6),
        lambda w, x: lax.scan(lambda x, w: (scan(x, w), None), x, w)[0],
        (2,),
        (3,),
    ),
    "counted": (
        (2, 6, 6),
        lambda w, x: lax.fori_loop(0, 2, lambda i, x: x @ w[i], x),
        (1,),
        (2,),
    ),
    "recurrent": (
        (6, 6),
        lambda w, x: lax.scan(lambda h, x: (h @ w + x, None), jnp.ones((5, 6)), x)[0],
        (0,),
        (1,),
    ),
    "experts": ((4, 6, 3), lambda w, x: jnp.einsum("eti,eio->eto", x, w), (1,), (2,)),
    "ragged": (
        (2, 6, 3),
        lambda w, x: lax.ragged_dot(x[0], w, jnp.array([2, 3])),
        (1,),
        (2,),
    ),
    "convolution": ((3, 6, 2), convolve, (0, 1), (2,)),
    "normalized": (
        (6, 3),
        lambda w, x: x @ (w / jnp.linalg.norm(w, axis=0)),
        (0,),
        (1,),
    ),
    "joined": ((6, 3), lambda w, x: x @ jnp.hstack([w, jnp.ones((6, 1))]), (0,), (1,)),
    "recomputed": ((6, 3), jax.checkpoint(jax.jit(lambda w, x: x @ w)), (0,), (1,)),
    "own derivative": ((6, 3), multiply, (0,), (1,)),
    "in a branch": (
        (6, 6),
        lambda w, x: lax.cond(x.sum() > 0, lambda: x @ w, lambda: -x @ w),
        (0,),
        (1,),
    ),
    "in each example's branch": (
        (6, 6),
        lambda w, x: jax.vmap(
            lambda x: lax.cond(x.sum() > 0, lambda x, w: x @ w, lambda x, w: x, x, w)
        )(x),
        (0,),
        (1,),
    ),
    "stopped": ((6, 3), lambda w, x: x @ lax.stop_gradient(w), (0,), (1,)),
    "penalized": ((6, 3), lambda w, x: x @ w + jnp.sum(w * w), (0,), (1,)),
}
OTHERS = {
    "table": ((7, 6), lambda w, x: w[to_tokens(x)], ArrayRole("table", (0,), (1,))),
    "tied": (
        (7, 6),
        lambda w, x: w[to_tokens(x)] @ w.T,
        ArrayRole("table", (0,), (1,)),
    ),
    "positions": ((9, 6), lambda w, x: x + w[:5], ArrayRole("vector", (), (0, 1))),
    "looked up positions": (
        (9, 6),
        lambda w, x: x + jnp.take(w, jnp.arange(5), 0),
        ArrayRole("vector", (), (0, 1)),
    ),
    "stacked biases": (
        (3, 6),
        lambda w, x: lax.scan(lambda x, b: (x + b, None), x, w)[0],
        ArrayRole("vector", (), (1,)),
    ),
    "scale by einsum": (
        (5, 6),
        lambda w, x: jnp.einsum("btd,td->btd", x, w),
        ArrayRole("vector", (), (0, 1)),
    ),
    "gain": (
        (1, 3),
        lambda w, x: x @ (w * jnp.ones((6, 3))),
        ArrayRole("vector", (), (1,)),
    ),
    "through a reference": ((6,), add_in_place, ArrayRole("vector", (), (0,))),
    "chosen experts": (
        (7, 6, 3),
        lambda w, x: jnp.einsum("bti,btio->bto", x, w[to_tokens(x)]),
        ArrayRole("unknown"),
    ),
    "score": ((6,), lambda w, x: x @ w, ArrayRole("vector", (), (0,))),
    "rotary": (
        (6,),
        lambda w, x: x * jnp.cos(lax.stop_gradient(w)),
        ArrayRole("buffer"),
    ),
    "stopped later": (
        (7, 6),
        lambda w, x: x + lax.stop_gradient(jnp.sin(w[to_tokens(x)])),
        ArrayRole("buffer"),
    ),
    "threshold": ((6,), lambda w, x: x * (x > w), ArrayRole("buffer")),
    "unused": ((6, 6), lambda w, x: x, ArrayRole("unused")),
    "squared": ((6, 6), lambda w, x: x @ (w @ w), ArrayRole("unknown")),
    "regrouped": ((4, 6), lambda w, x: x @ w.reshape(6, 4), ArrayRole("unknown")),
}


def read_role(shape, function):
    jaxpr = jax.make_jaxpr(function)(jnp.zeros(shape), X).jaxpr
    graph = Graph(jaxpr, jaxpr.invars[1:])
    return find_uses(graph, {"w": graph.inputs[jaxpr.invars[0]]}, graph.outputs)[
        "w"
    ].role


@pytest.mark.parametrize("name", MATRICES)
def test_a_matrix_is_found_with_its_dims(name):
    shape, function, inputs, outputs = MATRICES[name]
    assert read_role(shape, function) == ArrayRole("matrix", inputs, outputs)


@pytest.mark.parametrize("name", OTHERS)
def test_what_is_no_matrix(name):
    shape, function, role = OTHERS[name]
    assert read_role(shape, function) == role


def test_a_mask_of_a_matrix_is_a_buffer():
    def multiply_masked(w, mask, x):
        return x @ (w * lax.stop_gradient(mask))

    jaxpr = jax.make_jaxpr(multiply_masked)(*jnp.ones((2, 6, 3)), X).jaxpr
    graph = Graph(jaxpr, jaxpr.invars[2:])
    params = dict(zip(("w", "mask"), graph.inputs.values(), strict=False))
    uses = find_uses(graph, params, graph.outputs)
    assert [use.role.kind for use in uses.values()] == ["matrix", "buffer"]


# Only these need the matrix with its update.
MERGED = {"split", "ragged", "convolution", "normalized", "joined", "own derivative"}
MERGED |= {"in a branch", "in each example's branch", "stopped", "penalized"}


@pytest.mark.parametrize("name", [name for name in MATRICES if name != "cast"])
def test_factors_give_what_the_merged_matrix_gives(name):
    shape, function, inputs, outputs = MATRICES[name]
    random = np.random.default_rng(1)

    def draw(dropped, *rank):
        sizes = [1 if dim in dropped else n for dim, n in enumerate(shape)]
        return jnp.asarray(random.normal(size=(*sizes, *rank)) / 3, jnp.float32)

    w, a, b = draw(()), draw(outputs, 2), draw(inputs, 2)
    traced = jax.make_jaxpr(function)(w, X)

    def factored(a, b):
        return run_factored(traced, [*traced.consts, Adapted(w, a, b), X], 0.5)[0]

    expected = function(w + 0.5 * (a * b).sum(-1), X)
    np.testing.assert_allclose(jax.jit(factored)(a, b), expected, rtol=1e-4, atol=1e-5)
    assert not np.allclose(expected, function(w, X), atol=1e-3)


@pytest.mark.parametrize("name", [name for name in MATRICES if name not in MERGED])
def test_a_product_never_makes_the_merged_matrix(name, monkeypatch):
    shape, function, inputs, outputs = MATRICES[name]
    a, b = (
        jnp.ones([1 if dim in dropped else n for dim, n in enumerate(shape)] + [2])
        for dropped in (outputs, inputs)
    )
    traced = jax.make_jaxpr(function)(w := jnp.ones(shape), X)
    monkeypatch.delattr(Adapted, "merge")
    arguments = [*traced.consts, Adapted(w, a, b), X]
    [result] = jax.eval_shape(lambda x: run_factored(traced, x, 1), arguments)
    assert result.shape == traced.out_avals[0].shape
