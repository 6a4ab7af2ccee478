"""Attention, rotary positions and causality against their definitions."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.core.models import functionalize, make_module_factory
from diamond.runtime.core.models.attention import (
    apply_rope,
    causal_attention,
    compute_rope_freqs,
)
from diamond.runtime.core.models.layers import init_weights
from diamond.runtime.core.models.transformer import FeedForward

SHAPE = (2, 6, 3, 4)
RATES = compute_rope_freqs(Transformer(), SHAPE[3])


def draw(seed: int) -> jax.Array:
    return jax.random.normal(jax.random.key(seed), SHAPE)


def test_attention_is_the_causal_softmax() -> None:
    q, k, v = (np.asarray(draw(seed), np.float64) for seed in range(3))
    expected = np.zeros(SHAPE)
    for example, place, head in np.ndindex(*SHAPE[:3]):
        seen = slice(0, place + 1)
        scores = k[example, seen, head] @ q[example, place, head] / np.sqrt(SHAPE[3])
        weights = np.exp(scores) / np.exp(scores).sum()
        expected[example, place, head] = weights @ v[example, seen, head]
    got = jax.jit(causal_attention)(*(jnp.asarray(x, jnp.float32) for x in (q, k, v)))
    np.testing.assert_allclose(got, expected, atol=1e-5)


def test_attention_bears_large_scores() -> None:
    q, k, v = 1e4 * draw(0), 1e4 * draw(1), draw(2)

    @jax.jit
    @jax.value_and_grad
    def total(q: jax.Array) -> jax.Array:
        return jnp.sum(causal_attention(q, k, v))

    assert all(jnp.isfinite(found).all() for found in total(q))


def test_rotation_keeps_lengths_and_depends_on_distance_only() -> None:
    one = jnp.broadcast_to(draw(0)[:, :1], SHAPE)
    other = jnp.broadcast_to(draw(1)[:, :1], SHAPE)
    a, b = (apply_rope(x, None, RATES) for x in (one, other))
    np.testing.assert_allclose(
        jnp.linalg.norm(a, axis=-1), jnp.linalg.norm(one, axis=-1), rtol=1e-5
    )
    products = jnp.einsum("bqhd,bkhd->bhqk", a, b)
    np.testing.assert_allclose(products[..., 1, 0], products[..., 5, 4], atol=1e-4)
    assert float(jnp.abs(products[..., 0, 0] - products[..., 5, 0]).max()) > 0.1


@pytest.mark.fast_cases("rope")
@pytest.mark.parametrize("positions", ["rope", "learned"])
def test_no_token_sees_a_later_one(positions: str) -> None:
    term = Transformer(layers=2, width=16, heads=2, context=8, positions=positions)
    f = functionalize(make_module_factory(term, (8,), 10, has_tokens=True))
    params, run = jax.jit(f.init)(jax.random.key(0)), jax.jit(f.apply)
    tokens = np.random.default_rng(1).integers(0, 10, (1, 8))
    changed = tokens.copy()
    changed[0, 5] = (tokens[0, 5] + 1) % 10
    before, after = run(params, tokens), run(params, changed)
    np.testing.assert_array_equal(before[:, :5], after[:, :5])
    assert (before[:, 5:] != after[:, 5:]).any(-1).all()


@pytest.mark.fast_cases("learned")
@pytest.mark.parametrize("positions", ["rope", "learned"])
def test_the_order_of_tokens_matters(positions: str) -> None:
    term = Transformer(layers=1, width=16, heads=2, context=8, positions=positions)
    f = functionalize(make_module_factory(term, (8,), 10, has_tokens=True))
    params, run = jax.jit(f.init)(jax.random.key(0)), jax.jit(f.apply)
    last = [run(params, np.array([row]))[0, -1] for row in ([1, 2, 3], [2, 1, 3])]
    assert float(jnp.abs(last[0] - last[1]).max()) > 1e-4


def test_only_a_cpu_computes_gelu_again_for_the_gradient(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    mlp = init_weights(FeedForward(Transformer(width=4, mlp="gelu")), nnx.Rngs(0))
    x, counts, gradients = draw(0), {}, {}
    for backend in "cpu", "gpu":
        monkeypatch.setattr(jax, "default_backend", lambda backend=backend: backend)
        gradient = jax.jit(jax.grad(lambda x: jnp.sum(mlp(x) ** 2)))
        counts[backend] = gradient.lower(x).as_text().count("stablehlo.tanh")
        gradients[backend] = gradient(x)
    assert counts == {"cpu": 2, "gpu": 1}
    np.testing.assert_allclose(gradients["cpu"], gradients["gpu"], atol=1e-6)
