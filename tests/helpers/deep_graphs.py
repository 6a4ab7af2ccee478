"""An imported folder with blocks, written without PyTorch."""

import json

import numpy as np

from diamond.runtime.base.weights.safetensors import write_tensors
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Input,
    Node,
    Ref,
    TensorSpec,
)
from diamond.runtime.extensions.external_models.graphs.graph_file import format_model
from diamond.runtime.extensions.external_models.graphs.subgraphs import describe_blocks
from tests.helpers.imported import write_model

WIDTH = 8


def make_graph(activations, is_training, has_blocks):
    nodes, block = [], ""

    def add(op, **args):
        nodes.append(Node(op, args, 0, block=block * has_blocks))
        return Ref("node", len(nodes) - 1)

    def linear(layer, x):
        return add("linear.default", x=x, weight=Ref("tensor", f"{layer}.weight"))

    size = add("sym_size.int", x=Ref("input", 0), dim=0)
    pixels = add("view.default", x=Ref("input", 0), size=[size, 64])
    masks = [add(op, x=add("mean.dim", x=pixels, dim=[1], keepdim=True, dtype=None))
             for op in ("cos.default", "exp.default")]  # fmt: skip
    x = linear("body.embed", pixels)
    for index, activation in enumerate(activations):
        block = f"body.layers.{index}"
        y = add("view.default", x=linear(f"{block}.up", x), size=[size, WIDTH])
        y = add(
            "mul.Tensor", x=add(f"{activation}.default", x=y), other=masks[index % 2]
        )
        y = add("native_dropout.default", x=y, p=0.25, train=is_training)
        y = add("getitem", x=y, other=0)
        block = ""  # The model adds the result to the input outside the block.
        x = add("add.Tensor", x=x, other=y, alpha=1)
    outputs = [linear("fc", linear("body.last", x))]
    return Graph([Input("float", (None, 8, 8, 1))], [], nodes, outputs, {})


def make_model(activations=("tanh",) * 4, has_blocks=True):
    """Returns a classifier of digits whose blocks have dropout and alternate in a mask.

    Without `has_blocks`, it is the same model as a folder of format 1 has it.
    """
    blocks = tuple(f"body.layers.{index}" for index in range(len(activations)))
    shapes = {f"{block}.up": (WIDTH, WIDTH) for block in blocks}
    shapes |= {
        "body.embed": (WIDTH, 64),
        "body.last": (WIDTH, WIDTH),
        "fc": (10, WIDTH),
    }
    tensors = {
        f"{name}.weight": TensorSpec(shape, "parameter", "matrix")
        for name, shape in shapes.items()
    }
    graphs = {
        mode: make_graph(activations, mode == "train", has_blocks)
        for mode in ("train", "eval")
    }
    return GraphModel("Deep", tensors, graphs, blocks * has_blocks)


def draw_weights(model):
    rng = np.random.default_rng(0)
    shapes = {name: spec.shape for name, spec in model.tensors.items()}
    return {k: rng.standard_normal(x, np.float32) / 4 for k, x in shapes.items()}


def write_deep_model(folder, model):
    write_model(folder, classes=10, channels=1)
    about = json.loads((folder / "preprocessing.json").read_text()) | {"new": []}
    if model.blocks:
        about |= {"format": 2, "blocks": describe_blocks(model)}
    (folder / "preprocessing.json").write_text(json.dumps(about))
    (folder / "graph.json").write_bytes(format_model(model))
    write_tensors(folder / "model.safetensors", draw_weights(model))
