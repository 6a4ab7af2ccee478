"""A stored graph may come from anybody: it runs, or is refused with a message."""

import contextlib
import json

import jax
import numpy as np
import pytest
from flax import nnx

from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Input,
    Node,
    Ref,
    TensorSpec,
)
from diamond.runtime.extensions.external_models.graphs.graph_file import (
    format_model,
    parse_model,
)
from diamond.runtime.extensions.external_models.graphs.module import GraphModule

GRAPH = Graph(
    [Input("float", (None, 2))],
    [np.float32([-1, 3])],
    [
        Node("mul.Tensor", {"x": Ref("input", 0), "other": Ref("tensor", "a.b")}, 0),
        Node("mul.Tensor", {"x": Ref("node", 0), "other": Ref("constant", 0)}, 0),
        Node(
            "clamp.default", {"x": Ref("node", 1), "min": -np.inf, "max": 5}, 0, "/me"
        ),
    ],
    [Ref("node", 2)],
    {},
)
TENSORS = {"a.b": TensorSpec((2,), "parameter")}
TEXT = format_model(GraphModel("Net", TENSORS, {"train": GRAPH, "eval": GRAPH}))


def trace(text):
    model = parse_model(text)
    return jax.eval_shape(lambda: GraphModule(model, nnx.Rngs(0))(np.ones((3, 2))))


def test_a_graph_survives_its_file_without_the_authors_paths():
    module = GraphModule(parse_model(TEXT), nnx.Rngs(0), {"a.b": np.float32([2, 2])})
    assert module(np.ones((1, 2))).tolist() == [[-2, 5]]
    assert b"/me" not in TEXT
    with pytest.raises(ValueError, match=r"float\[batch, 2\], but gets int\[1, 2\]"):
        module(np.ones((1, 2), int))


def test_a_file_of_format_1_is_a_model_without_blocks():
    text = TEXT.replace(b'"format":2', b'"format":1').replace(b',"blocks":[]', b"")
    assert b"blocks" not in text
    assert format_model(parse_model(text)) == TEXT


PARAMETER = '"parameter","role":"","aliases":[],"value":null'
BUFFER = '"buffer","role":"","aliases":[],"value":["%s",[2],"AAAAAAAAAAA="]'
PRODUCT = '"mul.Tensor",{"x":{"input":0},"other":{"tensor":"a.b"}}'


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ('"format":2', '"format":3', "upgrade"),
        ('"max":5},0]', '"max":5},0,"a"]', "unknown block"),
        ("mul.Tensor", "os.system", "`os.system` is not supported"),
        (PRODUCT, '"gather_batch",{"x":{"input":0},"parts":1}', "only a loss"),
        ('"max"', '"out"', "argument `out`"),
        ('{"node":0}', '{"node":1}', "node 1 reads an unknown value"),
        ("a.b", "../b", "not a name"),
        ("a.b", "__class__.b", "is taken"),
        ("a.b", "run_graph", "is taken"),
        ('"aliases":[]', '"aliases":["a.b"]', "same name"),
        (PARAMETER, BUFFER % "<i4", "contradicts its kind"),
        (PARAMETER, BUFFER % "<f4", "contradicts its kind"),
        ("<f4", "|O", "unknown type"),
        ('"updates":{}', '"updates":{"a.b":{"node":0}}', "sets a parameter"),
        ('"shape":[2]', '"shape":[9999999,9999999]', "too large"),
        (PRODUCT, '"size_mul",{"x":[0],"other":999999999999}', "tensor or a number"),
        (PRODUCT, '"size_mul",{"x":9999999,"other":9999999}', "too large"),
    ],
)
def test_a_refusal_says_why(old, new, words):
    with pytest.raises(ValueError, match=words):
        trace(TEXT.replace(old.encode(), new.encode()))


def iter_places(tree):
    if isinstance(tree, dict | list):
        for key in list(tree) if isinstance(tree, dict) else range(len(tree)):
            yield tree, key
            yield from iter_places(tree[key])


@pytest.mark.slow
def test_any_wrong_value_raises_nothing_but_a_value_error():
    data, outcomes = json.loads(TEXT), set()
    for parent, key in iter_places(data):
        right = parent[key]
        for parent[key] in (None, -1, 2**70, 0.5, "x", [], [[0]], {}, {"node": []}):
            shapes = None
            with contextlib.suppress(ValueError):
                shapes = trace(json.dumps(data).encode())
            outcomes.add(shapes is None)
        parent[key] = right
    assert outcomes == {True, False}
