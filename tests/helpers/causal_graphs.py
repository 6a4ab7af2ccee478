"""An imported language model whose blocks read all earlier tokens."""

import json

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
from tests.helpers.deep_graphs import draw_weights
from tests.helpers.imported import LENGTH, WORDS, write_model


def write_causal_model(folder, inner_widths, width):
    """Writes a model with a block of each inner width."""
    blocks = tuple(f"body.layers.{index}" for index in range(len(inner_widths)))
    tensors = {"embed.weight": TensorSpec((len(WORDS), width), "parameter", "table")}
    nodes = []

    def add(op, block="", **args):
        nodes.append(Node(op, args, 0, block=block))
        return Ref("node", len(nodes) - 1)

    def linear(name, x, shape, block=""):
        tensors[f"{name}.weight"] = TensorSpec(shape, "parameter", "matrix")
        return add("linear.default", block, x=x, weight=Ref("tensor", f"{name}.weight"))

    x = add(
        "embedding.default",
        weight=Ref("tensor", "embed.weight"),
        indices=add("clamp.default", x=Ref("input", 0), min=0, max=None),
        padding_idx=-1,
        scale_grad_by_freq=False,
        sparse=False,
    )
    for block, inner in zip(blocks, inner_widths, strict=True):
        y = linear(f"{block}.up", x, (inner, width), block)
        y = add("cumsum.default", block, x=y, dim=1, dtype=None)
        y = add("tanh.default", block, x=y)
        y = linear(f"{block}.down", y, (width, inner), block)
        x = add("add.Tensor", block, x=x, other=y, alpha=1)
    outputs = [linear("fc", x, (len(WORDS), width))]
    graph = Graph([Input("int", (None, LENGTH))], [], nodes, outputs, {})
    model = GraphModel("Causal", tensors, {"train": graph, "eval": graph}, blocks)
    write_model(folder, "language")
    about = json.loads((folder / "preprocessing.json").read_text())
    about |= {"format": 2, "blocks": describe_blocks(model)}
    (folder / "preprocessing.json").write_text(json.dumps(about))
    (folder / "graph.json").write_bytes(format_model(model))
    write_tensors(folder / "model.safetensors", draw_weights(model))


def write_causal_project(root, inner_widths=(5, 5, 5), width=LENGTH):
    """Writes such a model and a text, and returns a scheme with three stages."""
    write_causal_model(root / "base", inner_widths, width)
    (root / "words.txt").write_text("a very good film not a bad day " * 40)
    return """
        model imported { folder = "base" }
        data text { files = "words.txt"; batch = 2; held_out = 0.1 }
        train { adapt = lora(rank = 2); optimizer = adam(lr = 0.05); steps = 30 }
        mesh { stage = 3 }
        parallelism { pipeline(microbatches = 1) over stage }
    """
