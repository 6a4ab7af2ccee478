"""Imported graphs get the built-in attention and factored logits, and pass on bf16."""

import json
from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from diamond.compiler.backend.compat import iter_equations
from diamond.compiler.kernels import token_blocks
from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.kernels.precision import round_to_bf16
from diamond.compiler.kernels.remat_names import BLOCK_INPUT
from diamond.dsl.vocabulary import Lora, Train
from diamond.runtime.core.models.adapters import add_adapters
from diamond.runtime.core.models.example_keys import make_example_keys
from diamond.runtime.core.models.mixture import apply_with_metrics
from diamond.runtime.core.tasks.losses import cross_entropy
from diamond.runtime.core.tasks.objective import make_objective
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
from diamond.runtime.extensions.external_models.graphs.operators.attention import (
    CAUSAL_ATTENTION,
    MASKED_ATTENTION,
)
from diamond.runtime.extensions.external_models.graphs.operators.table import OPERATORS
from diamond.runtime.extensions.external_models.graphs.subgraphs import cut_graph
from diamond.runtime.extensions.external_models.imported.attention_masks import (
    UnknownMaskError,
    replace_masks,
)
from diamond.runtime.extensions.external_models.imported.download import open_weights
from diamond.runtime.extensions.external_models.imported.importing import import_folder
from diamond.runtime.extensions.external_models.imported.open import read_graph
from diamond.runtime.extensions.external_models.imported.packing import set_separator
from tests.helpers.deep_graphs import draw_weights
from tests.runtime.extensions.external_models.families import (
    FAMILIES,
    GEMMA4,
    TEXT,
    WINDOWS,
    Family,
    save_family,
)

LENGTH, WIDTH, VOCABULARY = 21, 6, 13
TOKENS = np.random.default_rng(0).integers(VOCABULARY, size=(2, LENGTH), dtype="i4")
DISTANCES = np.arange(LENGTH)[:, None] - np.arange(LENGTH)


@pytest.fixture(autouse=True)
def make_rows_long(monkeypatch):
    monkeypatch.setattr(token_blocks, "MAX_SHORT_TOKENS", 8)
    monkeypatch.setattr(token_blocks, "MAX_BLOCK_TOKENS", 8)


def make_band(window):
    return (DISTANCES >= 0) & (window > DISTANCES)


