"""The operator for experts, and mixtures of `transformers` that train through it."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.extensions.external_models.graphs.graph import (
    ROLES,
    Graph,
    Node,
    Ref,
    describe_array,
)
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from diamond.runtime.extensions.external_models.graphs.operators.table import OPERATORS
from tests.helpers.roles import find_matrix
from tests.runtime.extensions.external_models.graphs.architectures import IDS
from tests.runtime.extensions.external_models.graphs.mixtures import (
    MIXTURES,
    make_mixture,
)


@pytest.mark.parametrize("inputs_first", [False, True])
def test_each_row_meets_the_layer_of_its_expert(inputs_first):
    rng = np.random.default_rng(0)
    experts = rng.choice(4, 40, p=[0.1, 0.8, 0, 0.1])
    shapes = {"x": (40, 3), "weight": (4, 3, 3), "bias": (4, 3)}
    tensors = {k: rng.standard_normal(x, np.float32) for k, x in shapes.items()}
    args = {name: Ref("tensor", name) for name in tensors}
    args |= {"experts": Ref("input", 0), "inputs_first": inputs_first}
    graph = Graph([], [], [Node("expert_linear.default", args)], [Ref("node", 0)], {})

    def ours(tensors):
        return run_graph(graph, [experts], tensors)[0][0]

    def plain(tensors):
        subscripts = "ri,rio->ro" if inputs_first else "ri,roi->ro"
        y = jnp.einsum(subscripts, tensors["x"], tensors["weight"][experts])
        return y + tensors["bias"][experts]

    def differentiate(function):
        return jax.jit(jax.value_and_grad(lambda x: jnp.sin(function(x)).sum()))(
            tensors
        )

    pairs = map(jax.tree.leaves, map(differentiate, (ours, plain)))
    for found, expected in zip(*pairs, strict=True):
        np.testing.assert_allclose(found, expected, 0, 2e-5)
    narrow = tensors | {"weight": tensors["weight"].astype(jnp.bfloat16)}
    products = re.findall(
        r"(\w+)\[[\d,]*\] = dot_general", str(jax.make_jaxpr(ours)(narrow))
    )
    assert set(products) == {"bf16"}


def test_a_histogram_counts_the_tokens_of_each_of_many_experts():
    # The edges of the bins must not be rounded to above the whole numbers.
    for count in (60, 384):
        choices = np.arange(-1, count, dtype=np.float32).repeat(2)
        found = jax.jit(OPERATORS["histc.default"], static_argnums=(1, 2, 3))
        np.testing.assert_array_equal(found(choices, count, 0, count), [2] * count)


def test_muon_sees_one_matrix_for_each_expert_and_none_in_their_biases():
    assert tuple(find_matrix("up_proj", ROLES["experts"], 3)) == ((2,), (1,))
    assert tuple(find_matrix("up_proj", ROLES["transposed_experts"], 3)) == ((1,), (2,))
    assert find_matrix("up_proj_bias", ROLES["expert_biases"], 2) is None


@pytest.mark.slow
@pytest.mark.parametrize("name", ["GptOss", "DeepseekV3"])
def test_a_module_gives_the_losses_and_the_weights_of_transformers(name):
    # The library's loss then includes its term that balances the experts.
    model = make_mixture(name, output_router_logits=True)
    import torch

    def loss(model, batch):
        return model(batch["x"], labels=batch["x"]).loss

    scheme, _ = load_text("train { optimizer = sgd(lr = 0.1); steps = 3 }")
    program = diamond.compile(scheme, model, loss, batch={"x": IDS})
    state, chosen = program.init(jax.random.key(0)), []
    last = model.model.layers[-1].mlp.experts
    last.register_forward_pre_hook(lambda _, args: chosen.append(args[1]))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    # The caller's own module trains on, which shows that it is left as it was.
    for _ in range(3):
        state, metrics = program.step(state, {"x": IDS})
        optimizer.zero_grad()
        (expected := loss(model, {"x": torch.tensor(IDS)})).backward()
        optimizer.step()
        assert float(metrics["loss"]) == pytest.approx(expected.item(), abs=1e-5)
    assert (chosen[-3] == 1).sum() > IDS.size / 2
    found = flatten_mapping(program.params(state), sep=".")
    for key, x in model.named_parameters():
        np.testing.assert_allclose(found[key], x.detach(), 0, 1e-5, err_msg=key)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*MIXTURES][2:])
def test_other_families_get_the_operator_and_keep_their_logits(name):
    model = make_mixture(name, num_hidden_layers=1, first_k_dense_replace=0)
    import torch

    from diamond.runtime.extensions.external_models.graphs import tracing

    shapes = [describe_array(IDS[:3])]
    graph = tracing.trace(model, lambda x: [model(x).logits], shapes, True)
    assert sum(node.op == "expert_linear.default" for node in graph.nodes) == 2
    [logits], _ = run_graph(
        graph, [IDS], tracing.read_weights(model), jax.random.key(0)
    )
    expected = model(torch.tensor(IDS)).logits.detach()
    np.testing.assert_allclose(logits, expected, 0, 1e-5)
