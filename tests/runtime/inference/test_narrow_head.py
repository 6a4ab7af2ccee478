"""Sampling reads a head in bf16 as it is, and gets the logits of the widened one."""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.runtime.inference.decoders import CachedDecoder
from diamond.runtime.inference.trained_run import TrainedRun, build_model
from diamond.runtime.models.adapters import add_adapters
from diamond.runtime.models.transformer import TransformerModule


@pytest.mark.parametrize(
    ("tied", "targets"), [(False, ()), (True, ()), (False, ("head",))]
)
def test_no_wide_copy_of_the_head_is_made(tied, targets):
    config = diamond.Transformer(layers=1, width=66, heads=3, context=2, tied=tied)
    train = diamond.Train(adapt=diamond.Lora(rank=3, targets=targets))
    module = nnx.eval_shape(
        lambda: add_adapters(TransformerModule(config, 4099), train.adapt, nnx.Rngs(0))
    )
    rng = np.random.default_rng(0)
    tensors = {
        ".".join(map(str, path)): rng.random(x.shape, np.float32)
        for path, x in nnx.to_flat_state(nnx.state(module))
    }
    narrow = dict.fromkeys(tensors.keys() & {"embed", "head.kernel"})
    tensors |= {name: tensors[name].astype(jnp.bfloat16) for name in narrow}
    scheme = diamond.Scheme("a", model=config, train=train)
    model, params = build_model(
        TrainedRun(Path(), scheme, 1, tensors, False, narrow=narrow)
    )
    decoder = CachedDecoder(config, model, params)
    x = rng.random((1, 1, 66), np.float32)
    inputs = np.zeros(1, np.int32), 0, 0, x
    arguments = decoder._params, decoder._blocks["0"], inputs, decoder._caches[0]
    compiled = decoder._run.lower("head", *arguments).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < tensors["embed"].nbytes
    expected = jax.jit(lambda params: model.merge(params).compute_logits(x))(params)
    np.testing.assert_allclose(compiled(*arguments)[0], expected[0, 0], 2e-6)
