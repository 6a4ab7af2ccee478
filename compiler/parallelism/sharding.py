"""Decides which dims of each parameter are sharded over which axes.

`pipeline` shards the dim that stacks blocks, and `expert` the one that stacks experts.
`tensor` shards dims by their logical names if the size is divisible, and `features` the
dim of the data's columns. `zero` comes last: it shards the largest divisible local dim,
the first of equal ones. A parameter without such a dim is replicated.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import repeat

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.expert import EXPERT_DIM
from diamond.compiler.parallelism.features import FEATURES_DIM
from diamond.compiler.parallelism.tensor import count_shards
from diamond.compiler.plan import MeshAxis, TensorSpec, local_tensor
from diamond.dsl import vocabulary


def shard_tensors(
    tensors: Sequence[TensorSpec], axes: Sequence[MeshAxis]
) -> tuple[TensorSpec, ...]:
    """Returns the tensors with the shardings of the axes' strategies.

    Example:
        >>> host = MeshAxis("host", 4, strategy=vocabulary.Zero())
        >>> tensor = TensorSpec("w", (6, 8), "float32", ("embed", "mlp"))
        >>> shard_tensors([tensor], [host])[0].cuts
        ((), ('host',))
    """
    sizes = {axis.name: axis.size for axis in axes}
    # `zero` comes last, since it shards what the others leave.
    ordered = sorted(axes, key=lambda axis: isinstance(axis.strategy, vocabulary.Zero))
    result = []
    for tensor in tensors:
        for axis in ordered:
            dim = _find_dim(tensor, axis, sizes)
            if dim is not None:
                cuts = list(tensor.cuts or ((),) * len(tensor.shape))
                cuts[dim] = (*cuts[dim], axis.name)
                tensor = replace(tensor, cuts=tuple(cuts))
        result.append(tensor)
    return tuple(result)


def _find_dim(
    tensor: TensorSpec, axis: MeshAxis, sizes: Mapping[str, int]
) -> int | None:
    """Returns the dim of a tensor that is sharded over an axis, if there is one."""
    if axis.size == 1:
        return None
    candidates: list[int] = []
    match axis.strategy:
        case vocabulary.Pipeline():
            candidates = [0] if tensor.is_stacked else []
        case vocabulary.Expert():
            candidates = [i for i, name in enumerate(tensor.dims) if name == EXPERT_DIM]
        case vocabulary.Features():
            candidates = [
                i for i, name in enumerate(tensor.dims) if name == FEATURES_DIM
            ]
        case vocabulary.Tensor():
            named = enumerate(zip(tensor.dims, tensor.shape, strict=False))
            candidates = [
                i
                for i, (name, size) in named
                if count_shards(name, size, axis.size) > 1
            ]
        # What is frozen is whole on each device before an update, and so after it.
        case vocabulary.Zero(stage=1 | 2) if tensor.is_frozen:
            pass
        case vocabulary.Zero():
            shape = local_tensor(tensor, sizes).shape
            fitting = [
                i for i, size in enumerate(shape) if size and not size % axis.size
            ]
            candidates = sorted(fitting, key=lambda i: -shape[i])
    return candidates[0] if candidates else None


def drop_gathered_axes(tensor: TensorSpec, axes: Sequence[MeshAxis]) -> TensorSpec:
    """Returns a tensor with the shardings that it has between steps.

    Stages 1 and 2 of `zero` shard the update, but not the parameters.
    """
    gathered = {axis.name for axis in axes if is_gathered_after_update(axis)}
    cuts = tuple(tuple(a for a in names if a not in gathered) for names in tensor.cuts)
    return replace(tensor, cuts=cuts if any(cuts) else ())


def is_gathered_after_update(axis: MeshAxis) -> bool:
    """Whether shards of parameters over an axis are gathered after each update."""
    return isinstance(axis.strategy, vocabulary.Zero) and axis.strategy.stage < 3


def global_indices(tensor: TensorSpec, sizes: Mapping[str, int]) -> jax.Array:
    """Returns where the values of this device's shard are in the whole tensor.

    Args:
        tensor: The whole tensor, with its shardings.
        sizes: Sizes of the mesh axes, which are manual here.

    Returns:
        Indices into the flat tensor, `uint32` of the shard's shape.

    Example:
        >>> global_indices(TensorSpec("w", (2, 3), "float32"), {}).tolist()
        [[0, 1, 2], [3, 4, 5]]
    """
    indices: jax.Array = jnp.uint32(0)
    for size, axes in zip(tensor.shape, tensor.cuts or repeat(()), strict=False):
        rank, num_parts = jnp.int32(0), 1
        for axis in axes:
            rank = rank * sizes[axis] + jax.lax.axis_index(axis)
            num_parts *= sizes[axis]
        along_dim = rank * (size // num_parts) + jnp.arange(size // num_parts)
        indices = indices[..., None] * jnp.uint32(size) + along_dim.astype(jnp.uint32)
    return indices


def axes_within_layers(tensor: TensorSpec) -> tuple[str, ...]:
    """Returns the axes that shard single layers, not those that distribute layers.

    Example:
        >>> cuts = (("stage",), (), ("chip",))
        >>> dims = ("layers", "embed", "mlp")
        >>> axes_within_layers(TensorSpec("w", (4, 8, 8), "float32", dims, cuts))
        ('chip',)
    """
    within = tensor.cuts[1:] if tensor.is_stacked else tensor.cuts
    return tuple(axis for axes in within for axis in axes)
