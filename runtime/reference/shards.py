"""Computes which slice of each parameter every device of a model replica owns.

The reference engine stores replicas unsharded. In the compiled program, however, a
codec sees only one device's shard of each array (leaf), which affects its scales, top-k
selection and so on. The engine therefore slices the leaves the same way before every
exchange. Each parallelism strategy splits at most one dim evenly, in this order:

    pipeline  the leading "layers" dim of stacked blocks
    expert    the "expert" dim
    tensor    the first divisible dim named in `TENSOR_DIMS`
    features  the "features" dim, which matches the columns of the data
    zero      the largest divisible dim after the splits above (the first, if tied)

A leaf without a suitable dim is replicated, and all its devices exchange it
identically.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Expert, Features, Pipeline, Scheme, Tensor, Zero
from diamond.runtime.reference.vectors import Layout, Leaves, Tree, walk_leaves

Slices = tuple[slice, ...]  # Indexes one shard of one leaf, with a slice per dim.
DeviceSlices = tuple[Slices, ...]  # One device's shard of every leaf.
TENSOR_DIMS = ("heads", "kv_heads", "mlp", "vocab")


@dataclass(frozen=True)
class ReplicaSharding:
    """The device grid of one replica. A size of 1 means that a strategy is unused.

    Attributes:
        stages: Number of pipeline stages.
        experts: Size of the expert-parallel axis.
        zero: Size of the ZeRO axis.
        tensor: Size of the tensor-parallel axis.
        features: Size of the feature-parallel axis.
        dims: Logical dim names by leaf path, e.g. `{"out/w": ("mlp", "embed")}`.
    """

    stages: int = 1
    experts: int = 1
    zero: int = 1
    tensor: int = 1
    features: int = 1
    dims: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    @property
    def grid(self) -> tuple[int, ...]:
        """Shape of the device grid, over which devices are numbered row-major."""
        return self.stages, self.experts, self.zero, self.tensor, self.features

    def slices_by_device(self, layout: Layout) -> list[DeviceSlices]:
        """Returns the slices of the leaves in `layout`, indexed `[device][leaf]`.

        Example:
            >>> ReplicaSharding(zero=2).slices_by_device(Layout(("b",), ((4,),)))
            [((slice(0, 2, None),),), ((slice(2, 4, None),),)]
        """
        leaves = list(zip(layout.paths, layout.shapes, strict=True))
        return [
            tuple(self._slice_leaf(path, shape, ranks) for path, shape in leaves)
            for ranks in np.ndindex(*self.grid)
        ]

    def slices_by_zero_group(self, layout: Layout) -> list[list[DeviceSlices]]:
        """Returns the slices indexed `[group][ZeRO rank][leaf]`.

        A group consists of the devices that differ only in their ZeRO rank.
        """
        slices = self.slices_by_device(layout)
        return [[slices[i] for i in group] for group in list_groups(self.grid, axis=2)]

    def split_by_layer(self, layout: Layout) -> "ReplicaSharding":
        """Returns a sharding that only splits stacked blocks into single layers."""
        for path, shape in zip(layout.paths, layout.shapes, strict=True):
            if self.dims.get(path, ())[:1] == ("layers",):
                return ReplicaSharding(stages=shape[0], dims=self.dims)
        return UNSHARDED

    def _slice_leaf(
        self, path: str, shape: tuple[int, ...], ranks: tuple[int, ...]
    ) -> Slices:
        """Returns the shard of a leaf on the device at grid position `ranks`."""
        stage, expert_rank, zero_rank, tensor_rank, feature_rank = ranks
        names = self.dims.get(path, ())
        starts, sizes = [0] * len(shape), list(shape)

        def split(dim: int, num_shards: int, rank: int) -> None:
            """Narrows `dim` to the `rank`-th of `num_shards` equal parts."""
            sizes[dim] //= num_shards
            starts[dim] += rank * sizes[dim]

        if names[:1] == ("layers",):
            split(0, self.stages, stage)
        if "expert" in names:
            split(names.index("expert"), self.experts, expert_rank)
        for dim, name in enumerate(names):
            if name in TENSOR_DIMS and shape[dim] % self.tensor == 0:
                split(dim, self.tensor, tensor_rank)
                break
        if "features" in names:
            split(names.index("features"), self.features, feature_rank)
        # ZeRO subdivides the result, although its axis precedes `tensor` in the grid.
        divisible = [dim for dim, size in enumerate(sizes) if size % self.zero == 0]
        if divisible:
            split(max(divisible, key=lambda dim: sizes[dim]), self.zero, zero_rank)
        return tuple(slice(i, i + size) for i, size in zip(starts, sizes, strict=True))


UNSHARDED = ReplicaSharding()


class StrategyAxis(NamedTuple):
    """The mesh axis of a parallelism strategy. The defaults describe an unused one."""

    term: Any = None  # The strategy's settings, e.g. `Zero(stage=3)`.
    name: str = ""
    size: int = 1


def find_strategy(scheme: Scheme, cls: type) -> StrategyAxis:
    """Returns the axis on which `scheme` uses the strategy `cls`, e.g. `Zero`."""
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    for clause in scheme.parallelism:
        if isinstance(clause.strategy, cls):
            return StrategyAxis(clause.strategy, clause.axis, sizes[clause.axis])
    return StrategyAxis()


def make_replica_sharding(scheme: Scheme, dims: Tree | None) -> ReplicaSharding:
    """Returns the sharding implied by a scheme's parallelism strategies.

    Args:
        scheme: The user's declaration of the mesh and its strategies.
        dims: The parameter tree with a tuple of logical dim names at each leaf, or None
            if the model does not name its dims.
    """
    return ReplicaSharding(
        stages=find_strategy(scheme, Pipeline).size,
        experts=find_strategy(scheme, Expert).size,
        zero=find_strategy(scheme, Zero).size,
        tensor=find_strategy(scheme, Tensor).size,
        features=find_strategy(scheme, Features).size,
        dims={path: tuple(names) for path, names in walk_leaves(dims or {})},
    )


def take_slices(leaves: Leaves, slices: DeviceSlices) -> Leaves:
    """Returns views of one device's shard of each leaf."""
    return [leaf[index] for leaf, index in zip(leaves, slices, strict=True)]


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
