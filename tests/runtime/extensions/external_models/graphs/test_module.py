"""A graph's module tells the rest of Diamond how PyTorch lays out its weights."""

import jax
import numpy as np
import pytest
from flax import nnx
from flax.nnx.traversals import flatten_mapping

from diamond.compiler import plan
from diamond.compiler.exchange.payloads.tiles import find_tiling
from diamond.compiler.step.model_variables import join_trees
from diamond.compiler.step.task import EXAMPLE_INDICES, trace_init
from diamond.dsl.vocabulary import Lora, MeanSquaredError, Scheme, Train
from diamond.runtime.core.models import functionalize
from diamond.runtime.core.models.adapters import add_adapters
from diamond.runtime.core.reference.compression.tile_topk import list_tiles
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Input,
    Node,
    Ref,
    TensorSpec,
)
from diamond.runtime.extensions.external_models.graphs.module import GraphModule
from tests.helpers.roles import make_matrix_finder

TENSORS = {
    "words.weight": TensorSpec((9, 2), "parameter", "table"),
    "conv.weight": TensorSpec((4, 2, 3), "parameter", "matrix"),
    "gpt.weight": TensorSpec((2, 4), "parameter", "transposed"),
    "lstm.weight_hh": TensorSpec((8, 2), "parameter"),
    "positions": TensorSpec((1, 5, 2), "parameter"),
    "classifier.weight": TensorSpec((3, 2), "parameter", "matrix"),
}


def test_muon_finds_the_inputs_and_outputs_of_the_hidden_matrices():
    def make(rngs):
        module = GraphModule(GraphModel("Net", TENSORS), rngs)
        return add_adapters(module, Lora(2, targets=("conv",)), rngs)

    model = functionalize(make)
    found = make_matrix_finder(model.dims)(trace_init(model.init))
    assert {k: x for k, x in flatten_mapping(found, sep=".").items() if x} == {
        "conv.weight": ((1, 2), (0,)),
        "conv.adapter.a": ((1, 2), (0,)),
        "conv.adapter.b": ((1,), (0,)),
        "gpt.weight": ((0,), (1,)),
        "lstm.weight_hh": ((1,), (0,)),
    }


def test_a_tile_of_a_convolution_is_wider_than_its_kernel():
    dims = ("outputs", "inputs", "inputs", "inputs")
    tiling = find_tiling(plan.TensorSpec("w", (8, 4, 3, 3), "float32", dims), 64)
    assert (tiling.height, tiling.width) == (8, 36)
    assert list_tiles((8, 4, 3, 3), dims, 64).shape == (1, 8, 36)


@pytest.mark.parametrize(
    "loss", [None, lambda m, b: ((m(b["x"]) - b["y"]) ** 2).mean()]
)
def test_bf16_rounds_neither_the_batch_nor_the_buffers_of_a_graph(loss):
    """The model subtracts its buffer from years, which bf16 would round to 2016."""
    centre = {"x": Ref("input", 0), "other": Ref("tensor", "mean"), "alpha": 1}
    scale = {"x": Ref("node", 0), "weight": Ref("tensor", "weight")}
    nodes = [Node("sub.Tensor", centre, 0), Node("linear.default", scale, 0)]
    graph = Graph([Input("float", (None, 1))], [], nodes, [Ref("node", 1)], {})
    tensors = {
        "mean": TensorSpec((1,), "buffer"),
        "weight": TensorSpec((1, 1), "parameter"),
    }
    model = GraphModel("Years", tensors, {"train": graph, "eval": graph})
    weights = {"mean": np.float32([2015]), "weight": np.float32([[1]])}
    batch = {"x": np.float32([[2017], [2019]]), "y": np.float32([[2], [4]])}
    scheme = Scheme("a", train=Train(precision="bf16", loss=MeanSquaredError()))
    task = make_task(scheme, model=GraphModule(model, nnx.Rngs(0), weights), loss=loss)
    params, variables = task.init(key := jax.random.key(0)), task.variables.init(key)
    indexed = batch | {EXAMPLE_INDICES: np.arange(2, dtype="u4")}
    assert task.variables.loss(())(params, variables, indexed)[0] == 0
    assert not task.measure(join_trees(params, variables), batch)["loss"].any()
