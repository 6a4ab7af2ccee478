"""Tiny folders like those of `diamondc import`, written without PyTorch."""

import json
import tempfile
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer, models, pre_tokenizers

from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Input,
    Node,
    Ref,
    TensorSpec,
)
from diamond.runtime.extensions.external_models.graphs.graph_file import format_model
from diamond.runtime.extensions.external_models.imported.download import write_weights
from diamond.runtime.extensions.external_models.imported.layout import (
    Layout,
    Part,
    Recipe,
)

WORDS = ["[UNK]", "good", "bad", "very", "film", "a", "not", "day"]
LENGTH, WIDTH = 6, 4


def write_model(folder, kind="image", classes=2, *, channels=3, seed=0):
    """Writes an `image` (8 by 8), `text` or `language` model. Returns its weights.

    The logits are `fc(mean(tanh(body(x))))`, without the mean for `language`.
    """
    folder.mkdir(parents=True, exist_ok=True)
    nodes, body = [], Ref("tensor", "body.weight")

    def add(op, **args):
        nodes.append(Node(op, args, 0))
        return Ref("node", len(nodes) - 1)

    about = {"format": 1, "library": "transformers", "task": "classification"}
    about["new"] = ["fc.bias", "fc.weight"]
    if kind == "image":
        takes, dims = Input("float", (None, 8, 8, channels)), [1, 2]
        spec = TensorSpec((WIDTH, channels), "parameter", "matrix")
        x = add("linear.default", x=Ref("input", 0), weight=body)
        image = {"size": [8, 8], "channels": channels, "resize": [8, 8]}
        image |= {"mean": [0.0] * channels, "std": [1.0] * channels}
        about["image"] = image | {"interpolation": "bilinear"}
    else:
        takes, dims = Input("int", (None, LENGTH)), [1]
        spec = TensorSpec((len(WORDS), WIDTH), "parameter", "table")
        x = add("clamp.default", x=Ref("input", 0), min=0, max=None)
        options = {"padding_idx": -1, "scale_grad_by_freq": False, "sparse": False}
        x = add("embedding.default", weight=body, indices=x, **options)
        about["text"] = {"length": LENGTH}
        ids = {word: i for i, word in enumerate(WORDS)}
        tokenizer = Tokenizer(models.WordLevel(ids, WORDS[0]))
        tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
        tokenizer.save(str(folder / "tokenizer.json"))
    x = add("tanh.default", x=x)
    if kind == "language":
        about, classes = about | {"task": kind, "new": []}, len(WORDS)
    else:
        x = add("mean.dim", x=x, dim=dims, dtype=None)
    head = {name: Ref("tensor", f"fc.{name}") for name in ("weight", "bias")}
    graph = Graph([takes], [], nodes, [add("linear.default", x=x, **head)], {})
    tensors = {
        "body.weight": spec,
        "fc.weight": TensorSpec((classes, WIDTH), "parameter", "matrix"),
        "fc.bias": TensorSpec((classes,), "parameter"),
    }
    model = GraphModel("Tiny", tensors, {"train": graph, "eval": graph})
    (folder / "graph.json").write_bytes(format_model(model))
    (folder / "preprocessing.json").write_text(json.dumps(about | {"classes": classes}))
    (folder / "config.json").write_text('{"model_type": "tiny"}')
    rng = np.random.default_rng(seed)
    weights = {k: rng.standard_normal(x.shape, np.float32) for k, x in tensors.items()}
    write_tensors(folder / "model.safetensors", weights)
    return weights


def name_outputs(folder, labels):
    """Makes a folder say that it has kept a head with these labels, if any."""
    path = folder / "preprocessing.json"
    about = json.loads(path.read_text())
    about |= {"format": 2, "labels": labels, "classes": len(labels)} if labels else {}
    path.write_text(json.dumps(about))


def move_to_download(folder, find_file=lambda name: "model.safetensors", rename=str):
    """Gives a folder format 3, with its weights in `download/`.

    Both functions take a name of the graph. `find_file` returns the tensor's file, or
    None to leave it where it is. `rename` returns its published name.
    """
    about = json.loads((folder / "preprocessing.json").read_text())
    (folder / "preprocessing.json").write_text(json.dumps(about | {"format": 3}))
    own = read_tensors(folder / "model.safetensors")
    files, recipes = {}, {}
    for name in [*filter(find_file, own)]:
        part = Part((rename(name),), own[name].shape)
        recipes[name] = Recipe((part,), files=(find_file(name),))
        files.setdefault(find_file(name), {})[rename(name)] = own.pop(name)
    with tempfile.TemporaryDirectory() as source:
        write_shards(Path(source), files)
        Path(source, "config.json").write_text('{"model_type": "tiny"}')
        write_weights(Path(source), folder, Layout(tensors=recipes), own, print)


def write_shards(folder, files):
    """Writes the tensors of each file, and an index of them."""
    folder.mkdir(exist_ok=True)
    for file, tensors in files.items():
        write_tensors(folder / file, tensors)
    index = {"weight_map": {name: file for file in files for name in files[file]}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
