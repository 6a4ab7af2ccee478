"""Clipping each example's gradient, and the noise that is added to their sum."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from scipy import stats

from diamond.compiler.backend.compat import iter_equations
from diamond.compiler.step.privacy import secret_noise
from diamond.compiler.step.privacy.example_gradients import sum_clipped_gradients

RNG = np.random.default_rng(0)
WEIGHTS = [RNG.normal(size=shape).astype(np.float32) for shape in ((24, 20), (20,))]
LOSSES = {
    "a vector": lambda w, b, x: jnp.tanh(x[:, 0] @ w + b).sum(),
    "tokens": lambda w, b, x: jnp.tanh(x @ w + b).sum(),
    "transposed": lambda w, b, x: jnp.tanh(x[..., :20] @ w.T).sum(),
    "heads": lambda w, b, x: jnp.sin(
        jnp.einsum("etm,mhd->ehtd", x, w.reshape(24, 4, 5))
    ).sum(),
    "used twice": lambda w, b, x: jnp.tanh(jnp.tanh(x @ w) @ w.T).sum(),
    "looked up": lambda w, b, x: jnp.sin(w[jnp.argmax(x, -1)] + b).sum(),
}
FACTORED = ("a vector", "tokens", "transposed", "heads")
X = (
    RNG.normal(size=(7, 3, 24)).astype(np.float32)
    * np.logspace(-3, 1, 7)[:, None, None]
)


def make_gradient(name):
    return lambda batch: jax.grad(lambda p: LOSSES[name](*p, batch["x"]))(WEIGHTS)


def sum_clipped(name, x, weights, max_norm=9.0, **options):
    def run(x, weights):
        gradient = make_gradient(name)
        return sum_clipped_gradients(gradient, {"x": x}, weights, max_norm, **options)

    return jax.jit(run).trace(x, weights), jax.jit(run)(x, weights)


@pytest.mark.parametrize("name", LOSSES)
def test_the_sum_is_that_of_one_example_after_another(name):
    weights = np.float32([1, 2, 0, 1, 1, 3, 1])
    traced, totals = sum_clipped(name, X, weights, min_chunks=3)
    expected, gradient = [0, 0], jax.jit(make_gradient(name))
    for x, weight in zip(X, weights, strict=True):
        leaves = gradient({"x": x[None]})
        norm = np.sqrt(sum(np.sum(np.square(leaf)) for leaf in leaves))
        scale = weight * min(1, 9 / norm)
        expected = [e + scale * leaf for e, leaf in zip(expected, leaves, strict=True)]
    for total, wanted in zip(totals, expected, strict=True):
        np.testing.assert_allclose(total, wanted, atol=2e-5)
    # A chunk has three examples.
    sizes = {v.aval.size for e in iter_equations(traced.jaxpr.jaxpr) for v in e.outvars}
    assert (3 * WEIGHTS[0].size not in sizes) == (name in FACTORED)


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_an_example_that_is_not_finite_counts_as_zero(value):
    spoilt = X.copy()
    spoilt[2, 1, 3] = value
    _, totals = sum_clipped("tokens", spoilt, np.ones(7, np.float32))
    _, expected = sum_clipped("tokens", X, np.float32([1, 1, 0, 1, 1, 1, 1]))
    for total, wanted in zip(totals, expected, strict=True):
        np.testing.assert_array_equal(total, wanted)


def test_large_terms_that_nearly_cancel_do_not_pass_for_a_small_norm():
    first = 1e4 * RNG.normal(size=(32, 1, 24))
    x = np.float32(np.concatenate([first, first + RNG.normal(size=first.shape) / 4], 1))

    def gradient(batch):
        signs = jnp.array([1.0, -1.0])[:, None]
        return [jax.grad(lambda w: (batch["x"] @ w * signs).sum())(WEIGHTS[0])]

    @jax.vmap
    def clip(x):
        return sum_clipped_gradients(gradient, {"x": x[None]}, jnp.ones(1), 1.0)[0]

    assert np.linalg.norm(jax.jit(clip)(x), axis=(1, 2)).max() <= 1


@pytest.mark.parametrize("num_tokens", [1, 2])
def test_a_factor_whose_squares_underflow_does_not_hide_a_norm(num_tokens):
    def gradient(batch):
        return [jax.grad(lambda w: (batch["x"] @ w * 1e18).sum())(WEIGHTS[0])]

    batch = {"x": jnp.full((1, num_tokens, 24), 1e-19)}
    [total] = sum_clipped_gradients(gradient, batch, jnp.ones(1), 1.0)
    assert 0 < np.linalg.norm(total) <= 1


def test_the_key_stream_is_chacha20():
    key = RNG.bytes(32)
    cipher = Cipher(algorithms.ChaCha20(key, bytes(16)), None).encryptor()
    words = jax.jit(secret_noise.expand_key, static_argnums=1)(
        np.frombuffer(key, "<u4"), 5
    )
    assert np.asarray(words).T.astype("<u4").tobytes() == cipher.update(bytes(320))


def test_the_noise_is_normal():
    sample = jax.jit(secret_noise.sample_normal, static_argnums=(1, 2))
    noise = sample(np.arange(8, dtype=np.uint32), 100_001, jnp.float32)
    assert len(noise) == 100_001 and stats.kstest(noise, "norm").pvalue > 0.01


@pytest.mark.parametrize(("word", "expected"), [(0, -9.155), (2**32 - 1, 0)])
def test_extreme_bits_give_finite_noise_far_in_the_tail(monkeypatch, word, expected):
    stream = jnp.full((16, 1), word, jnp.uint32)
    monkeypatch.setattr(secret_noise, "expand_key", lambda *_: stream)
    noise = jax.jit(lambda: secret_noise.sample_normal(None, 1, jnp.float32))()
    assert float(noise[0]) == pytest.approx(expected, abs=1e-3)
