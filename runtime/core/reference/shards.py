"""Computes which slice of each parameter every device of a model replica owns.

The reference engine stores replicas unsharded. In the compiled program, however, a
codec sees only one device's shard of each array (leaf), which affects its scales, top-k
selection and so on. The engine therefore slices the leaves the same way before every
exchange. Each parallelism strategy splits at most one dim, in this order:

    pipeline  the leading "layers" dim of stacked blocks
    expert    the "expert" dim
    tensor    the first divisible dim named in `TENSOR_DIMS`, or a vocabulary of at
              least as many tokens as the square of its size
    features  the "features" dim, which matches the columns of the data
    zero      the largest divisible dim after the splits above (the first, if tied);
              without one, and from 256 values on, the dim that no other strategy
              splits and that needs the smallest share of padding
    rows      the first dim of its tables, which no other strategy splits

A leaf without a suitable dim is replicated, and all its devices exchange it
identically. All shards of a leaf are equally long, so the last may reach beyond its
end. A codec gets zeros there, and its results for them are dropped.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

import numpy as np

from diamond.compiler.step.task import ArrayRole
from diamond.dsl.vocabulary import Expert, Features, Pipeline, Rows, Tensor, Zero
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.parallelism import Sequence as SequenceStrategy
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.core.reference.vectors import (
    Array,
    Layout,
    Leaves,
    Tree,
    walk_leaves,
)

Slices = tuple[slice, ...]  # Indexes one shard of one leaf, with a slice per dim.
DeviceSlices = tuple[Slices, ...]  # One device's shard of every leaf.
LeafSlices = list[tuple[int, Slices]]  # Pairs of a leaf index and a shard of that leaf.
TENSOR_DIMS = ("heads", "kv_heads", "mlp", "vocab")
EXPERT_AXIS = "(expert)"  # No axis of a scheme can have this name.


@dataclass(frozen=True)
class ReplicaSharding:
    """The device grid of one replica. A size of 1 means that a strategy is unused.

    Attributes:
        num_stages: Number of pipeline stages.
        expert_size: Size of the expert-parallel axis.
        zero_size: Number of devices along ZeRO's axes other than that of `expert`.
        tensor_size: Size of the tensor-parallel axis.
        feature_size: Size of the feature-parallel axis.
        dims: Logical dim names by leaf path, e.g. `{"out/w": ("mlp", "embed")}`.
        rows_size: Size of the axis of `rows`.
        by_rows: The paths of the tables that it deals out.
        zero_order: ZeRO's axes with their sizes, by whose ranks it numbers its shards
            row-major. That of `expert` has the name `EXPERT_AXIS`.
        may_pad: Whether a dim that the devices do not divide may be split.
        whole_dims: A dim that ZeRO does not split, by the paths of some leaves.
        roles: As in `Task`.
    """

    num_stages: int = 1
    expert_size: int = 1
    zero_size: int = 1
    tensor_size: int = 1
    feature_size: int = 1
    dims: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    rows_size: int = 1
    by_rows: tuple[str, ...] = ()
    zero_order: tuple[tuple[str, int], ...] = ()
    may_pad: bool = True
    whole_dims: Mapping[str, int] = field(default_factory=dict)
    roles: Mapping[str, ArrayRole] = field(default_factory=dict)

    @property
    def grid(self) -> tuple[int, ...]:
        """Shape of the device grid, over which devices are numbered row-major."""
        return (
            self.num_stages,
            self.expert_size,
            self.zero_size,
            self.tensor_size,
            self.feature_size,
            self.rows_size,
        )

    def slices_by_device(self, layout: Layout) -> list[DeviceSlices]:
        """Returns the slices of the leaves in `layout`, indexed `[device][leaf]`.

        Example:
            >>> layout = Layout(("b",), ((4,),))
            >>> ReplicaSharding(zero_size=2).slices_by_device(layout)
            [((slice(0, 2, None),),), ((slice(2, 4, None),),)]
        """
        leaves = list(zip(layout.paths, layout.shapes, strict=True))
        return [
            tuple(self._slice_leaf(path, shape, ranks) for path, shape in leaves)
            for ranks in np.ndindex(*self.grid)
        ]

    def slices_by_zero_group(self, layout: Layout) -> list[list[DeviceSlices]]:
        """Returns the slices indexed `[group][rank][leaf]`.

        A group consists of the devices that differ only along ZeRO's last axis.
        """
        slices, (_, size) = self.slices_by_device(layout), self.zero_order[-1]
        grid = (*self.grid[:2], self.zero_size // size, size, *self.grid[3:])
        return [[slices[i] for i in group] for group in list_groups(grid, axis=3)]

    def split_by_layer(self, layout: Layout) -> ReplicaSharding:
        """Returns a sharding that only splits stacked blocks into single layers."""
        for path, shape in zip(layout.paths, layout.shapes, strict=True):
            if self.dims.get(path, ())[:1] == ("layers",):
                return ReplicaSharding(num_stages=shape[0], dims=self.dims)
        return UNSHARDED

    def _slice_leaf(
        self, path: str, shape: tuple[int, ...], ranks: tuple[int, ...]
    ) -> Slices:
        """Returns the shard of a leaf on the device at grid position `ranks`."""
        stage, expert_rank, zero_rank, tensor_rank, feature_rank, owner = ranks
        if path in self.by_rows:
            length = shape[0] // self.rows_size
            return slice(owner * length, (owner + 1) * length), slice(0, shape[1])
        names = self.dims.get(path, ())
        starts, sizes = [0] * len(shape), list(shape)

        def split(dim: int, num_shards: int, rank: int) -> None:
            """Narrows `dim` to the `rank`-th of `num_shards` equal parts."""
            sizes[dim] = math.ceil(sizes[dim] / num_shards)
            starts[dim] += rank * sizes[dim]

        if names[:1] == ("layers",):
            split(0, self.num_stages, stage)
        if "expert" in names:
            split(names.index("expert"), self.expert_size, expert_rank)
        for dim, name in enumerate(names):
            is_long = name == "vocab" and shape[dim] >= self.tensor_size**2
            is_even = name in TENSOR_DIMS and shape[dim] % self.tensor_size == 0
            if is_even or (is_long and self.may_pad):
                split(dim, self.tensor_size, tensor_rank)
                break
        if "features" in names:
            split(names.index("features"), self.feature_size, feature_rank)
        # ZeRO subdivides the result, although its axis precedes `tensor` in the grid.
        count, rank = self._find_zero_shard(zero_rank, expert_rank, "expert" in names)
        free = [dim for dim in range(len(sizes)) if dim != self.whole_dims.get(path)]
        dims = [dim for dim in free if sizes[dim] % count == 0]
        if not dims and self.may_pad and math.prod(sizes) >= 256:
            dims = [dim for dim in free if sizes[dim] == shape[dim]]
        if dims:
            growth = {d: count * math.ceil(sizes[d] / count) / sizes[d] for d in dims}
            least = [dim for dim in dims if growth[dim] == min(growth.values())]
            split(max(least, key=lambda dim: sizes[dim]), count, rank)
        return tuple(slice(i, i + size) for i, size in zip(starts, sizes, strict=True))

    def _find_zero_shard(
        self, zero_rank: int, expert_rank: int, is_expert: bool
    ) -> tuple[int, int]:
        """Returns the number of a leaf's ZeRO shards, and the index of a device's."""
        order = dict(self.zero_order)
        if is_expert or EXPERT_AXIS not in order:
            return self.zero_size, zero_rank
        # The rank along the axis of `expert` is one more digit of the index.
        after = math.prod(list(order.values())[list(order).index(EXPERT_AXIS) + 1 :])
        high, low = divmod(zero_rank, after)
        index = (high * self.expert_size + expert_rank) * after + low
        return self.zero_size * self.expert_size, index


UNSHARDED = ReplicaSharding()


def find_strategy[S](scheme: Scheme, cls: type[S]) -> S | None:
    """Returns the settings of the strategy `cls`, e.g. `Zero`, or None if unused."""
    strategies = (clause.strategy for clause in scheme.parallelism)
    return next((config for config in strategies if isinstance(config, cls)), None)


def find_strategy_axes(scheme: Scheme, *classes: type) -> dict[str, int]:
    """Returns the sizes by name, in mesh order, of the axes with these strategies."""
    names = {c.axis for c in scheme.parallelism if isinstance(c.strategy, classes)}
    return {axis.name: axis.size for axis in scheme.mesh if axis.name in names}


def count_devices(scheme: Scheme, *classes: type) -> int:
    """Returns the number of devices that these strategies span, or 1 if unused."""
    return math.prod(find_strategy_axes(scheme, *classes).values())


def find_batch_axes(scheme: Scheme, *classes: type) -> dict[str, int]:
    """Like `find_strategy_axes`, without those on which `sequence` splits tokens."""
    tokens = find_strategy_axes(scheme, SequenceStrategy)
    axes = find_strategy_axes(scheme, *classes)
    return {name: size for name, size in axes.items() if name not in tokens}


def count_batch_shards(scheme: Scheme, *classes: type) -> int:
    """Returns the number of parts into which these strategies split the examples."""
    return math.prod(find_batch_axes(scheme, *classes).values())


def find_zero_codec_axis(scheme: Scheme) -> str | None:
    """Returns the outermost axis that ZeRO has to itself, if ZeRO has a codec."""
    zero, shared = find_strategy(scheme, Zero), find_strategy_axes(scheme, Expert)
    if zero is None or zero.compression == NoCompression():
        return None
    axes = find_batch_axes(scheme, Zero).items()
    return next((name for name, size in axes if size > 1 and name not in shared), None)


def _order_zero_axes(scheme: Scheme) -> tuple[tuple[str, int], ...]:
    """Returns ZeRO's axes from the innermost outwards, but that of a codec last."""
    sizes, experts = (
        find_strategy_axes(scheme, Zero),
        find_strategy_axes(scheme, Expert),
    )
    last = find_zero_codec_axis(scheme)
    names = [name for name in reversed(sizes) if name != last] + (
        [last] if last else []
    )
    return tuple((EXPERT_AXIS if x in experts else x, sizes[x]) for x in names)


