"""`diamond.causal_attention` in a model of the user's own."""

import functools

import jax
import jax.numpy as jnp
import pytest
from flax import nnx

import diamond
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
