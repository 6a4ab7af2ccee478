"""LongRoPE and dynamic RoPE are traced up to the length at which they would change."""

from copy import deepcopy
from types import SimpleNamespace

import numpy as np
import pytest

from diamond.runtime.extensions.external_models.graphs.graph import Input
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from diamond.runtime.extensions.external_models.graphs.torch_positions import (
    check_positions,
)
from tests.runtime.extensions.external_models.graphs.mixtures import make_mixture

LONG = {"rope_type": "longrope", "original_max_position_embeddings": 9}
LONG |= {"short_factor": [1.0, 1.5], "long_factor": [4.0, 5.0], "factor": 2.0}
DYNAMIC = {"rope_type": "dynamic", "factor": 2.0}
NESTED = {"sliding_attention": {"rope_type": "default"}, "full_attention": LONG}
CASES = [("Llama", LONG, 9), ("Llama", DYNAMIC, 18), ("Gemma3", NESTED, 9)]


@pytest.mark.parametrize(("rope", "limit"), [case[1:] for case in CASES])
def test_only_a_length_beyond_the_short_range_is_refused(rope, limit):
    config = SimpleNamespace(rope_parameters=rope, max_position_embeddings=18)
    assert check_positions(config, limit) == check_positions(config, None) == limit
    with pytest.raises(ValueError, match=f"RoPE.* lower `--length` to at most {limit}"):
        check_positions(config, limit + 1)


@pytest.mark.slow
@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize(("name", "rope", "limit"), CASES)
def test_a_module_keeps_the_frequencies_of_short_texts(name, rope, limit):
    sizes = {"max_position_embeddings": 18, "num_hidden_layers": 1, "head_dim": 4}
    model = make_mixture(
        name, rope_parameters=deepcopy(rope), layer_types=["full_attention"], **sizes
    )
    import torch

    from diamond.runtime.extensions.external_models.graphs import tracing

    def call(x):
        return [model(x, position_ids=x, use_cache=False).logits]

    x = np.arange(limit)[None]
    [expected] = call(torch.tensor(x))
    call(torch.arange(30)[None])  # This leaves the long frequencies in the model.
    graph = tracing.trace(model, call, [Input("int", x.shape)], True)
    [logits], _ = run_graph(graph, [np.vstack([x, x + 1])], tracing.read_weights(model))
    np.testing.assert_allclose(logits[:1], expected.detach(), 0, 1e-5)
    assert np.isnan(logits[1, -1]).all()
    with pytest.raises(ValueError, match=f"shorten the rows to at most {limit}"):
        tracing.trace(model, call, [Input("int", (2, limit + 1))], True)
