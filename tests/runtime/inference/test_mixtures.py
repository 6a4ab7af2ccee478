"""A trained mixture of experts routes every token, whatever else is in the batch."""

import jax
import numpy as np
import pytest
from flax.nnx.traversals import unflatten_mapping

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.core.models import functionalize, make_module_factory
from diamond.runtime.inference.decoders import CachedDecoder, Sampling, sample_tokens
from diamond.runtime.inference.trained_run import build_model, read_run
from tests.helpers.islands import fp64 as fp64

SCHEME = """
model transformer { layers = 2; width = 8; heads = 2; context = 8 }
data text { batch = 4; held_out = 0 }
train { steps = 1; precision = fp64 }
mesh { p = %d; e = 2 }
parallelism { %s expert(experts = 4, capacity = 0.25) over e }
"""


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize("stages", [(1, ""), (2, "pipeline(microbatches = 2) over p;")])
def test_inference_is_the_forward_pass_without_a_capacity(tmp_path, stages):
    scheme = load_text(SCHEME % stages)[0]
    result, run = diamond.run(scheme, tmp_path), read_run(tmp_path)

    def forward(x, capacity=2.0):
        experts = diamond.Expert(experts=4, capacity=capacity)
        make = make_module_factory(
            scheme.model, (8,), 256, has_tokens=True, experts=experts
        )
        return jax.jit(functionalize(make).apply)(
            unflatten_mapping(run.tensors, sep="."), x
        )

    drawn = sample_tokens(
        CachedDecoder(scheme.model, *build_model(run)), [97], 7, Sampling(0)
    )
    x = np.array([[5] * 8, [*range(8)], [97, *drawn]], np.int32)
    logits = forward(x)
    assert not np.allclose(logits, forward(x, capacity=0.25))
    assert (logits[2, :-1].argmax(-1) == x[2, 1:]).all()
    np.testing.assert_allclose(result.load_model()(x), logits, 0, 1e-10)
    for rows in (slice(None), slice(2, 3)):
        predicted = diamond.predict(tmp_path, x[rows])["probabilities"]
        np.testing.assert_allclose(predicted, jax.nn.softmax(logits[rows]), 0, 1e-10)
    assert diamond.sample(tmp_path, "a", 3).startswith("a")
