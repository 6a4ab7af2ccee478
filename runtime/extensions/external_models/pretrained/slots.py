"""Matches pretrained tensors to a model's parameters, and loads them shard by shard.

A `Task` holds a model, its loss and its optimizer as pure functions. This module
replaces two of them. The new `init` returns zeros as placeholders for the pretrained
parameters. The new `load_weights`, which runs outside `jit`, replaces the placeholders
with the stored values. Every device reads only its shard from the memory-mapped file,
so no device needs to hold the full model. A compiled program does not even allocate the
zeros, and passes only their shapes and shardings.
"""

import math
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax.nnx.traversals import flatten_mapping, unflatten_mapping
from numpy.typing import NDArray

from diamond.compiler.step.task import Params, Task, declare_shapes
from diamond.runtime.base.console.gauge import Gauge
from diamond.runtime.base.weights.lazy import (
    LazyStack,
    LazyTensor,
    read_into,
    release_pages,
)
from diamond.runtime.core.data.dataset import LogFn

_ALIGNMENT = 64  # XLA copies a host array whose address is no multiple of this.

_LeafPath = tuple[str, ...]
# This function is told the dotted name of each parameter that is about to be loaded.
BEFORE_LOADING = ContextVar[Callable[[str], None]](
    "before_loading", default=lambda name: None
)


@dataclass(frozen=True, slots=True)
class Slot:
    """The destination of one stored tensor in the parameter tree.

    Attributes:
        path: Keys that lead to the leaf.
        shape: Expected shape of the tensor.
        block_index: Position in the leading dim, if the leaf stacks pipeline blocks.
        num_rows: The length of that dim, which includes any padding.
    """

    path: _LeafPath
    shape: tuple[int, ...]
    block_index: int | None = None
    num_rows: int = 0

    def __getitem__(self, block_index: int) -> Slot:
        """Selects one block of a stacked leaf, as indexing the array would."""
        return Slot(self.path, self.shape[1:], block_index, self.shape[0])


def find_slots(task: Task, params: Params) -> dict[str, Slot]:
    """Maps each tensor name, such as `blocks.0.mlp.up.kernel`, to its destination."""
    parameters = flatten_mapping(task.abstract_params())
    slots = {
        path: Slot(path, leaf.shape)
        for path, leaf in flatten_mapping(params).items()
        # This skips the keys and the counters among the model's variables.
        if jnp.issubdtype(leaf.dtype, np.floating) or path in parameters
    }
    # `export` unstacks pipeline blocks by indexing the leaves. Passing slots instead of
    # arrays records which index ends up under which name.
    exported = flatten_mapping(task.export(unflatten_mapping(slots)))
    for path, slot in exported.items():
        if packing := task.packings.get("/".join(map(str, path))):
            exported[path] = replace(slot, shape=packing.unpack_shape(slot.shape))
    return {".".join(map(str, path)): slot for path, slot in exported.items()}


def fill_slots(
    task: Task,
    slots: Mapping[str, Slot],
    tensors: Mapping[str, LazyTensor],
    note: LogFn,
) -> Task:
    """Returns a task that loads each of `slots` from the tensor of the same name."""
    stored = _stack_blocks(slots, tensors)

    def init(key: jax.Array) -> Params:
        """Initializes the model, with placeholders for the pretrained parameters."""
        # Returning zeros lets XLA eliminate the random initialization of replaced
        # parameters, which takes minutes for a large model.
        flat = flatten_mapping(task.init(key))
        zeros = {path: jnp.zeros_like(flat[path]) for path in flat if path in stored}
        return unflatten_mapping(flat | zeros)

    def load_weights(initial: Params) -> Params:
        """Replaces the placeholders with the stored tensors, keeping shardings."""
        flat = flatten_mapping(initial)
        # A call may be for one stage, or only for batch statistics.
        sizes = {x: flat[x].size * flat[x].dtype.itemsize for x in stored if x in flat}
        gauge = Gauge("loading weights", sum(sizes.values()), note, is_link=False)
        for path, num_bytes in sizes.items():
            BEFORE_LOADING.get()(".".join(map(str, path)))
            flat[path] = _load_sharded(stored[path], like=flat[path])
            release_pages(stored[path])
            gauge.add(num_bytes)
        return unflatten_mapping(flat)

    declare_shapes(init, task.abstract_params())
    return task._replace(init=init, load_weights=load_weights)


def _stack_blocks(
    slots: Mapping[str, Slot], tensors: Mapping[str, LazyTensor]
) -> dict[_LeafPath, LazyTensor]:
    """Returns each leaf's stored value, stacking the blocks of a pipeline."""
    values: dict[_LeafPath, LazyTensor] = {}
    stacks: dict[_LeafPath, list[LazyTensor]] = {}
    for name, slot in slots.items():
        if slot.block_index is None:
            values[slot.path] = tensors[name]
            continue
        if slot.path not in stacks:
            # The rows that no block fills are padding. Their type is the narrowest, so
            # that stacking does not widen the stored one.
            padding = np.broadcast_to(False, tensors[name].shape)
            stacks[slot.path] = [padding] * slot.num_rows
        stacks[slot.path][slot.block_index] = tensors[name]
    return values | {path: LazyStack(rows, dim=0) for path, rows in stacks.items()}


def _load_sharded(tensor: LazyTensor, like: jax.Array) -> jax.Array:
    """Loads a tensor with the dtype and sharding of `like`, one shard at a time."""
    shards: dict[str, NDArray[Any]] = {}

    def read(index: tuple[slice, ...] | None) -> NDArray[Any]:
        # The shard is always copied, since the file may change later. A CPU device then
        # uses the aligned copy directly.
        if str(index) not in shards:
            shape = like.sharding.shard_shape(like.shape)
            shards[str(index)] = _allocate_aligned(shape, like.dtype)
            _read_padded(shards[str(index)], tensor, index or ())
        return shards[str(index)]

    return jax.make_array_from_callback(like.shape, like.sharding, read)


def _read_padded(
    shard: NDArray[Any], tensor: LazyTensor, index: tuple[slice, ...]
) -> None:
    """Fills a shard from a tensor, and with zeros where it reaches beyond its end."""
    ranges = [range(size)[part] for part, size in zip(index, tensor.shape, strict=True)]
    front: Any = (*(slice(len(each)) for each in ranges), ...)
    inside = shard[front]
    if inside.shape != shard.shape:
        shard.fill(0)
    if inside.size:
        read_into(inside, tensor, tuple(slice(x.start, x.stop) for x in ranges))


def _allocate_aligned(shape: tuple[int, ...], dtype: np.dtype[Any]) -> NDArray[Any]:
    num_bytes = math.prod(shape) * dtype.itemsize
    memory = np.empty(num_bytes + _ALIGNMENT, np.uint8)
    return np.ndarray(shape, dtype, memory, -memory.ctypes.data % _ALIGNMENT)
