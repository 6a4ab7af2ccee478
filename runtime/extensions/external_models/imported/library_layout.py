"""Infers how `transformers` renames and converts checkpoint tensors when it loads.

The library has a table of renamings and conversions for each family of models. This
module runs those on *symbols*, which have no values and record what is done to them. It
thus knows no family, and reads no weights. A conversion that does anything else to a
symbol than a recipe can express is run on the real values instead.
"""

import copy
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from transformers import conversion_mapping
from transformers import core_model_loading as loading

from diamond.dsl.vocabulary.external_models.hugging_face import read_config
from diamond.dsl.vocabulary.external_models.quantization import QUANTIZATION
from diamond.runtime.base.weights.downloads import read_weights
from diamond.runtime.base.weights.lazy import (
    Deferred,
    Index,
    LazyStack,
    Weights,
    release_pages,
)
from diamond.runtime.base.weights.quantized import list_stored
from diamond.runtime.base.weights.safetensors import locate_tensor
from diamond.runtime.extensions.external_models.imported.layout import (
    Layout,
    Part,
    Recipe,
)


class Found(NamedTuple):
    """What a download gives a model. A tied tensor goes by its first name.

    Attributes:
        layout: The layout, which does not list the files yet.
        computed: The lazy tensors that belong in `model.safetensors`. Beside those
            without a recipe, these are the buffers, which every stage of a pipeline
            loads. Each stage would otherwise need all files.
        missing: The model's tensors that the download lacks.
        mismatched: Those that it has in another shape.
    """

    layout: Layout
    computed: Weights
    missing: list[str]
    mismatched: list[str]


class _Symbol:
    """Acts as a tensor, and raises an error for any step that no recipe can express."""

    def __init__(self, *parts: Part, dim: int = 0) -> None:
        self.recipe = Recipe(parts, dim)
        self.shape = self.recipe.shape

    def contiguous(self) -> _Symbol:
        return self

    @classmethod
    def __torch_function__(cls, function: Any, _: Any, args: Any, named: Any) -> Any:
        symbols = [args[0]] if isinstance(args[0], cls) else args[0]
        parts = [part for [part] in (x.recipe.parts for x in symbols)]
        first = parts[0]
        if function is torch.cat:
            return cls(*parts, dim=named["dim"] % len(symbols[0].shape))
        # The other steps are known only for tensors that are still as published.
        if any(part != Part(part.names, first.shape) for part in parts):
            return NotImplemented
        if function is torch.stack and named["dim"] == 0:
            return cls(Part(tuple(x.names[0] for x in parts), first.shape, True))
        if function is torch.transpose:
            return cls(first._replace(swap=(named["dim0"], named["dim1"])))
        if function not in (torch.chunk, torch.split):
            return NotImplemented
        dim = named["dim"] % len(first.shape)
        spans = [x.tolist() for x in function(torch.arange(first.shape[dim]), args[1])]
        return [cls(first._replace(cut=(dim, x[0], x[-1] + 1))) for x in spans]


def find_layout(model: Any, source: Path) -> Found:
    """Matches the weights in a folder to a model, whose own tensors need no values.

    Like `from_pretrained`, this changes the model in two ways. It loads the tensors of
    integers, and unties two tensors for which the folder has different values.
    """
    stored, state = read_weights(source), model.state_dict(keep_vars=True)
    # Tied names share one tensor of the model, so these two go by tensor.
    given: dict[Any, tuple[Any, ...]] = {}
    misfits = set()
    copies: dict[str, str] = {}
    replaced: set[str] = set()
    # A tensor that is tied to another comes after it, so that it is the one to leave.
    tied = model.all_tied_weights_keys
    loaded = sorted(_convert_all(model, stored), key=lambda x: x[0] in tied)
    for name, values, recipe, keys in loaded:
        if (tensor := state[name]).shape != values.shape:
            misfits.add(tensor)
        elif tensor in given and _are_equal(given[tensor][0], values):
            copies.update(zip(keys, given[tensor][2], strict=True))
        else:
            if not tensor.is_floating_point():
                tensor = _to_torch(values).to(tensor.dtype)
            elif tensor in given:
                tensor = copy.deepcopy(tensor)
            state[name] = tensor
            given[tensor] = values, recipe, keys
        replaced.update(keys if tensor in misfits or not recipe else ())
    model.load_state_dict(state, assign=True)
    # In reverse, the first name of a tied tensor is the one that stays.
    names = {tensor: name for name, tensor in reversed(state.items())}
    recipes, own = {}, {}
    for tensor in filter(torch.is_floating_point, given):
        values, recipe, keys = given[tensor]
        if recipe:
            arrays = list_stored(*(stored[key] for key in keys))
            files = sorted({locate_tensor(x).file.name for x in arrays})
            recipes[names[tensor]] = recipe._replace(files=tuple(files))
        if not recipe or not isinstance(tensor, torch.nn.Parameter):
            own[names[tensor]] = values
    config = {x: read_config(source).get(x) for x in ("model_type", QUANTIZATION)}
    unused = set(stored).difference(copies, *(x.names for x in recipes.values()))
    lists = map(sorted, (unused, replaced & unused, own.keys() - recipes))
    missing = sorted(names[x] for x in names.keys() - given - misfits)
    mismatched = sorted(names[x] for x in misfits.difference(given))
    return Found(Layout({}, recipes, config, copies, *lists), own, missing, mismatched)


