"""Assigns parameter dims to mesh axes during planning.

The strategy of each mesh axis shards at most one dim of a parameter:

    pipeline   the leading dim of stacked blocks
    expert     the dim that stacks experts
    features   the input dim of the first layer
    tensor     the first divisible dim with a shardable name, such as `mlp`, or the
               vocabulary, which it pads
    zero       the largest dim that is still divisible after the above, or else the
               one that needs the least padding; all its axes cut the same dim,
               which is never the one that a `scan` over blocks runs along

A parameter with no suitable dim is replicated. The result is recorded in
`TensorSpec.cuts`, which lists the mesh axes of each dim like a `PartitionSpec`.
`padding.py` adds and removes the padding.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from fractions import Fraction

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.features import FEATURES_DIM
from diamond.compiler.parallelism.tensor import count_shards
from diamond.compiler.plan import (
    EXPERT_DIM,
    MeshAxis,
    TensorSpec,
    list_zero_axes,
    to_local_tensor,
)
from diamond.dsl import vocabulary

# ZeRO pads no parameter with fewer values, such as the bias of ten classes. Its shards
# would save next to no memory, and could consist mostly of zeros.
MIN_PADDED_VALUES = 256


def shard_tensors(
    tensors: Sequence[TensorSpec],
    axes: Sequence[MeshAxis],
    whole_dims: Mapping[str, int] = {},
) -> tuple[TensorSpec, ...]:
    """Returns the parameter specs with `cuts` filled in for the mesh `axes`.

    `whole_dims` has a dim that ZeRO must not shard, by the paths of some parameters.

    Example:
        >>> host = MeshAxis("host", 4, strategy=vocabulary.Zero())
        >>> tensor = TensorSpec("w", (6, 8), "float32", ("embed", "mlp"))
        >>> shard_tensors([tensor], [host])[0].cuts
        ((), ('host',))
    """
    sharded = []
    for tensor in tensors:
        for axis in axes:
            tensor = _cut(tensor, _select_dim(tensor, axis), [axis])
        # ZeRO goes last because it subdivides the shards of the other strategies.
        if zero_axes := select_zero_axes(tensor, axes):
            dim = _select_zero_dim(tensor, zero_axes, axes, whole_dims.get(tensor.path))
            tensor = _cut(tensor, dim, zero_axes)
        sharded.append(tensor)
    return tuple(sharded)


def _cut(tensor: TensorSpec, dim: int | None, axes: Sequence[MeshAxis]) -> TensorSpec:
    if dim is None:
        return tensor
    cuts = _list_axes_per_dim(tensor)
    cuts[dim] = (*cuts[dim], *(axis.name for axis in axes))
    return replace(tensor, cuts=tuple(cuts))


def _list_axes_per_dim(tensor: TensorSpec) -> list[tuple[str, ...]]:
    """Returns `tensor.cuts` with an entry for every dim, even if it is replicated."""
    return list(tensor.cuts) if tensor.cuts else [()] * len(tensor.shape)


def _select_dim(tensor: TensorSpec, axis: MeshAxis) -> int | None:
    """Returns the dim that a strategy other than ZeRO shards over `axis`, if any."""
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
                if count_shards(name, size, axis.size, axis.is_unpadded) > 1:
                    return dim
    return None


def select_zero_axes(
    tensor: TensorSpec, axes: Sequence[MeshAxis]
) -> tuple[MeshAxis, ...]:
    """Returns those of `list_zero_axes` along which a parameter would be copied.

    Along the axis of `expert`, the devices have different experts.
    """
    return tuple(a for a in list_zero_axes(axes) if _select_dim(tensor, a) is None)


def _select_zero_dim(
    tensor: TensorSpec,
    zero_axes: Sequence[MeshAxis],
    axes: Sequence[MeshAxis],
    whole_dim: int | None,
) -> int | None:
    """Returns the dim to shard over all of `zero_axes`, or None to keep it whole."""
    # Stages 1 and 2 shard only the update, and a frozen parameter has none.
    if tensor.is_frozen and is_gathered_after_update(zero_axes[0]):
        return None
    count = math.prod(axis.size for axis in zero_axes)
    shard = to_local_tensor(tensor, {axis.name: axis.size for axis in axes})
    may_pad = shard.elements >= MIN_PADDED_VALUES and not zero_axes[0].is_unpadded
    excess = {}
    for dim, cutting_axes in enumerate(_list_axes_per_dim(tensor)):
        size = 0 if dim == whole_dim else shard.shape[dim]
        # Padding each shard of another strategy would put zeros amid the true values.
        if size > 0 and (size % count == 0 or (may_pad and not cutting_axes)):
            excess[dim] = Fraction(-size % count, size)
    # `min` breaks the remaining ties in favor of the first dim.
    return min(excess, key=lambda dim: (excess[dim], -shard.shape[dim]), default=None)


def drop_zero_axes(tensor: TensorSpec, axes: Sequence[MeshAxis]) -> TensorSpec:
    """Returns the spec of a parameter as the loss reads it, once ZeRO has gathered."""
    zero_axes = {axis.name for axis in select_zero_axes(tensor, axes)}
    cuts = tuple(tuple(a for a in names if a not in zero_axes) for names in tensor.cuts)
    return replace(tensor, cuts=cuts if any(cuts) else ())


def find_full_tensor(tensor: TensorSpec, axes: Sequence[MeshAxis]) -> TensorSpec:
    """Returns the part of a parameter that a device has once ZeRO has gathered it."""
    sizes = {axis.name: axis.size for axis in axes}
    return to_local_tensor(drop_zero_axes(tensor, axes), sizes)


def drop_gathered_axes(tensor: TensorSpec, axes: Sequence[MeshAxis]) -> TensorSpec:
    """Returns the spec of a parameter as it is stored between steps.

    ZeRO stages 1 and 2 update a shard and then all-gather it, so their axes are removed
    from `cuts`.
    """
    is_gathered = any(map(is_gathered_after_update, axes))
    return drop_zero_axes(tensor, axes) if is_gathered else tensor


def is_gathered_after_update(axis: MeshAxis) -> bool:
    """Whether `axis` uses ZeRO stage 1 or 2, which store unsharded parameters."""
    return axis.zero is not None and axis.zero.stage < 3


def compute_global_indices(
    tensor: TensorSpec, axis_sizes: Mapping[str, int]
) -> jax.Array:
    """Returns the flat index in the full tensor of each element of the local shard.

    Must run inside `shard_map` if the tensor is sharded.

    Args:
        tensor: Spec with the global shape and the sharding.
        axis_sizes: Size of each mesh axis, by name.

    Returns:
        Row-major indices, as a `uint32` array with the shard's shape. Those of any
        padding have no meaning.

    Example:
        >>> compute_global_indices(TensorSpec("w", (2, 3), "float32"), {}).tolist()
        [[0, 1, 2], [3, 4, 5]]
    """
    indices: jax.Array = jnp.uint32(0)
    shard = to_local_tensor(tensor, axis_sizes).shape
    dims = zip(tensor.shape, shard, _list_axes_per_dim(tensor), strict=True)
    for size, shard_size, axes in dims:
        # Several axes may shard one dim. The first axis varies slowest.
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
