"""Whole models compute and train as in PyTorch, and so do their stored graphs."""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.extensions.external_models.graphs.graph import describe_array
from diamond.runtime.extensions.external_models.graphs.graph_file import (
    format_model,
    parse_model,
)
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from tests.runtime.extensions.external_models.graphs.architectures import (
    ARCHITECTURES,
    build,
    compute_output,
)

STORED = Path(__file__).parent / "stored"
RATE = 0.05


def record(name):
    """Returns a graph, traced at another batch size, and arrays by `kind/name`."""
    model, inputs = build(name)
    import torch

    from diamond.runtime.extensions.external_models.graphs import tracing

    def call(*tensors):
        return [compute_output(model, dict(zip(inputs, tensors, strict=True)))]

    shapes = [describe_array(x[:3]) for x in inputs.values()]
    graph = tracing.trace_model(model, call, shapes)
    arrays = {f"weight/{k}": x for k, x in tracing.read_weights(model).items()}
    arrays |= {f"input/{i}": x for i, x in enumerate(inputs.values())}
    results = {}
    for mode in ("eval", "train"):
        model.train(mode == "train")
        [results[f"output/{mode}"]] = call(*map(torch.tensor, inputs.values()))
    results["output/train"].sin().mean().backward()
    for key, x in model.named_parameters():
        if x.requires_grad:
            results[f"gradient/{key}"] = 0 * x if x.grad is None else x.grad
    for key, x in model.named_buffers():
        if key in graph.tensors:
            results[f"buffer/{key}"] = x
    return format_model(graph), arrays | {k: x.data.numpy() for k, x in results.items()}


def assert_agrees(text, arrays):
    """Compares within 1e-5, and more closely if all values of a kind are below 1."""

    def select(kind):
        pairs = ((key.split("/"), x) for key, x in sorted(arrays.items()))
        return {name: x for (first, name), x in pairs if first == kind}

    def compute(params, others, inputs):
        def run(mode):
            graph = model.graphs[mode]
            assert graph.accepts(inputs)
            return run_graph(graph, inputs, others | params, jax.random.key(0))

        [output], updates = run("train")
        outputs = {"train": output, "eval": run("eval")[0][0]}
        return jnp.sin(output).mean(), {"output": outputs, "buffer": others | updates}

    model = parse_model(text)
    tensors = {k: x.value for k, x in model.tensors.items()} | select("weight")
    params = {name: tensors.pop(name) for name in select("gradient")}
    inputs = list(select("input").values())
    gradients, found = jax.jit(jax.grad(compute, has_aux=True))(params, tensors, inputs)
    for kind, values in (found | {"gradient": gradients}).items():
        expected = select(kind)
        scale = max((np.abs(x).max() for x in expected.values()), default=0)
        for name, x in expected.items():
            np.testing.assert_allclose(
                values[name], x, 0, 1e-5 * min(scale, 1), err_msg=f"{kind} {name}"
            )


@pytest.mark.slow
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_outputs_gradients_and_buffers_are_those_of_pytorch(name):
    assert_agrees(*record(name))


@pytest.mark.parametrize("name", ["convnet", "lstm", "encoder_layer"])
def test_a_stored_graph_gives_the_stored_results_of_pytorch(name, request):
    graph, results = STORED / f"{name}.json", STORED / f"{name}.safetensors"
    if request.config.getoption("--update-golden"):
        text, arrays = record(name)
        graph.write_bytes(text)
        write_tensors(results, arrays)
    assert_agrees(graph.read_bytes(), read_tensors(results))


@pytest.mark.slow
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_five_steps_on_two_devices_end_where_pytorch_does(name):
    model, inputs = build(name)
    import torch

    def loss(model, batch):
        return compute_output(model, batch).sin().mean()

    batch = {key: x[:4] for key, x in inputs.items()}
    scheme, _ = load_text(
        "mesh { a = 2 }\nreplicas over a { }\n"
        f"train {{ optimizer = sgd(lr = {RATE}); steps = 5 }}"
    )
    program = diamond.compile(scheme, model, loss, batch=batch)
    state = program.init(jax.random.key(0))
    for _ in range(5):
        state, _ = program.step(state, batch)
    trees = program.params(state), state.variables
    found = {k: x for t in trees for k, x in flatten_mapping(t, sep=".").items()}

    start = torch.nn.utils.parameters_to_vector(model.parameters())
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    for _ in range(5):
        optimizer.zero_grad()
        loss(model, {key: torch.tensor(x) for key, x in batch.items()}).backward()
        optimizer.step()
    end = torch.nn.utils.parameters_to_vector(model.parameters())
    assert (end - start).abs().max() > 3e-3
    for key, x in (*model.named_parameters(), *model.named_buffers()):
        if key in model.state_dict() and (x.is_floating_point() or not x.ndim):
            np.testing.assert_allclose(found[key], x.detach(), 0, 1e-4, err_msg=key)
