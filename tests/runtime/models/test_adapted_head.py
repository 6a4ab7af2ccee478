"""An adapter on a transformer's head counts however the logits are computed."""

import jax
import numpy as np
from flax import nnx

from diamond.dsl.vocabulary import Lora, Transformer
from diamond.runtime.models import transformer
from diamond.runtime.models.adapters import Adapter


def test_the_factors_of_a_long_row_have_the_adapter(monkeypatch):
    monkeypatch.setattr(transformer, "is_long", lambda num_tokens: True)

    def compute(x, a, b):
        module = transformer.TransformerModule(Transformer(1, 4, 2, 3), 7)
        module.head.adapter = nnx.data(Adapter(module.head, Lora(rank=2), a))
        module.head.adapter.b[...] = b
        inputs, kernel, *_ = vars(module.factor_logits(x)).values()
        return inputs @ kernel, module.compute_logits(x)

    draw = np.random.default_rng(0).normal
    arrays = (draw(size=x).astype("float32") for x in ((1, 3, 4), (4, 2), (2, 7)))
    factored, whole = jax.jit(compute)(*arrays)
    assert np.all(whole)
    np.testing.assert_allclose(factored, whole, 0, 1e-4)
