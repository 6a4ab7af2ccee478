"""The operator for linear attention, and models of `transformers` that use it."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.compiler.program.estimation.model_flops import count_model_flops
from diamond.dsl.load import load_text
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    Input,
    Node,
    Ref,
)
from diamond.runtime.extensions.external_models.graphs.graph_file import (
    format_model,
    parse_model,
)
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from diamond.runtime.extensions.external_models.graphs.operators.table import OPERATORS
from diamond.runtime.extensions.external_models.imported.packing import add_packing
from tests.runtime.extensions.external_models.graphs.mixtures import make_mixture


def draw_arguments(length):
    rng = np.random.default_rng(0)
    query, key = rng.standard_normal((2, 2, length, 3, 5), np.float32)
    return {
        "query": query,
        "key": key / np.linalg.norm(key, axis=3, keepdims=True),
        "value": rng.standard_normal((2, length, 3, 7), np.float32),
        # One head hardly forgets, and one forgets almost all at each token.
        "log_decay": -rng.random((2, length, 3), "f4") * np.float32([0.01, 1, 200]),
        "rate": 2 * rng.random((2, length, 3), "f4"),
        "state": rng.standard_normal((2, 3, 5, 7), np.float32),
    }


def run_operator(tensors, documents=None, /, **others):
    args = {name: Ref("tensor", name) for name in tensors}
    node = Node("gated_delta_rule", args | {"documents": Ref("input", 0)} | others)
    graph = Graph([], [], [node], [Ref("node", 0)], {})
    return run_graph(graph, [documents], tensors)[0][0]


def follow_definition(tensors, documents):
    """Computes the rule token by token, in fp64."""
    *arrays, state = (x.astype(float) for x in tensors.values())
    outputs = np.zeros_like(arrays[2])
    for row, token, head in np.ndindex(outputs.shape[:3]):
        query, key, value, log_decay, rate = (x[row, token, head] for x in arrays)
        own = state[row, head]
        own *= np.exp(log_decay)
        own *= documents[row, token] == documents[row, max(token - 1, 0)]
        own += np.outer(key, rate * (value - key @ own))
        outputs[row, token, head] = query @ own
    return outputs, state


def number_documents(length):
    """Starts documents around the edge of a chunk in one row, and none in the other."""
    starts = np.isin(np.arange(length), (2, 63, 64, 65, 100))
    return np.stack([starts.cumsum(), np.zeros(length, int)])


@pytest.mark.parametrize(
    ("length", "dtype"), [(1, "f4"), (5, "f4"), (131, "f4"), (128, jnp.bfloat16)]
)
def test_chunks_give_what_single_tokens_give(length, dtype):
    tensors, documents = draw_arguments(length), number_documents(length)
    # Equal keys are the hardest case for the triangular system.
    tensors["key"][1] = tensors["key"][1, 0]
    tensors = {name: x.astype(dtype) for name, x in tensors.items()}
    found = run_operator(tensors, documents)
    for x, expected in zip(found, follow_definition(tensors, documents), strict=True):
        np.testing.assert_allclose(x, expected, 0, 3e-5)


def test_gradients_are_those_of_the_definition_and_stay_in_their_document():
    tensors, documents = draw_arguments(67), number_documents(67)
    gradients = jax.jit(jax.grad(lambda x: run_operator(x, documents)[0][:, 66].sum()))(
        tensors
    )
    for name, gradient in jax.device_get(gradients).items():
        assert not gradient[0, :65].any()
        step = np.random.default_rng(1).normal(0, 1e-6, gradient.shape)
        up, down = (
            follow_definition(tensors | {name: tensors[name] + x}, documents)[0][:, 66]
            for x in (step, -step)
        )
        expected = (up - down).sum() / 2
        assert (gradient * step).sum() == pytest.approx(expected, 1e-3, 1e-11)


def test_forward_mode_has_the_derivative_of_the_definition():
    tensors = draw_arguments(67)
    documents = number_documents(67)
    tangents = jax.tree.map(np.cos, tensors)

    def run(tensors):
        return run_operator(tensors, documents)[0]

    def follow(step):
        moved = {k: x.astype(float) + step * tangents[k] for k, x in tensors.items()}
        return follow_definition(moved, documents)[0]

    _, found = jax.jit(lambda x: jax.jvp(run, [x], [tangents]))(tensors)
    np.testing.assert_allclose(found, (follow(1e-6) - follow(-1e-6)) / 2e-6, 1e-3, 1e-2)


def test_the_backward_pass_keeps_little_more_than_the_arguments():
    tensors = draw_arguments(640)
    kept = jax.eval_shape(lambda x: jax.vjp(run_operator, x)[1], tensors)
    sizes = [sum(x.size for x in jax.tree.leaves(tree)) for tree in (kept, tensors)]
    assert sizes[1] < sizes[0] < 1.5 * sizes[1]


def test_the_products_of_every_chunk_are_counted():
    tensors = draw_arguments(3 * 64)
    flops = count_model_flops(lambda x, _: run_operator(x), tensors, {}, [False] * 6)
    terms = 3 * 64 * 5 * 7 + 2 * 64**2 * (5 + 7) + 10 * 64**3
    assert flops == 2 * terms * 3 * (2 * 3)


@pytest.mark.parametrize("name", [*draw_arguments(1), "documents"])
def test_an_argument_of_a_wrong_shape_is_refused_by_name(name):
    tensors = draw_arguments(4) | {"documents": number_documents(4)}
    for wrong in (2, "word", [Ref("tensor", name)], Ref("input", 0)):
        with pytest.raises(ValueError, match=r"`gated_delta_rule` fails .* must be"):
            run_operator(tensors, tensors[name][:1], **{name: wrong})


LINEAR = {"linear_key_head_dim": 4, "linear_value_head_dim": 6, "head_dim": 8}
LINEAR |= {"linear_num_key_heads": 2, "linear_num_value_heads": 4, "pad_token_id": 0}
LINEAR |= {"layer_types": ["linear_attention", "full_attention"]}
EXPERTS = {"num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 8}
EXPERTS |= {"shared_expert_intermediate_size": 8}
MODELS = {"Qwen3_5": {}, "Qwen3_5Moe": EXPERTS, "Qwen3Next": EXPERTS, "OlmoHybrid": {}}


def make_model(name):
    model = make_mixture(name, **LINEAR, **MODELS[name])
    # The library's first decays are so strong that they would hide a state that leaks.
    model.model.layers[0].linear_attn.A_log.data.fill_(-4)
    model.get_input_embeddings().weight.data.normal_()
    return model


def trace_packed(model, length):
    from diamond.runtime.extensions.external_models.graphs import tracing

    x = np.random.default_rng(0).integers(1, 40, (2, length))
    _, call, *_ = add_packing(model, ({"text": {}}, None, x, ""), pytest.fail)
    inputs = [Input("int", x.shape)]
    return format_model(tracing.trace_model(model, lambda x: [call(x)], inputs)), x


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_a_packed_document_has_the_logits_and_gradients_that_it_has_alone(name):
    model = make_model(name)
    import torch

    from diamond.runtime.extensions.external_models.graphs import tracing

    text, x = trace_packed(model, 75)
    graph = parse_model(text).graphs["train"]
    x[0, [1, 4, 70]] = -1

    def compute_loss(weights):
        [logits], _ = run_graph(graph, [x[:1]], weights)
        return jnp.sin(logits).mean(), logits

    differentiate = jax.jit(jax.grad(compute_loss, has_aux=True))
    gradients, logits = differentiate(tracing.read_weights(model))
    documents = torch.tensor(x[:1]).clamp(min=0).tensor_split([2, 5, 71], 1)
    expected = torch.cat([model(ids, use_cache=False).logits for ids in documents], 1)
    expected.sin().mean().backward()
    np.testing.assert_allclose(logits, expected.detach(), 0, 1e-4)
    for key, weight in model.named_parameters():
        tolerance = 1e-3 * weight.grad.abs().max().item()
        np.testing.assert_allclose(
            gradients[key], weight.grad, 0, tolerance, False, key
        )


@pytest.mark.slow
def test_the_graph_does_not_grow_with_the_length():
    model = make_model("Qwen3_5")
    short, long = (re.sub(rb"\d+", b"", trace_packed(model, n)[0]) for n in (48, 1000))
    assert short == long


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout", ["replicas over a {}", "parallelism {tensor over a}"]
)
def test_a_module_trains_on_two_devices_as_in_pytorch(layout):
    model = make_model("Qwen3_5")
    import torch

    def loss(model, batch):
        return model(batch["x"], labels=batch["x"]).loss

    train = "train { optimizer = sgd(lr = 0.1); steps = 1; remat = block }"
    scheme, _ = load_text(f"mesh {{ a = 2 }}\n{layout}\n{train}")
    x = np.random.default_rng(0).integers(1, 40, (4, 67))
    program = diamond.compile(scheme, model, loss, batch={"x": x})
    state, _ = program.step(program.init(jax.random.key(0)), {"x": x})
    loss(model, {"x": torch.tensor(x)}).backward()
    found = flatten_mapping(program.params(state), sep=".")
    for key, weight in model.named_parameters():
        expected = weight.detach() - 0.1 * weight.grad
        np.testing.assert_allclose(found[key], expected, 0, 1e-5, err_msg=key)


@pytest.mark.slow
def test_a_loss_with_a_forward_mode_penalty_trains_like_one_with_a_difference():
    def run(x):
        gate = jax.nn.sigmoid(x[..., 0])
        state = jnp.zeros((len(x), 3, 5, 5))
        return OPERATORS["gated_delta_rule"](x, x, x, -gate, gate, state, None)[0]

    def penalize_derivative(model, batch):
        x = model(batch["x"])
        return jnp.square(jax.jvp(run, [x], [x])[1]).mean()

    def penalize_difference(model, batch):
        x = model(batch["x"])
        return jnp.square((run(1.005 * x) - run(0.995 * x)) / 0.01).mean()

    scheme, _ = load_text("train { optimizer = sgd(lr = 1.0); steps = 1 }")
    batch = {"x": draw_arguments(3)["key"]}
    kernels = []
    for loss in (penalize_derivative, penalize_difference):
        model = nnx.Linear(5, 5, rngs=nnx.Rngs(0))
        program = diamond.compile(scheme, model, loss, batch=batch)
        state, _ = program.step(program.init(jax.random.key(0)), batch)
        kernels.append(program.params(state)["kernel"])
    assert abs(kernels[0] - model.kernel[...]).max() > 0.1
    np.testing.assert_allclose(*kernels, atol=1e-3)
