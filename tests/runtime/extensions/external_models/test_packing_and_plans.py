"""An imported language model gets packed rows, and `tensor` follows its plan."""

import json
from dataclasses import replace
from types import SimpleNamespace

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.legality.finding import LegalityError
from diamond.dsl.load import load_text
from diamond.runtime.assembly.models import add_imported
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.tasks.user_code.user_parts import NO_USER_PARTS
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    Input,
    Node,
    Ref,
    TensorSpec,
)
from diamond.runtime.extensions.external_models.graphs.graph_file import format_model
from diamond.runtime.extensions.external_models.graphs.tensor_plan import (
    add_tensor_plan,
)
from diamond.runtime.extensions.external_models.imported.open import read_graph
from diamond.runtime.extensions.external_models.imported.packing import NO_SEPARATOR
from tests.helpers.imported import LENGTH, WORDS, write_model

MODEL = 'model imported { folder = "base" }\n'
TEXT = 'data text { files = "*.txt"; separator = "day"; batch = 2; split_files = true }'


def write_language_model(root, packs):
    write_model(base := root / "base", "language")
    about = json.loads((base / "preprocessing.json").read_text())
    about["text"] |= {"packs": True} if packs else {}
    (base / "preprocessing.json").write_text(json.dumps(about))
    (root / "a.txt").write_text("a good film day " * 100)
    return base


def make_task(scheme, root, data):
    parts = add_imported(scheme, root, NO_USER_PARTS)
    return parts.make_task(scheme, data, data.example_shapes(), None)


def open_logged(scheme, root):
    lines = []
    options = ReadOptions(root, log=lines.append, model=scheme.model)
    return open_data(scheme.data, options), "\n".join(lines)


@pytest.mark.parametrize("packs", [False, True])
def test_conversations_share_a_row_only_if_the_import_found_that_they_can(
    tmp_path, packs
):
    write_language_model(tmp_path, packs)
    template = "{% for m in messages %}{{ m.content }} {% endfor %}"
    (tmp_path / "base/chat_template.jinja").write_text(template)
    turns = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "day"}]
    (tmp_path / "a.jsonl").write_text((json.dumps({"messages": turns}) + "\n") * 12)
    chats = 'data chats { files = "a.jsonl"; batch = 2; held_out = 0 }'
    data, _ = open_logged(load_text(MODEL + chats)[0], tmp_path)
    row = [5, -1] * 3 if packs else [5, 0, 0, 0, 0, 0]
    assert data.batch_at(0)["x"].tolist() == [row] * 2


@pytest.mark.parametrize("packs", [False, True])
def test_the_graph_gets_the_separator_of_a_text_or_the_run_warns(tmp_path, packs):
    base = write_language_model(tmp_path, packs)
    # This graph's logits are the embedding of whether a token ends a document.
    model = read_graph(base)
    first = Node("eq.Scalar", {"x": Ref("input", 0), "other": NO_SEPARATOR})
    _, embed, *rest = (graph := model.graphs["eval"]).nodes
    nodes = [first, Node("_to_copy.default", {"x": Ref("node", 0), "dtype": "int"})]
    nodes += [embed._replace(args=embed.args | {"indices": Ref("node", 1)}), rest[-1]]
    graph = Graph([Input("int", (None, LENGTH))], [], nodes, graph.outputs, {})
    model = replace(model, graphs={"train": graph, "eval": graph})
    (base / "graph.json").write_bytes(format_model(model))
    scheme, _ = load_text(MODEL + TEXT)
    data, log = open_logged(scheme, tmp_path)
    assert ("reads across the `separator`" in log) != packs
    task, batch = make_task(scheme, tmp_path, data), data.batch_at(0)
    params = jax.tree.map(lambda x: np.ones(x.shape, "f4"), task.abstract_params())
    params["body"]["weight"][1] = 2
    logits = jax.jit(task.predictions.predict)(params, batch)[..., 0]
    np.testing.assert_array_equal(
        logits > 5, (batch["x"] == WORDS.index("day")) & packs
    )


def test_a_plan_of_transformers_marks_the_dims_of_weights_biases_and_experts():
    plan = {"table": "embedding_rowwise", "layers.*.norm": "replicate"}
    plan |= {"layers.*.q": "colwise_gather_output", "layers.*.o": "rowwise"}
    layers = [("", SimpleNamespace()), ("lm", SimpleNamespace(_tp_plan=plan))]
    expected = {
        "table.weight": ("table", 0),
        "layers.10.q.base_layer.weight": ("matrix", 0),
        "layers.10.q.bias": ("", 0),
        "layers.10.o.weight": ("matrix", 1),
        "layers.10.o.bias": ("", None),
        "layers.10.norm.weight": ("", None),
        "layers.10.experts.up_proj": ("experts", 1),
        "layers.10.experts.down_proj": ("transposed_experts", 1),
        "layers.10.experts.down_proj_bias": ("expert_biases", None),
    }
    specs = {
        f"lm.{k}": TensorSpec((4,), "parameter", x[0]) for k, x in expected.items()
    }
    found = add_tensor_plan(SimpleNamespace(named_modules=lambda: layers), specs)
    assert [x.sharded_dim for x in found.values()] == [x[1] for x in expected.values()]


@pytest.mark.parametrize(
    ("size", "rule", "body", "head"),
    [
        (2, "", ("entries", "mlp"), ("mlp", "inputs")),
        (2, 'shard "body/weight" (_, _)', ("_", "_"), ("mlp", "inputs")),
        (8, "", ("entries", "outputs"), ("mlp", "inputs")),
    ],
)
def test_tensor_follows_the_plan_where_no_rule_or_size_forbids_it(
    tmp_path, size, rule, body, head
):
    task = make_planned_task(tmp_path, size, rule)
    assert (task.dims["body"]["weight"], task.dims["fc"]["weight"]) == (body, head)


def test_a_size_that_divides_little_of_the_plan_gets_a_warning(tmp_path):
    with (
        pytest.warns(UserWarning, match="2 of the 2 tensors .* since 997 does not"),
        pytest.raises(LegalityError, match="shards nothing"),
    ):
        make_planned_task(tmp_path, 997, "")


def make_planned_task(tmp_path, size, rule):
    base = write_language_model(tmp_path, packs=True)
    model = read_graph(base)
    dims = {"body.weight": 1, "fc.weight": 0}
    specs = {k: x._replace(sharded_dim=dims.get(k)) for k, x in model.tensors.items()}
    (base / "graph.json").write_bytes(format_model(replace(model, tensors=specs)))
    layout = f"\nmesh {{ a = {size} }}\nparallelism {{ tensor over a; {rule} }}"
    scheme, _ = load_text(MODEL + TEXT + layout)
    return make_task(scheme, tmp_path, diamond.open_data(scheme, tmp_path))
