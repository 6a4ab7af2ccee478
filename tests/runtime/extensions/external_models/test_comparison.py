"""The import's comparison, on a graph and a reference that need no PyTorch."""

import tracemalloc
from functools import partial

import jax
import numpy as np
import pytest

from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Node,
    Ref,
    TensorSpec,
)
from diamond.runtime.extensions.external_models.imported import (
    importing,
    sliced_weights,
)
from diamond.runtime.extensions.external_models.imported.comparison import (
    Comparison,
    _attend,
    _attend_by_heads,
    list_repeats,
)
from diamond.runtime.extensions.external_models.imported.layout import (
    Layout,
    Part,
    Recipe,
)
from diamond.runtime.extensions.external_models.imported.sliced_weights import (
    SlicedWeights,
)

BLOCKS = tuple(f"layers.{index}" for index in range(60))


def draw(*shape):
    return np.random.default_rng(shape).standard_normal(shape, np.float32)


X = draw(3, 7, 5)
TENSORS = {
    f"{x}.w": np.linalg.qr(w)[0] for x, w in zip(BLOCKS, draw(60, 5, 5), strict=True)
}


def make_model(others=()):
    nodes = []
    for index, block in enumerate(BLOCKS):
        x = Ref("node", index - 1) if index else Ref("input", 0)
        args = {"x": x, "weight": Ref("tensor", f"{block}.w"), "bias": None}
        nodes.append(Node("linear.default", args, block=block))
    specs = dict.fromkeys([*TENSORS, *others], TensorSpec((5, 5), "parameter"))
    graph = Graph((), (), nodes, [Ref("node", 59)], {})
    return GraphModel("M", specs, {"eval": graph}, (*BLOCKS, "eye.layers.0"))


def compare(model, factors, x=X):
    """Compares with a reference that scales some blocks' outputs, or the logits."""
    comparison = Comparison(model, SlicedWeights(TENSORS), x)
    for block in comparison.blocks:
        comparison.advance(block)
        x = x @ TENSORS[f"{block}.w"].T * factors.get(block, 1)
        comparison.expected[block] = [x]
    return comparison.finish(x * factors.get("logits", 1))


@pytest.fixture
def small_slices(monkeypatch):
    monkeypatch.setattr(sliced_weights, "SLICE_VALUES", 9)


def test_rounding_does_not_pile_up():
    assert "by 0.0e+00" in compare(make_model(), dict.fromkeys(BLOCKS, 1 + 5e-5))


@pytest.mark.parametrize(
    ("factors", "message"),
    [
        ({"layers.41": 1.1}, "block `layers.41` differs"),
        ({"layers.41": np.nan}, "block `layers.41` differs"),
        (dict.fromkeys(BLOCKS[7:16], 1.0003), "logits differ .* is `layers.7`"),
        ({"logits": 1.01}, "logits differ [^`]*$"),
    ],
)
def test_a_difference_is_refused_with_its_place(small_slices, factors, message):
    with pytest.raises(ValueError, match=message):
        compare(make_model(), factors)


def test_a_block_with_the_wrong_input_is_refused(small_slices):
    model = make_model()
    model.graphs["eval"].nodes[9].args["x"] = Ref("node", 7)
    with pytest.raises(ValueError, match=r"block `layers\.9` differs"):
        compare(model, {})


def test_one_huge_token_hides_no_error_in_the_others(small_slices):
    x, factor = X.copy(), np.full_like(X, 1.2)
    x[0, 0] *= 3000
    factor[0, 0] = 1
    with pytest.raises(ValueError, match=r"block `layers\.3` differs"):
        compare(make_model(), {"layers.3": factor}, x)


def test_slices_give_the_results_of_the_whole(small_slices, monkeypatch):
    table, stack, bias = draw(11, 5), draw(4, 11, 5), draw(4, 11)
    weights = SlicedWeights({"w": table, "e": stack, "t": stack.mT, "h": table}, "h")
    monkeypatch.setattr(sliced_weights, "MAX_LOGITS", 100)
    logits = X @ table.T
    assert np.allclose(weights.linear(X, "w", bias[0]), logits + bias[0], atol=1e-5)
    assert np.allclose(weights.linear(X, "h"), logits[:, ::3], atol=1e-5)
    ids = np.array([3, 0, 3, 1, 1, 0, 3])
    assert np.array_equal(weights.embedding(ids[None], "w"), table[ids[None]])
    expected = np.einsum("ri,roi->ro", X[0], stack[ids]) + bias[ids]
    for name in "et":
        found = weights.expert_linear(X[0], ids, name, bias, name == "t")
        assert np.allclose(found, expected, atol=1e-5)


def test_only_the_first_block_of_each_kind_needs_to_run():
    model = make_model()
    model.graphs["eval"].nodes[7].args["bias"] = 1.0
    # Block 1 is the first whose input depends on weights.
    own = {name: TENSORS[name] for name in ("layers.0.w", "layers.1.w", "layers.7.w")}
    comparison = Comparison(model, SlicedWeights(own), X, list_repeats(model))
    assert len(comparison.skipped) == 57
    first, second, third = own.values()
    comparison.finish(X @ first.T @ second.T @ third.T + 1)


def test_a_large_weight_is_never_widened_whole(monkeypatch):
    monkeypatch.setattr(sliced_weights, "SLICE_VALUES", 2**14)
    table, x = np.ones((2000, 500), np.float16), draw(2, 500)
    weights = SlicedWeights({"w": table, "e": table.reshape(50, 40, 500)})
    tracemalloc.start()
    try:
        weights.linear(x, "w")
        weights.embedding(np.array([0, 1999]), "w")
        weights.expert_linear(x, np.array([0, 49]), "e", None, False)
        assert tracemalloc.get_traced_memory()[1] < table.nbytes / 4
    finally:
        tracemalloc.stop()


def test_attention_by_heads_is_attention():
    mask = draw(2, 1, 7, 7) > -1
    arrays = [draw(2, 6, 7, 5), draw(2, 2, 7, 5), draw(2, 2, 7, 3), mask]
    args = dict(zip(("query", "key", "value", "attn_mask"), arrays, strict=True))
    rest = {"dropout_p": 0, "is_causal": False, "scale": None, "draw": None}
    found, expected = (
        jax.jit(partial(attend, enable_gqa=True, **rest))(**args)
        for attend in (_attend_by_heads, _attend)
    )
    np.testing.assert_allclose(found, expected, atol=1e-5)


def test_an_encoder_is_left_out_and_named():
    model = make_model(["eye.layers.0.w", "eye.norm", "layers.3.spare"])
    recipes = {k: Recipe((Part((f"old.{k}",), (5, 5)),), 0) for k in model.tensors}
    lines = []
    model, layout = importing._drop_unread(model, Layout({}, recipes), lines.append)
    assert {*model.tensors} == {*layout.tensors} == {*TENSORS, "layers.3.spare"}
    assert model.blocks == BLOCKS
    assert layout.unused == ["old.eye.layers.0.w", "old.eye.norm"]
    assert "leaves `old.eye` unchanged" in lines[0]