def make_replica_sharding(
    scheme: Scheme,
    dims: Tree | None,
    tables: Sequence[str] = (),
    *,
    may_pad: bool = True,
    whole_dims: Mapping[str, int] = {},
) -> ReplicaSharding:
    """Returns the sharding implied by a scheme's parallelism strategies.

    Args:
        scheme: The user's declaration of the mesh and its strategies.
        dims: The parameter tree with a tuple of logical dim names at each leaf, or None
            if the model does not name its dims.
        tables: The paths of the model's embedding tables.
        may_pad: As in `ReplicaSharding`.
        whole_dims: Likewise.
    """
    zero_order = _order_zero_axes(scheme)
    dense = getattr(find_strategy(scheme, Rows), "exclude", ("*",))
    return ReplicaSharding(
        num_stages=count_devices(scheme, Pipeline),
        expert_size=count_devices(scheme, Expert),
        zero_size=math.prod(size for name, size in zero_order if name != EXPERT_AXIS),
        tensor_size=count_devices(scheme, Tensor),
        feature_size=count_devices(scheme, Features),
        dims={path: tuple(names) for path, names in walk_leaves(dims or {})},
        rows_size=count_devices(scheme, Rows),
        by_rows=tuple(t for t in tables if not any(fnmatchcase(t, p) for p in dense)),
        zero_order=zero_order,
        may_pad=may_pad,
        whole_dims=whole_dims,
    )


