"""`diamond.causal_attention` in a model of the user's own."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.kernels.attention import whole
from diamond.compiler.program.estimation.model_flops import count_model_flops
from tests.compiler.step.test_partitioned_strategies import train
from tests.helpers.lengths import blocks_of
from tests.helpers.modules import VOCAB, WIDTH, Attention
from tests.helpers.training_layers import assert_close


class Reader(nnx.Module):
    def __init__(self, rngs, uses_ours=False):
        self.embed = nnx.Embed(VOCAB, WIDTH, rngs=rngs)
        self.attention, self.uses_ours = Attention(rngs, named=True), uses_ours

    def __call__(self, tokens):
        x, layer = self.embed(tokens), self.attention
        if not self.uses_ours:
            return self.embed.attend(layer(x))
        q, k, v = (
            jnp.einsum("etw,whd->ethd", x, kernel[...])
            for kernel in (layer.query, layer.key, layer.value)
        )
        mixed = diamond.causal_attention(q * q.shape[-1] ** 0.5, k, v)
        return self.embed.attend(jnp.einsum("ethd,hdw->etw", mixed, layer.out[...]))


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["zero3", "copies+tensor", "sequence"])
def test_blocks_of_tokens_train_like_plain_attention(layout):
    with jax.enable_x64(True), blocks_of(2):
        ours = train(layout, model=functools.partial(Reader, uses_ours=True))
        assert_close(ours, train("", model=Reader))


@pytest.mark.parametrize("shape", [(2, 5, 8), (2, 5, 3, 8), (2, 6, 2, 8), (1, 5, 2, 8)])
def test_keys_of_another_shape_are_refused(shape):
    q, k = (jax.ShapeDtypeStruct(x, jnp.float32) for x in ((2, 5, 4, 8), shape))
    with pytest.raises(ValueError, match="examples, tokens, heads"):
        jax.eval_shape(diamond.causal_attention, q, k, k)


@pytest.mark.parametrize(
    ("kv_heads", "window", "has_documents"),
    [
        (2, 4, True),
        pytest.param(4, None, False, marks=pytest.mark.slow),
        pytest.param(4, 1, False, marks=pytest.mark.slow),
    ],
)
def test_blocks_of_queries_skip_scores_and_change_nothing(
    kv_heads, window, has_documents, monkeypatch
):
    ids = np.array([[0] * 3 + [1] * 8, [0] * 7 + [1] * 4]) if has_documents else None
    shapes = [(2, 11, heads, 4) for heads in (4, kv_heads, kv_heads)]
    arrays = [np.random.default_rng(i).normal(size=s) for i, s in enumerate(shapes)]

    def run(num_blocks):
        def compute_loss(arrays, batch):
            return jnp.sin(diamond.causal_attention(*arrays, ids, window)).sum()

        monkeypatch.setattr(whole, "count_query_blocks", lambda *_: num_blocks)
        flops = count_model_flops(compute_loss, arrays, {}, [True] * 3)
        return flops, jax.jit(jax.value_and_grad(compute_loss))(arrays, {})

    with jax.enable_x64():
        (all_flops, expected), (flops, results) = run(1), run(2)
    assert flops < 0.8 * all_flops
    for got, value in zip(*map(jax.tree.leaves, (results, expected)), strict=True):
        np.testing.assert_allclose(got, value, atol=1e-13)


def test_only_large_attention_on_a_cpu_is_cut(monkeypatch):
    sizes = [(64, 2**20), (128, 2**15), (128, 2**17), (512, 2**17)]
    assert [whole.count_query_blocks(*each) for each in sizes] == [1, 1, 2, 4]
    monkeypatch.setattr(whole, "is_traced_for_cpu", lambda: False)
    assert whole.count_query_blocks(*sizes[-1]) == 1
