"""The layers against their formulas."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from diamond.compiler.backend.compat import get_compiler_options
from diamond.runtime.core.models.layers import (
    BatchNorm,
    Dense,
    LayerNorm,
    RmsNorm,
    init_weights,
)


def test_dense_is_the_contraction_of_its_dims() -> None:
    dims = ("embed", "heads", "head_dim")
    dense = init_weights(Dense((6,), (2, 3), dims, std=1.0), nnx.Rngs(0))
    dense.bias.set_value(jnp.arange(6.0).reshape(2, 3))
    x = jax.random.normal(jax.random.key(1), (4, 5, 6))
    expected = jnp.einsum("bte,ehd->bthd", x, dense.kernel[...]) + dense.bias[...]
    np.testing.assert_allclose(dense(x), expected, atol=1e-5)


def test_dense_joins_several_input_dims() -> None:
    dims = ("heads", "head_dim", "embed")
    dense = init_weights(
        Dense((2, 3), (6,), dims, std=1.0, use_bias=False), nnx.Rngs(0)
    )
    x = jax.random.normal(jax.random.key(1), (4, 5, 2, 3))
    expected = jnp.einsum("bthd,hde->bte", x, dense.kernel[...])
    np.testing.assert_allclose(dense(x), expected, atol=1e-5)


def test_a_narrowing_dense_has_a_forward_derivative() -> None:
    graph, params = nnx.split(Dense((3,), (2,), ("mlp", "embed"), std=1.0))
    ones = jax.tree.map(np.ones_like, params)
    apply = jax.jit(lambda params: nnx.merge(graph, params)(jnp.ones(3)))
    _, tangent = jax.jvp(apply, (params,), (ones,))
    assert tangent.tolist() == [4.0, 4.0]


def test_products_have_two_dims_forward_and_backward() -> None:
    dense = Dense((6,), (2, 3), ("embed", "heads", "head_dim"), std=1.0)

    def total(x: jax.Array) -> jax.Array:
        return jnp.sum(dense(x) ** 2)

    text = jax.jit(jax.grad(total)).lower(jnp.ones((4, 5, 6))).as_text()
    products = [line for line in text.splitlines() if "dot_general" in line]
    shapes = [part for line in products for part in line.split("tensor<")[1:]]
    assert products
    assert all(shape.split(">")[0].count("x") == 2 for shape in shapes)


@pytest.mark.parametrize(("outputs", "strips"), [(16, "2,64,8"), (12, "3,64,4")])
def test_the_gradient_by_a_wide_input_is_formed_as_its_transpose(
    outputs: int, strips: str
) -> None:
    dense = Dense((64,), (outputs,), ("mlp", "embed"), std=1.0, use_bias=False)
    x, back = jax.random.normal(jax.random.key(0), (2, 32, 64))
    back = back[:, :outputs]

    def gradient(x: jax.Array, back: jax.Array) -> jax.Array:
        graph, state = nnx.split(dense)
        pull = jax.vjp(lambda state: nnx.merge(graph, state)(x), state)[1]
        return jax.tree.leaves(pull(back))[0]

    compiled = jax.jit(gradient).lower(x, back).compile(get_compiler_options())
    np.testing.assert_allclose(compiled(x, back), x.T @ back, atol=1e-4)
    assert re.search(rf"f32\[{outputs},64\]\S* dot\(", compiled.as_text())
    assert f"f32[{strips}]" in compiled.as_text()


def test_other_backends_than_the_cpu_form_it_as_they_like(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    graph, state = nnx.split(Dense((64,), (16,), ("mlp", "embed"), std=1.0))

    def total(state: nnx.State) -> jax.Array:
        return jnp.sum(nnx.merge(graph, state)(jnp.ones((32, 64))))

    found = {}
    for backend in "cpu", "gpu":
        monkeypatch.setattr(jax, "default_backend", lambda backend=backend: backend)
        traced = jax.make_jaxpr(lambda state: jax.grad(total)(state))(state)
        found[backend] = "optimization_barrier" in str(traced)
    assert found == {"cpu": True, "gpu": False}


def test_rms_norm() -> None:
    norm = RmsNorm(8)
    norm.scale.set_value(jnp.arange(8.0))
    x = 3 + jax.random.normal(jax.random.key(0), (5, 8))
    size = np.sqrt(np.mean(np.square(x), axis=-1, keepdims=True))
    np.testing.assert_allclose(norm(x), x / size * np.arange(8.0), rtol=1e-5)


def test_layer_norm() -> None:
    norm = LayerNorm(8)
    norm.bias.set_value(jnp.full(8, 0.5))
    x = 3 + jax.random.normal(jax.random.key(0), (5, 8))
    expected = (x - x.mean(-1, keepdims=True)) / x.std(-1, keepdims=True) + 0.5
    np.testing.assert_allclose(norm(x), expected, atol=1e-4)


def test_weights_have_the_size_they_ask_for() -> None:
    dense = init_weights(Dense((300,), (400,), ("a", "b"), std=0.02), nnx.Rngs(3))
    kernel = np.asarray(dense.kernel[...])
    assert kernel.std() == pytest.approx(0.02, rel=0.02)
    assert abs(kernel.mean()) < 2e-4
    assert not dense.bias[...].any()


def test_no_two_weights_are_equal() -> None:
    class Pair(nnx.Module):
        def __init__(self) -> None:
            self.a = Dense((4,), (4,), ("x", "y"), std=1.0, use_bias=False)
            self.b = Dense((4,), (4,), ("x", "y"), std=1.0, use_bias=False)

    pair = init_weights(Pair(), nnx.Rngs(0))
    assert not np.intersect1d(pair.a.kernel[...], pair.b.kernel[...]).size


def test_batch_norm_of_images_has_flax_s_outputs_gradients_and_averages() -> None:
    def run(call, x, scale):
        def normalize(x, scale):
            norm = BatchNorm(3)
            norm.axis_name = "chip"
            norm.mean, norm.var = (nnx.BatchStat(jnp.ones(3)) for _ in range(2))
            norm.scale, norm.bias = nnx.Param(scale), nnx.Param(scale**2)
            return call(norm, x), (norm.mean[...], norm.var[...])

        pooled = jax.vmap(normalize, (0, None), axis_name="chip")
        y, pull_back, averages = jax.vjp(pooled, x, scale, has_aux=True)
        return y, *pull_back(jnp.cos(x)), *averages

    x = np.random.default_rng(0).normal(2.0, size=(2, 3, 5, 7, 3))
    with jax.enable_x64():
        ours, theirs = (
            jax.jit(run, static_argnums=0)(cls.__call__, x, np.array([0.5, -1, 2]))
            for cls in (BatchNorm, nnx.BatchNorm)
        )
    for got, expected in zip(ours, theirs, strict=True):
        np.testing.assert_allclose(got, expected, rtol=0, atol=1e-11)
