"""Attention and rotary positions in blocks, against those of a whole sequence."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.core.models.attention import (
    apply_rope,
    causal_attention,
    compute_rope_freqs,
)
from tests.helpers.lengths import blocks_of, iter_equations

# Documents that end within a block, at its end, and after a single token.
DOCUMENTS = np.array([[0] * 3 + [1] * 5 + [2] + [3] * 3, [0] * 10 + [1] * 2])


def _draw(num_tokens: int, kv_heads: int) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    heads = (4, kv_heads, kv_heads, 4)
    return [3 * rng.normal(size=(2, num_tokens, n, 6)) for n in heads]


def _attend(arrays, document_ids=None, window=None) -> list[np.ndarray]:
    """Returns the output and the three gradients, from a new trace."""

    def run(q, k, v, d_out):
        out, pull = jax.vjp(
            lambda *x: causal_attention(*x, document_ids, window), q, k, v
        )
        return out, *pull(d_out)

    return [np.asarray(x, np.float64) for x in jax.jit(run)(*arrays)]


@pytest.mark.fast_cases("11-2-6-True")
@pytest.mark.parametrize(
    ("num_tokens", "kv_heads", "window", "has_documents"),
    [
        (11, 2, 6, True),
        (12, 4, None, False),
        (9, 1, None, True),
        (12, 2, 1, False),
        (12, 4, 5, False),
        (10, 4, 4, True),
        (10, 2, 2**40, False),
    ],
)
def test_blocks_give_the_same_attention(num_tokens, kv_heads, window, has_documents):
    arrays = _draw(num_tokens, kv_heads)
    ids = DOCUMENTS[:, :num_tokens] if has_documents else None
    with jax.enable_x64(True):
        expected = _attend(arrays, ids, window and min(window, num_tokens))
        with blocks_of(4):
            actual = _attend(arrays, ids, window)
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, rtol=0, atol=1e-10)


@pytest.mark.slow
def test_many_blocks_lose_no_accuracy_in_bf16() -> None:
    rounded = [jnp.asarray(x / 3, jnp.bfloat16) for x in _draw(256, 2)]
    exact = _attend([x.astype(jnp.float32) for x in rounded])
    whole = _attend(rounded)
    with blocks_of(4):
        blocks = _attend(rounded)
    for mine, theirs, truth in zip(blocks, whole, exact, strict=True):
        assert np.linalg.norm(mine - truth) < 1.2 * np.linalg.norm(theirs - truth)


@pytest.mark.parametrize(
    ("num_tokens", "window", "trip_counts"),
    [(1024, None, []), (4096, None, [36]), (4096, 513, [15]), (4096, 514, [21])],
)
def test_only_visible_blocks_are_visited(num_tokens, window, trip_counts) -> None:
    x = jax.ShapeDtypeStruct((1, num_tokens, 1, 2), np.float32)
    traced = jax.make_jaxpr(lambda x: causal_attention(x, x, x, None, window))(x)
    loops = [e for e in iter_equations(traced.jaxpr) if e.primitive.name == "scan"]
    assert [loop.params["length"] for loop in loops] == trip_counts


def test_late_positions_are_exact_without_a_large_table() -> None:
    freqs = compute_rope_freqs(Transformer(), head_dim=6)
    x = np.tile(np.float32([1, 1, 1, 0, 0, 0]), (1, 100_003, 1, 1))
    traced = jax.jit(lambda x: apply_rope(x, None, freqs)).trace(x)
    lowered = traced.lower()
    assert len(lowered.as_text()) < x.nbytes / 20
    angles = np.arange(x.shape[1])[:, None] * freqs
    expected = np.concatenate([np.cos(angles), np.sin(angles)], axis=1)
    np.testing.assert_allclose(lowered.compile()(x)[0, :, 0], expected, atol=3e-7)
