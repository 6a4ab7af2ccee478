"""Carries the codes of a quantized download through `diamondc import`.

The libraries compute with such weights only on a GPU, in operators that no graph has.
So the import gives them the decoded model, and afterwards puts the codes back.
"""

import hashlib
import math
from pathlib import Path
from typing import Any

import numpy as np

from diamond.compiler.parallelism.layers.packing import FORMATS
from diamond.dsl.vocabulary.hub.hugging_face import CONFIG, SINGLE_FILE, read_config
from diamond.dsl.vocabulary.hub.quantization import QUANTIZATION
from diamond.runtime.hub.pretrained.hugging_face import format_json
from diamond.runtime.weights.downloads import OWN_ENDING, read_weights
from diamond.runtime.weights.safetensors import Tensors, write_tensors


def decode_folder(view: Path) -> dict[str, Any]:
    """Turns a scratch directory's model into floats, and returns what was quantized."""
    tensors = read_weights(view)
    # This replaces a link instead of following it, and outranks an index of shards.
    write_tensors(view / SINGLE_FILE, tensors, {"format": "pt"})
    write_quantization(view, None)
    return {name: x for name, x in tensors.items() if hasattr(x, "matrix")}


def write_quantization(folder: Path, settings: Any) -> None:
    """Replaces the `quantization_config` of a folder."""
    config = read_config(folder) | {QUANTIZATION: settings}
    (folder / CONFIG).write_bytes(format_json(config))


def restore_codes(weights: Tensors, specs: Any, quantized: dict[str, Any]) -> None:
    """Replaces the decoded matrices in `weights` by their codes and scales.

    As it loads a model, `transformers` renames, fuses and stacks its matrices. But it
    keeps each output's row whole, so the rows are recognized by their values.

    Args:
        weights: The tensors of the loaded model, by name.
        specs: The `TensorSpec` of each.
        quantized: The result of `decode_folder`.
    """
    known = {}
    for tensor in quantized.values():
        kind, shape, _, block, *_ = tensor.matrix
        step = math.gcd(block, shape[-1], FORMATS[kind].group)
        if step % 2:  # Such blocks may fill no whole bytes, so the floats stay.
            continue
        for codes, scales in zip(*tensor.read_codes(slice(None), step), strict=True):
            blocks = codes.reshape(-1, step)
            data = blocks if kind == "fp8" else blocks[:, ::2] + 16 * blocks[:, 1::2]
            values = FORMATS[kind].levels[blocks] * scales[:, None]
            known[_digest(values)] = data, scales
    for name in [name for name, x in weights.items() if known and x.ndim > 1]:
        is_transposed = specs[name].role.startswith("transposed")
        matrix = weights[name].swapaxes(-1, -2) if is_transposed else weights[name]
        rows = [known.get(_digest(x)) for x in matrix.reshape(-1, matrix.shape[-1])]
        if all(rows):
            endings = "", OWN_ENDING + kind + "__T" * is_transposed
            for end, x in zip(endings, zip(*rows, strict=True), strict=True):
                weights[name + end] = np.reshape(x, matrix.shape[:-1] + x[0].shape)


def _digest(row: Any) -> bytes:
    return hashlib.sha256(row.tobytes()).digest()
