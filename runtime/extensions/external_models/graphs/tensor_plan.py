"""Reads from a `transformers` model along which dims `tensor` should shard its weights.

Most models of that library carry a *plan* for tensor parallelism. It gives some layers
a style, such as `colwise`, which shards a layer's outputs, or `rowwise`, which shards
its inputs. The styles' variants say where the library communicates. XLA works that out
by itself, so only the dim is kept, and no plan can change a model's results.
"""

import re
from collections.abc import Mapping
from typing import Any

from diamond.runtime.extensions.external_models.graphs.graph import ROLES, TensorSpec


def add_tensor_plan(
    module: Any, specs: Mapping[str, TensorSpec]
) -> dict[str, TensorSpec]:
    """Returns the `specs` of a module's tensors, each with its `sharded_dim`."""
    # The model may be a part of the user's own module, so all layers are searched.
    styles = {
        _generalize(f"{prefix}.{pattern}".lstrip(".")): str(style)
        for prefix, layer in module.named_modules()
        for pattern, style in (vars(layer).get("_tp_plan") or {}).items()
    }
    planned = {}
    for name, spec in specs.items():
        path, _, last = name.rpartition(".")
        style = styles.get(_generalize(path), "")
        # The library spreads experts over devices by another plan. They are most of a
        # mixture's weights, so each is sharded here like a dense feed-forward layer.
        if "expert" in spec.role:
            style = "rowwise" if last.startswith("down") else "colwise"
        dims = ROLES[spec.role] if spec.role else ("outputs",) * (last == "bias")
        is_row, is_column = "rowwise" in style, "colwise" in style
        wanted = ("inputs", "entries") * is_row + ("outputs",) * is_column
        dim = next((dims.index(each) for each in wanted if each in dims), None)
        planned[name] = spec._replace(sharded_dim=dim if spec.shape else None)
    return planned


def _generalize(path: str) -> str:
    """Returns a layer's path as a plan writes it, with `*` for a block's number."""
    # `peft` moves a layer that it adapts one level down, to `base_layer`.
    return re.sub(r"\b\d+\b", "*", path).removesuffix(".base_layer")
