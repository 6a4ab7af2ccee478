"""Imports of models of `transformers`, whose weights stay in their files."""

import json
from dataclasses import replace

import jax
import numpy as np
import pytest

from diamond.runtime.base.console import gauge
from diamond.runtime.base.weights.lazy import AbsentTensor, LazyStack
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from diamond.runtime.extensions.external_models.imported import (
    comparison,
    importing,
    sliced_weights,
)
from diamond.runtime.extensions.external_models.imported.download import open_weights
from diamond.runtime.extensions.external_models.imported.open import read_graph
from diamond.runtime.failures import SetupError
from tests.runtime.extensions.external_models.families import FAMILIES, save_family

torch = pytest.importorskip("torch", reason="needs torch")
hf = pytest.importorskip("transformers", reason="needs transformers")
pytestmark = pytest.mark.slow


@pytest.fixture
def convert(tmp_path, monkeypatch):
    # The import sets these for its process.
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_DISABLE_PROGRESS_BARS", "1")

    def convert(name, length):
        lines = []
        source = save_family(name, tmp_path / "theirs")
        importing.import_folder(source, tmp_path / "base", lines.append, length=length)
        return "\n".join(lines)

    return convert


@pytest.mark.parametrize(("name", "length"), [("ministral3", 515), ("glm4_moe", 13)])
def test_an_import_reads_only_slices_and_gives_the_librarys_model(
    tmp_path, monkeypatch, convert, name, length
):
    sizes, original = [], sliced_weights.SlicedWeights.read

    def read(*args):
        sizes.append((values := original(*args)).size)
        return values

    monkeypatch.setattr(sliced_weights.SlicedWeights, "read", read)
    monkeypatch.setattr(sliced_weights, "SLICE_VALUES", 5000)
    monkeypatch.setattr(sliced_weights, "MAX_LOGITS", 5000)
    monkeypatch.setattr(comparison, "_SMALL_SUBGRAPH", 5000)
    monkeypatch.setattr(gauge, "FIRST_NOTE_SECONDS", -1)
    said = convert(name, length)
    assert 5000 <= max(sizes) < 5100
    assert "comparing blocks in fp32: " in said and "it can be cut into stages" in said
    assert ("`vision_tower`" in said) == (name == "ministral3")
    assert "warning" not in said and "every block" not in said

    # The import's own comparison has the same buffers and layout on both sides.
    build = getattr(hf, FAMILIES[name].architecture)
    model = build.from_pretrained(tmp_path / "theirs", dtype=torch.float32)
    weights = {
        k: np.asarray(x, "f4") for k, x in open_weights(tmp_path / "base").items()
    }
    assert not any("vision" in key for key in weights)
    x = np.random.default_rng(1).integers(20, 256, (2, length))
    graph = read_graph(tmp_path / "base").graphs["eval"]
    [logits], _ = run_graph(graph, [x], weights, jax.random.key(0))
    np.testing.assert_allclose(logits, model(torch.tensor(x)).logits.detach(), 0, 1e-4)


def test_one_row_of_a_table_is_read_alone():
    from diamond.runtime.extensions.external_models.imported.weightless import (
        stream_weights,
    )

    table = LazyStack([AbsentTensor("other", (3,)), np.arange(3.0)], 0)
    layer = torch.nn.Embedding(2, 3)
    weights = sliced_weights.SlicedWeights({"weight": table})
    with stream_weights(layer, weights, "testing", print):
        assert layer.weight[1, 1:].tolist() == [1, 2]
        assert layer.weight[torch.tensor(1)].tolist() == [0, 1, 2]


def test_a_wrong_block_is_named(monkeypatch, convert):
    def spoil(model, format_model=importing.format_model):
        data = json.loads(format_model(model))
        for node in data["graphs"]["eval"]["nodes"]:
            if node[-1] == "model.layers.2":
                node[0] = node[0].replace("silu", "tanh")
        return json.dumps(data).encode()

    monkeypatch.setattr(importing, "format_model", spoil)
    with pytest.raises(SetupError, match=r"block `model\.layers\.2` differs"):
        convert("phi4_mini", 9)