def make_traced_model(*patterns):
    """Returns a model as it is traced. Each block masks documents and one pattern."""
    nodes, block, tokens = [], "", Ref("input", 0)

    def add(op, **args):
        nodes.append(Node(op, args, 0, block=block))
        return Ref("node", len(nodes) - 1)

    ends = add("_to_copy.default", x=add("lt.Scalar", x=tokens, other=0), dtype="int")
    ids = add("cumsum.default", x=ends, dim=1, dtype=None)
    ids = add("sub.Tensor", x=ids, other=ends, alpha=1)
    rows = add("view.default", x=ids, size=[-1, 1, LENGTH, 1])
    same = add(
        "eq.Tensor", x=rows, other=add("view.default", x=ids, size=[-1, 1, 1, LENGTH])
    )
    masks = [
        add("bitwise_and.Tensor", x=same, other=Ref("constant", index))
        for index in range(len(patterns))
    ]
    table = Ref("tensor", "embed.weight")
    tensors = {table.key: TensorSpec((VOCABULARY, WIDTH), "parameter", "table")}
    options = {"padding_idx": -1, "scale_grad_by_freq": False, "sparse": False}
    x = add("embedding.default", weight=table, indices=tokens, **options)
    blocks = tuple(f"layers.{index}" for index in range(len(masks)))
    for block, mask in zip(blocks, masks, strict=True):
        tensors[f"{block}.weight"] = TensorSpec((WIDTH, WIDTH), "parameter", "matrix")
        y = add("linear.default", x=x, weight=Ref("tensor", f"{block}.weight"))
        y = add("view.default", x=y, size=[-1, LENGTH, 2, WIDTH // 2])
        y = add(
            MASKED_ATTENTION, query=y, key=y, value=y, mask=mask, sinks=None, cap=None
        )
        y = add("view.default", x=y, size=[-1, LENGTH, WIDTH])
        x = add("add.Tensor", x=x, other=y, alpha=1)
    block = ""
    logits = add("linear.default", x=add("sin.default", x=x), weight=table, bias=None)
    logits = add("tanh.default", x=add("div.Tensor", x=logits, other=0.3))
    outputs = [add("mul.Tensor", x=logits, other=1.7)]
    graph = Graph([Input("int", (None, LENGTH))], patterns, nodes, outputs, {})
    graphs = {"train": graph, "eval": graph}
    return GraphModel("Tiny", tensors, graphs, blocks, has_built_in_layers=True)


@pytest.fixture(scope="module")
def model():
    return replace_masks(make_traced_model(make_band(5), make_band(LENGTH)))


def assert_close(found, expected, tolerance=2e-5):
    for x, y in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        np.testing.assert_allclose(x, y, atol=tolerance)


@pytest.mark.parametrize(
    ("has_sinks", "cap", "window"), [(True, 1.5, 10), (False, None, LENGTH)]
)
def test_attention_has_the_values_and_gradients_of_its_formula(has_sinks, cap, window):
    draw = np.random.default_rng(0).standard_normal
    q, k, v = (draw((2, LENGTH, heads, 5), "f4") for heads in (6, 2, 2))
    ends = TOKENS == 3
    ids = ends.cumsum(1) - ends
    is_visible = make_band(window) & (ids[:, None, :, None] == ids[:, None, None])

    def formula(q, k, v, sinks):
        scores = jnp.einsum("bqhd,bkhd->bhqk", q, k.repeat(3, 2)) / 5**0.5
        weights = is_visible * jnp.exp(cap * jnp.tanh(scores / cap) if cap else scores)
        total = weights.sum(3) + (jnp.exp(sinks)[:, None] if has_sinks else 0)
        return jnp.einsum("bhqk,bkhd->bqhd", weights / total[..., None], v.repeat(3, 2))

    def operator(q, k, v, sinks):
        attend = OPERATORS[CAUSAL_ATTENTION]
        return attend(q, k, v, ends, [10, LENGTH], jnp.int32(window), sinks, cap)

    def differentiate(function, *arguments):
        out, pull_back = jax.vjp(function, *arguments)
        return out, pull_back(jnp.cos(q))

    run = jax.jit(differentiate, static_argnums=0)
    sinks = draw(6, "f4") if has_sinks else None
    assert_close(run(operator, q, k, v, sinks), run(formula, q, k, v, sinks))


@pytest.mark.parametrize(
    ("length", "cap", "dtype", "tolerance"),
    [(7, None, jnp.bfloat16, 0.06), (LENGTH, 1.5, "f4", 1e-3)],
)
def test_attention_has_a_forward_mode_derivative(length, cap, dtype, tolerance):
    draws = np.random.default_rng(0).standard_normal((2, 2, length, 2, 5))
    x, tangent = draws.astype(dtype)

    def attend(x):
        ends = TOKENS[:, :length] == 3
        return OPERATORS[CAUSAL_ATTENTION](x, x, x, ends, [5], 5, None, cap)

    @jax.jit
    def compare(x, tangent):
        _, found = jax.jvp(attend, [x], [tangent])
        steps = jnp.multiply.outer(jnp.array([1e-3, -1e-3]), tangent.astype("f4"))
        up, down = jax.vmap(attend)(x.astype("f4")[None] + steps)
        return found.astype("f4"), (up - down) / 2e-3

    assert_close(*compare(x, tangent), tolerance)


def test_masks_become_windows_and_the_blocks_stay_one_function(model):
    graph = model.graphs["train"]
    calls = [node for node in graph.nodes if node.op == CAUSAL_ATTENTION]
    assert [graph.nodes[x.args["window"].key].args["s"] for x in calls] == [5, LENGTH]
    assert "eq.Tensor" not in {node.op for node in graph.nodes}
    _, chain, _ = cut_graph(model, graph).steps
    assert len({subgraph.graph for subgraph in chain.subgraphs}) == 1


CHUNKS = np.arange(LENGTH) // 7


@pytest.mark.parametrize(
    "pattern", [make_band(LENGTH) & (CHUNKS[:, None] == CHUNKS), abs(DISTANCES) < 5]
)
def test_other_masks_are_not_taken_for_windows(pattern):
    with pytest.raises(UnknownMaskError):
        replace_masks(make_traced_model(pattern))


def test_attention_stops_at_the_separator_of_a_run(model):
    tokens = np.array([[first] * 3 + [7] + [1] * (LENGTH - 4) for first in (2, 3)])
    module = GraphModule(set_separator(model, 7), nnx.Rngs(0), draw_weights(model))
    differs = np.ptp(nnx.jit(GraphModule.__call__)(module, tokens), 0).max(1) > 1e-6
    assert differs.tolist() == [True] * 4 + [False] * (LENGTH - 4)


def compute_loss(model, weights):
    module = GraphModule(model, nnx.Rngs(0), weights)
    module.remat = "block"
    return make_objective(Train(), None).compute(
        module, {"x": TOKENS, "y": TOKENS[::-1]}
    )


def test_scaled_and_capped_logits_give_the_same_gradients_when_factored():
    model = make_traced_model()
    run = jax.jit(jax.value_and_grad(compute_loss, 1), static_argnums=0)
    whole, weights = replace(model, has_built_in_layers=False), draw_weights(model)
    assert_close(run(model, weights), run(whole, weights))


def test_a_head_with_an_adapter_is_factored_too():
    model = make_traced_model()
    tensors = {k: x._replace(role="matrix") for k, x in model.tensors.items()}
    model = replace(model, tensors=tensors)
    draw = np.random.default_rng(0).standard_normal

    def compute(factors, is_factored):
        module = GraphModule(model, nnx.Rngs(0), draw_weights(model))
        add_adapters(module, Lora(rank=2, alpha=0.2, dropout=0.3), nnx.Rngs(0))
        nnx.update(module.embed.adapter, factors)
        logits, _ = apply_with_metrics(module, TOKENS, may_factor=is_factored)
        assert isinstance(logits, FactoredLogits) == is_factored
        return cross_entropy(logits, jnp.asarray(TOKENS[::-1])).sum()

    run = jax.jit(jax.value_and_grad(compute), static_argnums=1)
    factors = {"a": draw((2, WIDTH), "f4"), "b": draw((VOCABULARY, 2), "f4")}
    assert_close(run(factors, True), run(factors, False))


def test_the_dropout_of_a_factored_head_is_seeded_by_the_example():
    model = make_traced_model()
    tensors = {k: x._replace(role="matrix") for k, x in model.tensors.items()}
    model = replace(model, tensors=tensors)

    def drop_out(first, count):
        module = GraphModule(model, nnx.Rngs(0), draw_weights(model))
        add_adapters(module, Lora(rank=2, dropout=0.5), nnx.Rngs(0))
        key = make_example_keys(jnp.zeros(2, jnp.uint32), first, count)
        module.graph_rngs.key.set_value(key)
        [adapter] = module.compute_factored_logits(TOKENS[[0] * count]).added
        return adapter.features

    whole, last = jax.jit(lambda: (drop_out(0, 3), drop_out(2, 1)))()
    assert_close(whole[2:], last)
    assert not np.allclose(whole[:1], last)


@pytest.mark.parametrize("version", [2, 4])
def test_only_format_4_factors_its_logits_and_passes_on_bf16(model, version):
    stored = json.loads(format_model(model)) | {"format": version}
    model = parse_model(json.dumps(stored).encode())
    assert json.loads(format_model(model)) == stored
    weights = round_to_bf16(draw_weights(model))
    traced = jax.make_jaxpr(compute_loss, static_argnums=0)(model, weights)
    equations = [*iter_equations(traced.jaxpr)]
    inputs = [
        x.invars[0].aval for x in equations if x.params.get("name") == BLOCK_INPUT
    ]
    assert {x.dtype.name for x in inputs} == {"bfloat16" if version == 4 else "float32"}
    shapes = {y.aval.shape[-2:] for x in equations for y in x.outvars}
    assert ((LENGTH, VOCABULARY) in shapes) == (version == 2)
    assert (LENGTH, LENGTH) not in shapes


CAPS = {"attn_logit_softcapping": 0.5, "final_logit_softcapping": 2.0}
OTHERS = {
    "gemma2": Family("", "", "Gemma2ForCausalLM", TEXT | WINDOWS | CAPS),
    "gemma4_text": Family("", "", "Gemma4ForCausalLM", TEXT | WINDOWS | GEMMA4),
    "granite": Family("", "", "GraniteForCausalLM", TEXT | {"logits_scaling": 3.0}),
    "llama4": Family(
        "",
        "",
        "Llama4ForCausalLM",
        TEXT
        | {"attention_chunk_size": 18, "moe_layers": [], "intermediate_size_mlp": 8},
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FAMILIES | OTHERS)
def test_long_rows_of_a_family_have_the_loss_of_transformers(
    name, tmp_path, monkeypatch
):
    torch = pytest.importorskip("torch", reason="needs torch")
    from tests.runtime.extensions.external_models.test_families import load

    for variable in ("HF_HUB_OFFLINE", "HF_HUB_DISABLE_PROGRESS_BARS"):
        monkeypatch.setenv(variable, "1")  # The import sets these for its process.
    monkeypatch.setitem(FAMILIES, name, (FAMILIES | OTHERS)[name])
    download, base, lines = (
        save_family(name, tmp_path / "download"),
        tmp_path / "base",
        [],
    )
    import_folder(download, base, lines.append, length=LENGTH)
    # Llama 4 attends within fixed chunks, which no window describes.
    assert ("cannot use the built-in attention" in str(lines)) == (name == "llama4")
    model = read_graph(base)
    weights = {k: np.asarray(x, "f4") for k, x in open_weights(base).items()}

    def evaluate(weights):
        module = GraphModule(model, nnx.Rngs(0), weights)
        logits, _ = apply_with_metrics(module, TOKENS, may_factor=True)
        assert isinstance(logits, FactoredLogits)
        return cross_entropy(logits, jnp.asarray(TOKENS[::-1]))

    with torch.no_grad():
        logits = load(name, download)(input_ids=torch.tensor(TOKENS).long()).logits
    expected = cross_entropy(jnp.asarray(logits.numpy()), TOKENS[::-1])
    assert_close(jax.jit(evaluate)(weights), expected, 1e-4)