def _convert_all(model: Any, stored: Weights) -> Iterator[tuple[Any, ...]]:
    """Yields each tensor that the library would load into the model.

    An item has its name in the model, its lazy values, its recipe or None, and the
    names of the published tensors that it is made of. The matching of names follows
    `convert_and_load_state_dict_in_model`.
    """
    table = conversion_mapping.get_model_conversion_mapping(model)
    renamings = [x for x in table if isinstance(x, loading.WeightRenaming)]
    converters = [x for x in table if isinstance(x, loading.WeightConverter)]
    by_pattern = {pattern: x for x in converters for pattern in x.source_patterns}
    state, prefix = model.state_dict(), model.base_model_prefix
    groups: dict[str, dict[str, str]] = {}
    rename = loading.rename_source_key
    for key in sorted(stored, key=loading.dot_natural_key):
        name, pattern = rename(key, renamings, converters, prefix, state)
        if name not in state and key in state:
            name, pattern = rename(key, [], [], prefix, state)
        # Of several tensors that are merely renamed to one name, the first is loaded.
        if name in state and (pattern or name not in groups):
            groups.setdefault(name, {})[key] = pattern

    def convert(group: str, load: Callable[[str], Any]) -> dict[str, Any]:
        key, pattern = next(iter(groups[group].items()))
        if pattern is None:
            return {group: load(key)}
        converter = copy.deepcopy(by_pattern[pattern])
        for key, pattern in groups[group].items():
            converter.add_tensor(group, key, pattern, load(key))
        results = converter.convert(group, model=model, config=model.config)
        return {k: x[0] if isinstance(x, list) else x for k, x in results.items()}

    def compute(group: str, name: str, index: Index) -> Any:
        return convert(group, lambda key: _to_torch(stored[key]))[name].numpy()[index]

    for group, keys in groups.items():
        try:
            symbols = convert(group, lambda x: _Symbol(Part((x,), stored[x].shape)))
            recipes = {name: x.recipe for name, x in symbols.items()}
        # An error that is not due to the symbols is raised again with real values.
        except Exception:
            for name, x in convert(group, lambda key: _to_torch(stored[key])).items():
                read = partial(compute, group, name)
                yield name, Deferred(tuple(x.shape), x.numpy().dtype, read), None, keys
        else:
            yield from ((k, x.build(stored), x, keys) for k, x in recipes.items())


def _to_torch(tensor: Any) -> Any:
    """Reads a lazy tensor, and widens any floats to fp32."""
    values = np.array(tensor[()], None if tensor.dtype.kind in "iub" else np.float32)
    release_pages(tensor)
    return torch.from_numpy(values)


def _are_equal(first: Any, second: Any) -> bool:
    """Compares two lazy tensors a few rows at a time, since an embedding is large."""
    for start in range(0, max(first.shape[:1], default=1), 4096):
        index = (slice(start, start + 4096),)[: len(first.shape)]
        if not np.array_equal(first[index], second[index]):
            return False
        release_pages(LazyStack([first, second], 0))
    return True
