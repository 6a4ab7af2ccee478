"""Initializes a model from pretrained weights instead of random values.

This module opens the weights, checks them against the model, and decides which
parameters start anew. `slots.py` then loads the others.
"""

import contextlib
import json
from collections.abc import Callable, Container, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from diamond.compiler.step.task import Task
from diamond.dsl.check.pretrained_files import (
    advise_download,
    find_missing_download,
    find_missing_weights,
)
from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality.data import find_path_problem
from diamond.dsl.legality.finding import format_names
from diamond.dsl.vocabulary.data import Text
from diamond.dsl.vocabulary.external_models.hugging_face import (
    CONFIG,
    parse_settings,
    read_config,
)
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.dsl.vocabulary.queries.groups import find_group
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.base.weights.downloads import read_weights
from diamond.runtime.base.weights.lazy import (
    AbsentTensor,
    LazyStack,
    LazyTensor,
    Weights,
)
from diamond.runtime.base.weights.quantize import pack_lazily
from diamond.runtime.base.weights.safetensors import Tensors
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.models.adapters import is_adapter_param
from diamond.runtime.core.tasks.tracing import trace_model_state
from diamond.runtime.extensions.external_models.pretrained.adapter_start import (
    start_adapters,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    from_hugging_face,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face_params import (
    map_params,
)
from diamond.runtime.extensions.external_models.pretrained.rounding import (
    add_rounding_check,
)
from diamond.runtime.extensions.external_models.pretrained.shards import Shards
from diamond.runtime.extensions.external_models.pretrained.slots import (
    Slot,
    fill_slots,
    find_slots,
)
from diamond.runtime.failures import (
    DataError,
    InvalidSchemeError,
    as_data_error,
    truncate_lines,
)

TOKENIZER = "tokenizer.json"
_KEEP_ADVICE = "only `base = bf16` in `lora` avoids it, at 16 bits for every layer"
# This is `start_adapters`, with all arguments but the last two.
AdapterStart = Callable[[Mapping[str, Slot], Weights], Weights]


def start_from_weights(
    task: Task,
    scheme: Scheme,
    options: ReadOptions,
    spare: Container[str] = (),
    initial: Mapping[str, LazyTensor] | None = None,
    read: Callable[[Path, str], Tensors] | None = None,
    adapt: AdapterStart | None = None,
) -> Task:
    """Makes a task start from `scheme.train.pretrained`, if that is set.

    The weights are either a Hugging Face directory for the built-in transformer, or
    safetensors that are named by their dotted path in the model.

    Args:
        task: Task with random initialization.
        scheme: Training configuration that the task was built from.
        options: The directory of the weights, and the `log` that is told which layers
            are not loaded.
        spare: Names of stored tensors to ignore.
        initial: Initial values for the parameters that are not loaded, for a model that
            has no initializers.
        read: Takes the place of `read_pretrained`, and also deals with missing files.
        adapt: Gives the adapters of a PyTorch model their first values.

    Raises:
        DataError: If the files are unreadable.
        InvalidSchemeError: If the weights do not match the model.
    """
    name = scheme.train.pretrained
    if name is None:
        return task
    if reason := find_path_problem(name):
        raise DataError(f"`{name}` {reason}")
    path, note = options.root / name, options.log
    adapt = adapt or partial(start_adapters, scheme, options, {})
    absent = list_absent(scheme, options)
    if options.lacks_weights and not read:
        tensors = _make_zero_tensors(path)
    elif absent and not read:
        tensors = read_weights(path, skips_missing=True)
    else:
        stored = (read or read_pretrained)(options.root, name)
        tensors = {k: x for k, x in stored.items() if k not in spare}
    if not isinstance(scheme.model, Transformer) or not (path / CONFIG).exists():
        # Hugging Face tensor names without a config suggest an incomplete download.
        embeddings = ("embed_tokens.weight", "wte.weight", "lm_head.weight")
        is_hugging_face = any(key.endswith(embeddings) for key in tensors)
        if isinstance(scheme.model, Transformer) and path.is_dir() and is_hugging_face:
            raise DataError(
                f"`{name}` has no `{CONFIG}`, which describes the architecture: copy "
                "or download the complete directory"
            )
        return _replace_initial_values(
            task, tensors, scheme.train, note, initial, adapt=adapt
        )
    if scheme.model.boundary is not None:  # `check` says this of a scheme in a file.
        raise InvalidSchemeError(
            f"`{name}` is a Hugging Face model, which has no `bottleneck`: remove "
            "`boundary`, or remove `pretrained` and train from scratch"
        )
    data = scheme.data
    has_bytes = isinstance(data, Text) and data.tokenizer is None
    if has_bytes and (path / TOKENIZER).exists():
        raise InvalidSchemeError(
            f"`{name}` was trained on tokens, but the data has bytes: set `tokenizer = "
            f'"{name}/{TOKENIZER}"` in `data text`'
        )
    try:
        converted = from_hugging_face(
            scheme.model, path, tensors, options.rules, absent
        )
    except ValueError as error:
        raise InvalidSchemeError(f"`{name}`: {error}") from error
    targets = {*scheme.train.adapt.targets} if scheme.train.adapt else set()
    layers = ({x.split(".")[-2] for x in y.hf_names} for y in map_params(scheme.model))
    if more := {x for fused in layers if fused & targets for x in fused - targets}:
        names = format_names(sorted(more))
        note(f"`lora` also adapts what shares a matrix with its `targets`: {names}")
    return _replace_initial_values(
        task, converted, scheme.train, note, adapt=adapt, may_grow=True
    )


def list_absent(scheme: Scheme, options: ReadOptions) -> set[str]:
    """Returns the pretrained parameters whose files are missing, if that is allowed."""
    if not options.may_lack_shards:
        return set()
    return Shards(scheme, options.root).list_absent()


def read_pretrained(root: Path, name: str) -> Tensors:
    """Returns the tensors in `root / name`, or raises `DataError` with a way out."""
    if advice := advise_download(name, root):
        raise DataError(f"`{name}` does not exist: {advice}")
    path = root / name
    with as_data_error(f"{path} cannot be read"):
        if path.is_dir() and (problem := find_missing_weights(path)):
            # Some problems have their own way out, after a colon.
            advice = "" if ": " in problem else ": copy or download the weights"
            raise DataError(f"`{name}` {problem}{advice}")
    return read_weights(path)


def warn_of_missing_weights(scheme: Scheme, root: Path, note: LogFn) -> bool:
    """Warns and returns True if a pretrained model is described, but lacks weights.

    A command that trains nothing passes the result to `open_session`. A user can thus
    ask whether a model fits before downloading its gigabytes. A model on the Hub needs
    no warning, since a run fetches it.
    """
    is_described = isinstance(scheme.model, Transformer) or not scheme.train.pretrained
    if is_described and find_hub_model(scheme):
        return True
    if problem := find_missing_download(scheme, root):
        note(as_warning(f"{problem}, which only training needs"))
        return True
    name = scheme.train.pretrained
    if not isinstance(scheme.model, Transformer) or not name or find_path_problem(name):
        return False
    with contextlib.suppress(OSError):  # `start_from_weights` reports it.
        path = root / name
        if (path / CONFIG).is_file() and (problem := find_missing_weights(path)):
            warning = as_warning(
                f"`{name}` {problem}; the figures follow from its `{CONFIG}`, but "
                "training needs the weights"
            )
            note(warning)
            return True
    return False


def _make_zero_tensors(directory: Path) -> Tensors:
    """Returns the tensors that a directory's config implies, which take no memory."""
    model = Transformer(**parse_settings(read_config(directory)))
    return {
        name: np.broadcast_to(np.float32(0), mapping.hf_shape)
        for mapping in map_params(model)
        for name in mapping.hf_names
    }


def _replace_initial_values(
    task: Task,
    tensors: Mapping[str, LazyTensor],
    train: Train,
    note: LogFn,
    initial: Mapping[str, LazyTensor] | None = None,
    *,
    adapt: AdapterStart,
    may_grow: bool = False,
) -> Task:
    """Returns a task whose `init` and `load_weights` load the given tensors."""
    all_slots = find_slots(task, trace_model_state(task))
    slots = {
        name: slot
        for name, slot in all_slots.items()
        # LoRA adapters are optional, and keep their initial values if absent.
        if name in tensors or not is_adapter_param(name)
    }
    if (
        may_grow
        and "embed" in slots
        and (count := slots["embed"].shape[0] - tensors["embed"].shape[0]) > 0
    ):
        tensors = add_tokens(dict(tensors), count, train)
        note(f"the embedding grows by {format_count(count, 'added token')}")
    source = str(train.pretrained)
    groups = {
        name: find_group(train, name.replace(".", "/")) for name in (*slots, *tensors)
    }
    heads = _find_new_heads(slots, tensors)
    new = {name for name, x in groups.items() if x.anew or name.startswith(heads)}
    _check_tensors(slots, tensors, source, new)
    random = sorted(new & slots.keys())
    kept = {name: x for name, x in (initial or {}).items() if name in new}
    slots = {name: x for name, x in slots.items() if name not in new or name in kept}
    if frozen := [name for name in random if groups[name].frozen]:
        raise InvalidSchemeError(
            f"`{source}` has no weights that fit {format_names(frozen)}, and a new "
            "head would stay frozen at random values: train it with "
            '`groups = [group(paths = ["head/*"])]`'
        )
    if random:
        note(f"initialized anew, and not from `{source}`: {format_names(random)}")
    tensors = {**tensors, **kept}
    adapters = adapt(all_slots, tensors)
    formats = {name: _list_formats(x) for name, x in tensors.items()}
    floats = {name: tensors[name] for name in slots if formats[name] == {"floats"}}
    rounded = []
    for name in slots:
        if packing := task.packings.get(name.replace(".", "/")):
            tensors[name] = pack_lazily(tensors[name], packing)
            is_kept = _list_formats(tensors[name]) == {packing.format}
            # The libraries also compute with the decoded values in bf16.
            if packing.format != "bf16" and formats[name] and not is_kept:
                rounded.append(name)
    if rounded and any(x - {"floats"} for x in formats.values()):
        fact = f"`lora` rounds {format_names(rounded, 3)}, which `{source}` stores"
        has_floats = all("floats" in formats[name] for name in rounded)
        form = "at least partly in floats" if has_floats else "in another format"
        note(as_warning(f"{fact} {form}: {_KEEP_ADVICE}"))
    slots |= {name: all_slots[name] for name in adapters}
    task = fill_slots(task, slots, tensors | adapters, note)
    return add_rounding_check(task, slots, floats, source=source, note=note)


def _list_formats(x: LazyTensor) -> set[str | None]:
    """Returns the `format` of each stored tensor of a parameter, or else "floats"."""
    if isinstance(x, LazyStack):
        return set().union(*map(_list_formats, x.tensors))
    return set() if isinstance(x, AbsentTensor) else {getattr(x, "format", "floats")}


def add_tokens(tensors: dict[str, Any], count: int, train: Train) -> dict[str, Any]:
    """Extends the embedding and the output layer by `count` new tokens.

    Each new token gets the mean of the old vectors. Its logit is then the mean logit,
    so it is no likelier than the old tokens are on average.
    """
    dims = {k: dim for dim, k in enumerate(("embed", "head.kernel")) if k in tensors}
    paths = [name.replace(".", "/") for name in dims]
    added = {tensors["embed"].shape[0] + offset for offset in range(count)}
    has_groups = all(find_group(train, path).paths for path in paths)
    if train.adapt and not (has_groups or added.issubset(train.adapt.tokens)):
        raise InvalidSchemeError(
            "`lora` would leave the added tokens untrained: write `tokens = "
            f"{sorted(added.union(train.adapt.tokens))}` in it, or if they are only "
            f"padding, add `groups = [group(paths = {json.dumps(paths)}, "
            "frozen = true)]`"
        )
    for name, dim in dims.items():
        if isinstance(tensors[name], AbsentTensor):
            shape = [*tensors[name].shape]
            shape[dim] += count
            tensors[name] = AbsentTensor(name, tuple(shape))
            continue
        old = np.asarray(tensors[name])
        mean = old.mean(dim, np.float64, keepdims=True).repeat(count, dim)
        tensors[name] = np.append(old, mean.astype(old.dtype), dim)
    return tensors


def _find_new_heads(
    slots: Mapping[str, Slot], tensors: Mapping[str, LazyTensor]
) -> tuple[str, ...]:
    """Returns the layers of `head` that the file lacks, or has in another size."""
    fits: dict[str, set[bool]] = {}
    for name, slot in slots.items():
        if name.startswith("head."):
            layer = fits.setdefault(name[: name.rindex(".") + 1], set())
            if name in tensors:
                layer.add(tuple(tensors[name].shape) == slot.shape)
    return tuple(layer for layer in fits if fits[layer] != {True})


def _check_tensors(
    slots: Mapping[str, Slot],
    tensors: Mapping[str, LazyTensor],
    source: str,
    new: set[str],
) -> None:
    """Raises an error that lists missing, unexpected and misshapen tensors.

    There is no error if all of them are in `new`, the parameters that are not loaded.
    """
    expected = {name: str(list(slot.shape)) for name, slot in slots.items()}
    actual = {name: str(list(tensor.shape)) for name, tensor in tensors.items()}
    lines = [
        f"  {name}: the model has {expected.get(name, 'nothing')}, the file "
        f"{actual.get(name, 'nothing')}"
        for name in expected | actual
        if expected.get(name) != actual.get(name)
    ]
    if {name for name, _ in expected.items() ^ actual.items()} - new:
        title = f"the weights in `{source}` do not match the model:"
        advice = (
            "use the model that they belong to, or let a part start anew with "
            '`groups = [group(paths = ["PART/*"], anew = true)]` in `train`'
        )
        raise InvalidSchemeError("\n".join([title, *truncate_lines(lines), advice]))
