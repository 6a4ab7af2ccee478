"""A loop of blocks computes LoRA's updates again, instead of saving them."""

import jax
import numpy as np
import pytest

import diamond
from diamond.compiler.parallelism.layers import block_loop, remat
from diamond.runtime.core.models import functionalize, make_module_factory


@pytest.mark.slow
def test_it_takes_less_memory_and_changes_no_bit(monkeypatch):
    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", 2)
    term = diamond.Transformer(layers=4, width=128, heads=2, context=64)
    lora, rng = diamond.Lora(rank=8, alpha=11), np.random.default_rng(0)
    model = functionalize(
        make_module_factory(term, (64,), 9, has_tokens=True, adapt=lora)
    )
    shapes, x = (
        jax.eval_shape(model.init, jax.random.key(0)),
        rng.integers(9, size=(2, 64)),
    )
    params = jax.tree.map(lambda a: np.float32(rng.normal(0, 0.2, a.shape)), shapes)

    def measure():
        step = jax.jit(jax.value_and_grad(lambda p: model.apply(p, x).var()))
        compiled = step.lower(params).compile()
        return compiled.memory_analysis().temp_size_in_bytes, compiled(params)

    size, results = measure()
    monkeypatch.setattr(remat, "_MAX_ADAPTER_RANK", 0)
    size_if_saved, expected = measure()
    assert size < size_if_saved
    jax.tree.map(np.testing.assert_array_equal, results, expected)
