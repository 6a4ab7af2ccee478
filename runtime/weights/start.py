"""Starts a training from weights in files, each device reading its own part of them."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax.nnx.traversals import flatten_mapping, unflatten_mapping
from numpy.typing import NDArray

from diamond.compiler.step.model_variables import join_trees
from diamond.compiler.step.task import Params, Task
from diamond.dsl.legality.data import find_path_problem
from diamond.dsl.vocabulary.data import Text
from diamond.dsl.vocabulary.hugging_face import CONFIG
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.failures import DataError, InvalidSchemeError
from diamond.runtime.models.adapters import is_adapter_param
from diamond.runtime.weights.hugging_face import to_diamond
from diamond.runtime.weights.lazy import Stack, Tensor
from diamond.runtime.weights.safetensors import read_tensors

MOST_SHOWN = 8
TOKENIZER = "tokenizer.json"


@dataclass(frozen=True, slots=True)
class _Slot:
    """A place in a tree of parameters; those of stacked blocks have an index, too."""

    path: tuple[str, ...]
    shape: tuple[int, ...]
    block: int | None = None

    def __getitem__(self, block: int) -> "_Slot":
        return _Slot(self.path, self.shape[1:], block)


def start_from_weights(task: Task, scheme: Scheme, root: Path) -> Task:
    """Returns a task that starts from the weights that its scheme names, if any.

    Args:
        task: The task.
        scheme: Its scheme.
        root: The folder that paths in the scheme are relative to.

    Raises:
        DataError: If the files cannot be read.
        InvalidSchemeError: If their tensors are not those of the model.
    """
    name = scheme.train.pretrained
    if name is None:
        return task
    reason = find_path_problem(name)
    if reason:
        raise DataError(f"`{name}` {reason}")
    tensors = read_tensors(root / name)
    if not isinstance(scheme.model, Transformer) or not (root / name / CONFIG).exists():
        if (root / name).is_dir() and "model.embed_tokens.weight" in tensors:
            raise DataError(
                f"`{name}` has no `{CONFIG}`, which says what its tensors are: copy or "
                "download the whole folder"
            )
        return replace_drawn(task, tensors, name)
    data = scheme.data
    has_bytes = isinstance(data, Text) and data.tokenizer is None
    if has_bytes and (root / name / TOKENIZER).exists():
        raise InvalidSchemeError(
            f"`{name}` was trained on tokens, and the data has bytes: set `tokenizer = "
            f'"{name}/{TOKENIZER}"` in `data text`'
        )
    try:
        renamed = to_diamond(scheme.model, root / name, tensors)
    except ValueError as error:
        raise InvalidSchemeError(f"`{name}`: {error}") from error
    return replace_drawn(task, renamed, name)


def replace_drawn(task: Task, tensors: Mapping[str, Tensor], name: str) -> Task:
    """Returns a task that starts from some tensors instead of drawn parameters.

    Args:
        task: The task.
        tensors: A tensor for each parameter, and for each other variable such as batch
            statistics, by the path in the module with dots.
        name: Where they come from, for messages.
    """
    key = jax.eval_shape(lambda: jax.random.key(0))
    shapes = jax.eval_shape(task.init, key)
    if task.variables is not None:
        variables = jax.eval_shape(task.variables.init, key)
        shapes = join_trees(shapes, variables)
    slots = {
        path: slot
        for path, slot in _name_slots(task, shapes).items()
        if path in tensors or not is_adapter_param(path)  # which begin anew
    }
    _check_tensors(slots, tensors, name)

    replaced = {slot.path for path, slot in slots.items() if path in tensors}

    def init(key: jax.Array) -> Params:
        # What is drawn for nothing is left out by XLA: a large model took minutes.
        drawn = flatten_mapping(task.init(key)).items()
        return unflatten_mapping(
            {p: jnp.zeros_like(x) if p in replaced else x for p, x in drawn}
        )

    def start(drawn: Params) -> Params:
        parts: dict[tuple[str, ...], dict[int | None, Tensor]] = {}
        for name, slot in _name_slots(task, drawn).items():
            if name in tensors:
                parts.setdefault(slot.path, {})[slot.block] = tensors[name]
        flat = flatten_mapping(drawn)
        for path, blocks in parts.items():
            is_stacked = None not in blocks
            whole = (
                Stack([blocks[i] for i in range(len(blocks))], 0)
                if is_stacked
                else blocks[None]
            )
            # Each drawn array is freed before the next tensor is read.
            flat[path] = _put(whole, flat.pop(path))
        return unflatten_mapping({path: flat[path] for path in flatten_mapping(drawn)})

    return task._replace(init=init, start=start)


def _put(tensor: Tensor, like: Any) -> jax.Array:
    """Puts a tensor where a drawn array lies; each device reads its part."""

    def read(index: tuple[slice, ...] | None) -> NDArray[Any]:
        return np.asarray(tensor[index or ()], like.dtype)

    return jax.make_array_from_callback(like.shape, like.sharding, read)


def _name_slots(task: Task, params: Params) -> dict[str, _Slot]:
    """Returns the place of each array by its path in the module, with dots."""
    slots = {
        path: _Slot(path, leaf.shape)
        for path, leaf in flatten_mapping(params).items()
        if jax.numpy.issubdtype(leaf.dtype, np.floating)  # else counts and the like
    }
    exported = flatten_mapping(task.export(unflatten_mapping(slots)))
    return {".".join(map(str, path)): slot for path, slot in exported.items()}


def _check_tensors(
    slots: Mapping[str, _Slot], tensors: Mapping[str, Tensor], name: str
) -> None:
    wanted = {path: str(list(slot.shape)) for path, slot in slots.items()}
    stored = {path: str(list(tensor.shape)) for path, tensor in tensors.items()}
    lines = [
        f"  {path}: the model has {wanted.get(path, 'nothing')}, the file "
        f"{stored.get(path, 'nothing')}"
        for path in dict.fromkeys([*wanted, *stored])
        if wanted.get(path) != stored.get(path)
    ]
    if len(lines) > MOST_SHOWN:
        lines[MOST_SHOWN:] = [f"  and {len(lines) - MOST_SHOWN} more"]
    if lines:
        title = f"the weights in `{name}` are those of another model:"
        raise InvalidSchemeError("\n".join([title, *lines]))
