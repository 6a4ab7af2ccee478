"""Lets an optimizer work on whole matrices, although each device holds only shards.

Matrices that are cut alike form a stack. An all-to-all over each mesh axis that cuts
them trades the shards of all matrices for some whole ones, and a second one returns the
results. Each matrix is thus processed once, and the devices share the work:

    [B, rows / N, columns]  ->  [B / N, rows, columns]  ->  [B, rows / N, columns]

Zeros fill the stack up to a multiple of the number of devices. Gathering r leftovers
instead would cost every device r matrices of work, and for r > 2 more bytes too.

An axis that cuts only between matrices, as `pipeline` and `expert` do, sends nothing.

Cost, in values sent per step over an axis of N devices: 2 V (N-1)/N, for V values in a
device's stacks, zeros included.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.payloads.sharded_sums import (
    find_sharding_axes,
    sum_over_shards,
)
from diamond.compiler.exchange.wire import mesh_wire
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.padding import resize_array
from diamond.compiler.plan import MeshAxis, TensorSpec
from diamond.compiler.plan.scopes import OPTIMIZER_SCOPE, SCOPE

Arrays = Mapping[str, jax.Array]  # By the path of their parameter.
# The dims of a tensor that make a matrix's rows, and those that make its columns. Along
# all others, the tensor holds several matrices.
MatrixDims = tuple[Sequence[int], Sequence[int]]


class _LocalDim(NamedTuple):
    """A dim of a shard.

    Attributes:
        size: Its length in the shard.
        axes: The mesh axes that cut it, outermost first.
        length: Its length in the parameter, which has no padding.
    """

    size: int
    axes: tuple[str, ...]
    length: int


_Side = tuple[_LocalDim, ...]  # The rows or the columns of a matrix.


class ParamLayout:
    """How the mesh cuts the parameters that a device updates. By default, not at all.

    If it does, the methods must run inside `shard_map`. If `layers` names one for each
    tensor, no stack and no message joins two of them.

    Example:
        >>> arrays = {"w": jnp.ones((3, 2, 4))}  # Two matrices of 3 x 4.
        >>> count = lambda stack: stack * len(stack)
        >>> ParamLayout().map_matrices(count, arrays, {"w": ([0], [2])})["w"].max()
        Array(2., dtype=float32)
    """

    def __init__(
        self,
        axes: Sequence[MeshAxis] = (),
        tensors: Sequence[TensorSpec] = (),
        layers: Sequence[str] = (),
    ) -> None:
        self._layers = {t.path: name for t, name in zip(tensors, layers, strict=False)}
        self._groups = {
            a.name: DeviceGroup(a.name, a.size, f"{SCOPE}{a.name}.{OPTIMIZER_SCOPE}")
            for a in axes
        }
        self._sharded = {tensor.path: tensor for tensor in tensors if tensor.cuts}

    def get_whole_shape(self, path: str, shard: jax.Array) -> tuple[int, ...]:
        """Returns the shape of the parameter that `shard` is a part of."""
        return self._sharded[path].shape if path in self._sharded else shard.shape

    def select_rows(self, path: str, values: jax.Array) -> jax.Array:
        """Cuts one value for each index of a parameter's first dim like that dim."""
        for axis in self._sharded[path].cuts[0] if path in self._sharded else ():
            parts = values.reshape(self._groups[axis].size, -1)
            values = parts[jax.lax.axis_index(axis)]
        return values

    def map_matrices(
        self,
        function: Callable[[jax.Array], jax.Array],
        shards: Arrays,
        matrices: Mapping[str, MatrixDims],
    ) -> dict[str, jax.Array]:
        """Applies a function to whole matrices, and returns the shards of its results.

        Args:
            function: Maps each matrix of a stack `[count, rows, columns]` by itself,
                and keeps the shape. It may be given matrices of zeros.
            shards: Arrays that are cut like their parameters.
            matrices: How to read each of them.
        """
        stacks = defaultdict(list)
        for path, shard in shards.items():
            rows, columns = (self._merge_dims(path, shard, d) for d in matrices[path])
            stacks[rows, columns, shard.dtype, self._layers.get(path)].append(path)
        results = {}
        for (rows, columns, *_), paths in stacks.items():
            shape = [dim.size for dim in (*rows, *columns)]
            moved = [jnp.moveaxis(shards[p], *_move_last(matrices[p])) for p in paths]
            stack = jnp.concatenate([x.reshape(-1, *shape) for x in moved])
            stack = self._map_stack(function, stack, rows, columns)
            counts = [x.size // math.prod(shape) for x in moved]
            parts = jax.lax.split(stack, counts)
            for path, x, part in zip(paths, moved, parts, strict=True):
                dims, last = _move_last(matrices[path])
                results[path] = jnp.moveaxis(part.reshape(x.shape), last, dims)
        return results

    def sum_over_shards(
        self, partial_sums: Arrays, dims: Mapping[str, Sequence[int]]
    ) -> dict[str, jax.Array]:
        """Turns sums over some `dims` of shards into those over whole parameters."""
        cutting_axes = [
            tuple(axis for dim in dims[path] for axis in self._sharded[path].cuts[dim])
            if path in self._sharded
            else ()
            for path in partial_sums
        ]
        wires = [mesh_wire(group.axis, group.size) for group in self._groups.values()]
        sums = list(partial_sums.values())
        layers = list(map(self._layers.get, partial_sums))
        for layer in dict.fromkeys(layers):
            own = [x if layers[i] == layer else () for i, x in enumerate(cutting_axes)]
            for axis in find_sharding_axes(wires, own):
                with jax.named_scope(self._groups[axis.wire.axis].scope):
                    sums = sum_over_shards(sums, [axis])
        return dict(zip(partial_sums, sums, strict=True))

    def _merge_dims(self, path: str, shard: jax.Array, dims: Sequence[int]) -> _Side:
        """Describes one side of a matrix in the fewest dims, so that more are alike."""
        merged: list[_LocalDim] = []
        for dim in dims:
            axes = self._sharded[path].cuts[dim] if path in self._sharded else ()
            size, length = shard.shape[dim], self.get_whole_shape(path, shard)[dim]
            if merged and not axes:
                outer = merged.pop()
                size, axes, length = (
                    outer.size * size,
                    outer.axes,
                    outer.length * length,
                )
            merged.append(_LocalDim(size, axes, length))
        return tuple(merged)

    def _map_stack(
        self,
        function: Callable[[jax.Array], jax.Array],
        stack: jax.Array,
        rows: _Side,
        columns: _Side,
    ) -> jax.Array:
        """Applies `function` to the whole matrices of `[count, *rows, *columns]`."""
        # The innermost axis of a dim holds neighboring shards, so it joins them first.
        cuts = [
            (self._groups[axis], index)
            for index, dim in enumerate((*rows, *columns), start=1)
            for axis in reversed(dim.axes)
        ]
        count = len(stack)
        num_zeros = -count % math.prod(group.size for group, _ in cuts)
        stack = jnp.pad(stack, [(0, num_zeros)] + [(0, 0)] * (stack.ndim - 1))
        for group, index in cuts:
            stack = _all_to_all(group, stack, split_dim=0, concat_dim=index)
        whole = resize_array(stack, tuple(dim.length for dim in (*rows, *columns)))
        num_rows = math.prod(dim.length for dim in rows)
        whole = function(whole.reshape(len(whole), num_rows, -1)).reshape(whole.shape)
        stack = resize_array(whole, stack.shape)
        for group, index in reversed(cuts):
            stack = _all_to_all(group, stack, split_dim=index, concat_dim=0)
        return stack[:count]


def _all_to_all(
    group: DeviceGroup, x: jax.Array, split_dim: int, concat_dim: int
) -> jax.Array:
    # XLA's CPU compiler (jax 0.10.2) simplifies each device's part by itself, and then
    # rejects its own program if the zeros get another memory layout than the matrices.
    return group.all_to_all(jax.lax.optimization_barrier(x), split_dim, concat_dim)


def _move_last(matrix: MatrixDims) -> tuple[Sequence[int], Sequence[int]]:
    """Returns the arguments of `moveaxis` that put the rows and the columns last."""
    dims = (*matrix[0], *matrix[1])
    return dims, tuple(range(-len(dims), 0))