def take_slices(leaves: Leaves, selection: LeafSlices) -> Leaves:
    """Returns the selected shards, with zeros where they reach beyond their leaves."""

    def take(leaf: Array, slices: Slices) -> Array:
        part = leaf[slices]
        sizes = zip(slices, part.shape, strict=True)
        widths = [(0, each.stop - each.start - size) for each, size in sizes]
        return np.pad(part, widths) if any(missing for _, missing in widths) else part

    return [take(leaves[index], slices) for index, slices in selection]


def put_slices(leaves: Leaves, selection: LeafSlices, shards: Leaves) -> None:
    """Overwrites the selected shards in place."""
    for (index, slices), shard in zip(selection, shards, strict=True):
        inside = tuple(map(slice, leaves[index][slices].shape))
        leaves[index][slices] = np.asarray(shard)[inside]


def list_groups(sizes: tuple[int, ...], axis: int) -> tuple[tuple[int, ...], ...]:
    """Groups the row-major indices of a grid that differ only along `axis`.

    Example:
        >>> list_groups((2, 3), axis=0)
        ((0, 3), (1, 4), (2, 5))
        >>> list_groups((2, 3), axis=1)
        ((0, 1, 2), (3, 4, 5))
    """
    indices = np.arange(math.prod(sizes)).reshape(sizes)
    groups = np.moveaxis(indices, axis, -1).reshape(-1, sizes[axis])
    return tuple(tuple(group) for group in groups.tolist())