def test_repeats_get_only_a_short_row(monkeypatch, convert):
    def linear(self, x, weight, bias=None, run=sliced_weights.SlicedWeights.linear):
        if "down_proj" in weight:
            lengths.setdefault(int(weight.split(".")[2]), set()).add(x.shape[1])
        return run(self, x, weight, bias)

    lengths = {}
    monkeypatch.setattr(sliced_weights.SlicedWeights, "linear", linear)
    monkeypatch.setattr(sliced_weights, "SLICE_VALUES", 500)
    monkeypatch.setattr(importing, "_LEAST_SAVING", 0)
    convert("qwen3_5", 67)
    assert sorted(map(max, lengths.values())) == [32] * (len(lengths) - 2) + [67] * 2
    assert len(lengths) > 2


def test_a_wrong_weight_of_a_repeat_is_found(monkeypatch, convert):
    def spoil(*arguments, **options):
        tensors = open_weights(*arguments, **options)
        return tensors | {name(2): tensors[name(1)]}

    name = "model.layers.{}.mlp.down_proj.weight".format
    monkeypatch.setattr(importing, "_LEAST_SAVING", 0)
    monkeypatch.setattr(importing.download, "open_weights", spoil)
    with pytest.raises(SetupError, match=r"block `model\.layers\.2` differs"):
        convert("phi4_mini", 67)


def spoil_stored_nodes(monkeypatch, change):
    """Lets `change` edit the nodes that are stored, but not those of the short row."""

    def spoil(model, format_model=importing.format_model):
        graph = model.graphs["eval"]
        graph = replace(graph, nodes=change([*graph.nodes]))
        return format_model(replace(model, graphs={"train": graph, "eval": graph}))

    monkeypatch.setattr(importing, "_LEAST_SAVING", 0)
    monkeypatch.setattr(importing, "format_model", spoil)


def test_a_wrong_window_beyond_the_short_row_is_found(monkeypatch, convert):
    def widen(nodes):
        _, full, sliding, _ = (at for at, x in enumerate(nodes) if "window" in x.args)
        args = nodes[sliding].args | {"window": nodes[full].args["window"]}
        nodes[sliding] = nodes[sliding]._replace(args=args)
        return nodes

    monkeypatch.setattr(importing, "SHORT_ROW", 7)
    spoil_stored_nodes(monkeypatch, widen)
    with pytest.raises(SetupError, match=r"block.* `model\.layers\.2`"):
        convert("gpt_oss", 67)


def test_a_block_that_is_wrongly_stored_as_a_repeat_is_found(monkeypatch, convert):
    def trace(model, *arguments, original=importing._trace, **options):
        model.model.layers[2].mlp.activation_fn = torch.nn.Tanh()
        return original(model, *arguments, **options)

    def make_alike(nodes):
        return [node._replace(op=node.op.replace("tanh", "silu")) for node in nodes]

    monkeypatch.setattr(importing, "_trace", trace)
    spoil_stored_nodes(monkeypatch, make_alike)
    with pytest.raises(SetupError, match=r"block `model\.layers\.2` differs"):
        convert("phi4_mini", 67)


def test_a_model_that_refuses_a_short_row_is_compared_whole(monkeypatch, convert):
    def forward(self, ids, original=hf.Phi3ForCausalLM.forward, **options):
        assert ids.shape[1] > importing.SHORT_ROW, "too few tokens"
        return original(self, ids, **options)

    monkeypatch.setattr(hf.Phi3ForCausalLM, "forward", forward)
    monkeypatch.setattr(importing, "_LEAST_SAVING", 0)
    assert "too few tokens\ncomparing the graph with" in convert("phi4_mini", 67)
