"""Assigns parameter dims to mesh axes during planning.

The strategy of each mesh axis shards at most one dim of a parameter:

    pipeline   the leading dim of stacked blocks
    expert     the dim that stacks experts
    features   the input dim of the first layer
    tensor     the first divisible dim with a shardable name, such as `mlp`
    zero       the largest dim that is still divisible after the above

A parameter with no suitable dim is replicated. The result is recorded in
`TensorSpec.cuts`, which lists the mesh axes of each dim like a `PartitionSpec`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.features import FEATURES_DIM
from diamond.compiler.parallelism.tensor import count_shards
from diamond.compiler.plan import EXPERT_DIM, MeshAxis, TensorSpec, to_local_tensor
from diamond.dsl import vocabulary


def shard_tensors(
    tensors: Sequence[TensorSpec], axes: Sequence[MeshAxis]
) -> tuple[TensorSpec, ...]:
    """Returns the parameter specs with `cuts` filled in for the mesh `axes`.

    Example:
        >>> host = MeshAxis("host", 4, strategy=vocabulary.Zero())
        >>> tensor = TensorSpec("w", (6, 8), "float32", ("embed", "mlp"))
        >>> shard_tensors([tensor], [host])[0].cuts
        ((), ('host',))
    """
    axis_sizes = {axis.name: axis.size for axis in axes}
    # ZeRO goes last because it subdivides the shards of the other strategies.
    zero_last = sorted(axes, key=lambda a: isinstance(a.strategy, vocabulary.Zero))
    for axis in zero_last:
        tensors = [_shard_tensor(tensor, axis, axis_sizes) for tensor in tensors]
    return tuple(tensors)


def _shard_tensor(
    tensor: TensorSpec, axis: MeshAxis, axis_sizes: Mapping[str, int]
) -> TensorSpec:
    dim = _select_dim(tensor, axis, axis_sizes)
    if dim is None:
        return tensor
    cuts = _list_axes_per_dim(tensor)
    cuts[dim] = (*cuts[dim], axis.name)
    return replace(tensor, cuts=tuple(cuts))


def _list_axes_per_dim(tensor: TensorSpec) -> list[tuple[str, ...]]:
    """Returns `tensor.cuts` with an entry for every dim, even if it is replicated."""
    return list(tensor.cuts) if tensor.cuts else [()] * len(tensor.shape)


def _select_dim(
    tensor: TensorSpec, axis: MeshAxis, axis_sizes: Mapping[str, int]
) -> int | None:
    """Returns the dim to shard over `axis`, or None to replicate the tensor."""
    if axis.size == 1:
        return None
    match axis.strategy:
        case vocabulary.Pipeline() if tensor.is_stacked:
            return 0
        case vocabulary.Expert() if EXPERT_DIM in tensor.dims:
            return tensor.dims.index(EXPERT_DIM)
        case vocabulary.Features() if FEATURES_DIM in tensor.dims:
            return tensor.dims.index(FEATURES_DIM)
        case vocabulary.Tensor():
            named_sizes = zip(tensor.dims, tensor.shape, strict=False)
            for dim, (name, size) in enumerate(named_sizes):
                if count_shards(name, size, axis.size) > 1:
                    return dim
        # Stages 1 and 2 shard only the update, and a frozen parameter has none.
        case vocabulary.Zero(stage=1 | 2) if tensor.is_frozen:
            return None
        case vocabulary.Zero():
            shape = to_local_tensor(tensor, axis_sizes).shape
            dims = [dim for dim, n in enumerate(shape) if n > 0 and n % axis.size == 0]
            # `max` breaks ties in favor of the first dim.
            return max(dims, key=lambda dim: shape[dim], default=None)
    return None


def drop_gathered_axes(tensor: TensorSpec, axes: Sequence[MeshAxis]) -> TensorSpec:
    """Returns the spec of a parameter as it is stored between steps.

    ZeRO stages 1 and 2 update a shard and then all-gather it, so their axes are removed
    from `cuts`.
    """
    zero_axes = {axis.name for axis in axes if is_gathered_after_update(axis)}
    cuts = tuple(tuple(a for a in names if a not in zero_axes) for names in tensor.cuts)
    return replace(tensor, cuts=cuts if any(cuts) else ())


def is_gathered_after_update(axis: MeshAxis) -> bool:
    """Whether `axis` uses ZeRO stage 1 or 2, which store unsharded parameters."""
    return isinstance(axis.strategy, vocabulary.Zero) and axis.strategy.stage < 3


def compute_global_indices(
    tensor: TensorSpec, axis_sizes: Mapping[str, int]
) -> jax.Array:
    """Returns the flat index in the full tensor of each element of the local shard.

    Must run inside `shard_map` if the tensor is sharded.

    Args:
        tensor: Spec with the global shape and the sharding.
        axis_sizes: Size of each mesh axis, by name.

    Returns:
        Row-major indices, as a `uint32` array with the shard's shape.

    Example:
        >>> compute_global_indices(TensorSpec("w", (2, 3), "float32"), {}).tolist()
        [[0, 1, 2], [3, 4, 5]]
    """
    indices: jax.Array = jnp.uint32(0)
    for size, axes in zip(tensor.shape, _list_axes_per_dim(tensor), strict=True):
        # Several axes may shard one dim. The first axis varies slowest.
        shard_size = size // math.prod(axis_sizes[axis] for axis in axes)
        coords = jax.lax.axis_index(axes) * shard_size + jnp.arange(shard_size)
        # Append this dim to the row-major index.
        indices = indices[..., None] * jnp.uint32(size) + coords.astype(jnp.uint32)
    return indices


def list_axes_within_layers(tensor: TensorSpec) -> tuple[str, ...]:
    """Returns the mesh axes that shard a tensor, ignoring its stacked-layers dim.

    Example:
        >>> cuts = (("stage",), (), ("chip",))
        >>> dims = ("layers", "embed", "mlp")
        >>> list_axes_within_layers(TensorSpec("w", (4, 8, 8), "float32", dims, cuts))
        ('chip',)
    """
    layer_sharding = tensor.cuts[1:] if tensor.is_stacked else tensor.cuts
    return tuple(axis for axes in layer_sharding for axis in axes)
