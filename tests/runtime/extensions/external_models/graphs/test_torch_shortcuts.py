"""An import traces equal modes and equal blocks once, and all others on their own."""

from collections import UserDict
from copy import deepcopy
from unittest import mock

import numpy as np
import pytest

from diamond.dsl.vocabulary.external_models.imported import GRAPH_FILE, MAX_FILE_BYTES
from diamond.runtime.extensions.external_models.graphs.graph import describe_array
from diamond.runtime.extensions.external_models.graphs.graph_file import (
    format_model,
    parse_model,
)
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from diamond.runtime.extensions.external_models.imported.packing import add_packing
from tests.runtime.extensions.external_models.families import FAMILIES

torch = pytest.importorskip("torch", reason="needs torch")
pytestmark = pytest.mark.slow
nn, dropout = torch.nn, torch.nn.functional.dropout
X = np.random.default_rng(0).standard_normal((2, 3), np.float32)


def assert_evaluates_alike(traced, model, call):
    from diamond.runtime.extensions.external_models.graphs import tracing

    [found], _ = run_graph(traced.graphs["eval"], [X], tracing.read_weights(model))
    model.eval()
    np.testing.assert_allclose(found, call(torch.tensor(X))[0].detach(), 0, 1e-6)


@pytest.mark.parametrize(
    ("finish", "is_same"),
    [
        (lambda x, training: dropout(x, 0.0, training).view(x.shape[0], -1), True),
        (lambda x, training: dropout(x, 0.5, training), False),
        (lambda x, training: x * (1 + training), False),
        (lambda x, training: x.mul_(2) if training else x, False),
        (lambda x, training: x if training else x.mul_(2), False),
        (lambda x, training: (x.sin(), x.cos())[training], False),
        (lambda x, training: (x.sin(), x.cos())[training].exp(), False),
    ],
)
def test_one_graph_serves_both_modes_only_if_they_make_the_same_calls(finish, is_same):
    from diamond.runtime.extensions.external_models.graphs import tracing

    def call(x):
        return [model(x)]

    model = nn.Linear(3, 3)
    # The modes differ within a layer's call, of which PyTorch's tracer keeps a stack.
    model.register_forward_hook(lambda layer, _, y: finish(y, layer.training))
    traced = tracing.trace_model(model, call, [describe_array(X)])
    assert (traced.graphs["train"] is traced.graphs["eval"]) == is_same
    assert model.training
    assert traced.graphs["train"].inputs[0].shape == (None, 3)
    assert_evaluates_alike(traced, model, call)


@pytest.mark.parametrize(
    ("roles", "masked", "sources"),
    [
        ("plain plain store reuse reuse", (), {0, 2, 3}),
        ("store reuse store reuse store reuse", (), {0, 1, 2, 4}),
        ("plain plain plain plain plain", (1, 3), {0, 1}),
        ("count count count", (), {0, 1, 2}),
    ],
)
def test_blocks_are_traced_once_for_each_way_of_calling_them(roles, masked, sources):
    from diamond.runtime.extensions.external_models.graphs import tracing

    class Block(nn.Module):
        def __init__(self, index, role):
            super().__init__()
            self.index, self.role, self.layer = index, role, nn.Linear(3, 3)

        def forward(self, x, shared, mask):
            called.add(self)
            if self.role == "store":
                shared["keys"] = (x.sin(),)
            x = x + shared["keys"][0] if self.role == "reuse" else x
            x = x + self.index if self.role == "count" else x
            return self.layer(x if mask is None else x * mask), None

    def call(x):
        shared, mask = UserDict(), x > 0
        for index, block in enumerate(model.decoder):
            x, _ = block(x, shared, mask=mask if index in masked else None)
        return [x]

    model, called, notes = nn.Module(), set(), []
    model.encoder = nn.ModuleList(Block(index, "unused") for index in range(3))
    model.decoder = nn.ModuleList(Block(*x) for x in enumerate(roles.split()))
    inputs = [describe_array(X)]
    traced = tracing.trace_distinct_blocks(model, call, inputs, notes.append)
    assert {block.index for block in called} == sources
    assert ("x + self.index" in str(notes)) == bool(notes) == ("count" in roles)
    assert_evaluates_alike(traced, model, call)


@pytest.mark.parametrize("name", FAMILIES)
def test_a_deep_model_packs_is_traced_once_and_fits_the_limits(name):
    library = pytest.importorskip("transformers", reason="needs transformers")
    from diamond.runtime.extensions.external_models.graphs import tracing

    settings = deepcopy(FAMILIES[name].config)
    text = settings.get("text_config", settings)
    for key in text.keys() & {
        "num_hidden_layers",
        "layer_types",
        "num_kv_shared_layers",
    }:
        text[key] *= 24
    build = getattr(library, FAMILIES[name].architecture)
    torch.manual_seed(0)
    model = build(build.config_class(**settings)).eval()
    x = np.random.default_rng(0).integers(250, size=(2, 13))
    _, call, *_ = add_packing(model, ({"text": {}}, None, x, ""), pytest.fail)
    with mock.patch.object(
        tracing, "expand_repeats", wraps=tracing.expand_repeats
    ) as spy:
        traced = tracing.trace_distinct_blocks(
            model.train(), lambda x: [call(x)], [describe_array(x)], pytest.fail
        )
    [((graph,), _)] = spy.call_args_list
    sources = {node.block for node in graph.nodes if node.op.startswith("linear")}
    # Gemma 4 has two kinds of attention, which each keep, share or reuse their keys.
    kinds = {"gemma4": 6, "ministral3": 1, "phi4_mini": 1}.get(name, 2)
    assert len(sources - {""}) == kinds
    file = format_model(traced)
    assert len(file) < MAX_FILE_BYTES[GRAPH_FILE]
    assert len(parse_model(file).main_blocks) == 96
