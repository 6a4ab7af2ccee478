"""A graph's module tells the rest of Diamond how PyTorch lays out its weights."""

from flax.nnx.traversals import flatten_mapping

from diamond.compiler import plan
from diamond.compiler.exchange.payloads.tiles import find_tiling
from diamond.compiler.step.task import trace_init
from diamond.dsl.vocabulary import Lora
from diamond.runtime.hub.graphs.graph import GraphModel, TensorSpec
from diamond.runtime.hub.graphs.module import GraphModule
from diamond.runtime.models import functionalize
from diamond.runtime.models.adapters import add_adapters
from diamond.runtime.reference.compression.tile_topk import list_tiles
from diamond.runtime.tasks.muon.matrices import make_matrix_finder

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
