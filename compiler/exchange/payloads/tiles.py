"""Cuts tensors into tiles, and batches the tiles of equal shape.

A tensor counts as a matrix of inputs by outputs, or as a stack of such matrices. Each
side of a tile is the largest divisor of the matrix's side up to a limit, so no tile is
padded. A vector is a matrix of one row.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from diamond.compiler.exchange.contract import Leaves
from diamond.compiler.plan import EXPERT_DIM, LAYERS, TensorSpec

# So many values, and their keys or sums, fit in the second-level cache of a CPU.
_CHUNK_SIZE = 2**16
# See `batch_tiles`.
_LARGE_SIZE, _MAX_LARGE_TENSORS = 2**20, 8
_STACKING_DIMS = (LAYERS, EXPERT_DIM)
# A tensor with no other dims than these is the bias of a projection.
_OUTPUT_DIMS = frozenset({"qkv", "kv", "gate", "heads", "kv_heads", "head_dim", "mlp"})


class Tiling(NamedTuple):
    """The tiles of one tensor: `rows` by `columns` of them, `height` by `width` each.

    The matrices of a stack lie one below the other, and no tile spans two.
    """

    rows: int
    height: int
    columns: int
    width: int

    @property
    def num_tiles(self) -> int:
        """Number of tiles in the tensor."""
        return self.rows * self.columns

    @property
    def size(self) -> int:
        """Number of values in a tile."""
        return self.height * self.width


def find_tiling(tensor: TensorSpec, max_side: int) -> Tiling:
    """Returns the tiles of a tensor that is not empty.

    Example:
        >>> dims = ("embed", "qkv", "heads", "head_dim")
        >>> find_tiling(TensorSpec("qkv", (96, 3, 4, 32), "float32", dims), 64)
        Tiling(rows=2, height=48, columns=6, width=64)
    """
    shape, dims = tensor.shape, tensor.dims
    while dims and dims[0] in _STACKING_DIMS:
        shape, dims = shape[1:], dims[1:]
    if sides := tensor.role and tensor.role.find_sides(tensor.shape):
        shape, num_inputs = sides, sides[0]
    elif len(shape) < 2 or (dims and _OUTPUT_DIMS.issuperset(dims)):
        num_inputs = 1
    elif dims[:1] in (("embed",), ("outputs",)):  # PyTorch's matrix is transposed.
        num_inputs = shape[0]
    else:
        num_inputs = math.prod(shape[:-1])
    num_outputs = math.prod(shape) // num_inputs
    height, width = (find_divisor(n, max_side) for n in (num_inputs, num_outputs))
    rows = math.prod(tensor.shape) // (num_outputs * height)
    return Tiling(rows, height, num_outputs // width, width)


def find_divisor(number: int, limit: int) -> int:
    """Returns the largest divisor of `number` up to `limit`.

    Example:
        >>> find_divisor(50257, 64), find_divisor(257, 64)
        (29, 1)
    """
    return next(d for d in range(min(number, limit), 0, -1) if number % d == 0)


class Batch(NamedTuple):
    """Tensors whose tiles have one shape and dtype, and are processed as one *grid*.

    A grid is an array `[rows, height, columns, width]`. That of a single tensor is the
    tensor itself. The tiles of several are copied into one column.

    Attributes:
        tilings: The tiles of each tensor, by the index of its leaf.
    """

    tilings: Mapping[int, Tiling]

    @property
    def tile_counts(self) -> tuple[int, ...]:
        """Number of tiles of each tensor."""
        return tuple(tiling.num_tiles for tiling in self.tilings.values())

    @property
    def tiling(self) -> Tiling:
        """The shape of the grid."""
        first, *others = self.tilings.values()
        return (
            first._replace(rows=sum(self.tile_counts), columns=1) if others else first
        )

    def to_grid(self, leaves: Leaves) -> jax.Array:
        """Returns the grid of the batch's leaves."""
        grids = [leaves[index].reshape(t) for index, t in self.tilings.items()]
        if len(grids) == 1:
            return jnp.asarray(grids[0])
        return jnp.concatenate(list(map(_list_tiles, grids))).reshape(self.tiling)

    def to_leaves(self, grid: jax.Array, like: Leaves) -> dict[int, jax.Array]:
        """Inverts `to_grid`, and returns the tensors by the index of their leaf."""
        parts = [grid]
        if len(self.tilings) > 1:
            parts = jnp.split(grid, np.cumsum(self.tile_counts)[:-1])
            parts = list(map(_arrange_tiles, parts, self.tilings.values()))
        pairs = zip(self.tilings, parts, strict=True)
        return {index: part.reshape(like[index].shape) for index, part in pairs}


def batch_tiles(
    tensors: Sequence[TensorSpec], leaves: Leaves, max_side: int
) -> list[Batch]:
    """Groups the leaves that are not None, which `tensors` describes, into batches.

    Each batch adds to the time of compiling, and each tensor that shares one is copied.
    So only the few tensors that are large and dominate the model have their own.
    """
    present = {index: leaf for index, leaf in enumerate(leaves) if leaf is not None}
    total = sum(leaf.size for leaf in present.values())
    groups: dict[object, dict[int, Tiling]] = defaultdict(dict)
    for index, leaf in present.items():
        tiling = find_tiling(tensors[index], max_side)
        is_large = leaf.size >= max(_LARGE_SIZE, total / _MAX_LARGE_TENSORS)
        key = index if is_large else (tiling.height, tiling.width, leaf.dtype)
        groups[key][index] = tiling
    return list(map(Batch, groups.values()))


def map_tiles(
    function: Callable[..., tuple[jax.Array | None, Any]],
    tiling: Tiling,
    grid: jax.Array | None,
    *arrays: Any,
) -> tuple[Any, Any]:
    """Applies a function that treats tiles separately, to a few at a time on a CPU.

    Args:
        function: `(tiles, *arrays) -> (tiles, arrays)`. Tiles are `[num_tiles,
            height, width]`, or None.
        tiling: The shape of the grids.
        grid: Provides the tiles, if the function reads any.
        *arrays: Pytrees of arrays `[..., num_tiles, n]`.

    Returns:
        The grid of the resulting tiles or None, and the resulting arrays.
    """

    def apply(grid: jax.Array | None, arrays: Any, shape: Tiling = tiling) -> Any:
        tiles, results = function(None if grid is None else _list_tiles(grid), *arrays)
        return None if tiles is None else _arrange_tiles(tiles, shape), results

    max_tiles = max(1, _CHUNK_SIZE // tiling.size)
    if tiling.num_tiles <= max_tiles:
        return tuple(apply(grid, arrays))
    # The tiles of a chunk are consecutive: a part of one row, or whole rows.
    columns = find_divisor(tiling.columns, max_tiles)
    rows = max_tiles // columns if columns == tiling.columns else 1
    chunk = tiling._replace(rows=rows, columns=columns)

    # Traced once, for the loop's shapes and for an accelerator.
    apply_to_all = jax.jit(apply, inline=True)

    def loop(grid: jax.Array | None, arrays: Any) -> Any:
        def fill(index: jax.Array, results: Any) -> Any:
            # The last chunk may overlap the one before it.
            n = chunk.num_tiles
            first = jnp.minimum(index * n, tiling.num_tiles - n).astype(jnp.int32)
            per_row, zero = np.int32(tiling.columns), np.int32(0)
            corner = lax.div(first, per_row), zero, lax.rem(first, per_row), zero
            new_grid, new_arrays = apply(
                jax.tree.map(lambda x: lax.dynamic_slice(x, corner, chunk), grid),
                jax.tree.map(
                    lambda x: lax.dynamic_slice_in_dim(x, first, n, -2), arrays
                ),
                chunk,
            )
            put_tiles = partial(lax.dynamic_update_slice, start_indices=corner)
            put_rows = partial(
                lax.dynamic_update_slice_in_dim, start_index=first, axis=-2
            )
            return (
                jax.tree.map(put_tiles, results[0], new_grid),
                jax.tree.map(put_rows, results[1], new_arrays),
            )

        shapes = jax.eval_shape(apply_to_all, grid, arrays)
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
        return lax.fori_loop(0, -(-tiling.num_tiles // chunk.num_tiles), fill, zeros)

    # An accelerator needs all tiles at once to be busy.
    return tuple(lax.platform_dependent(grid, arrays, cpu=loop, default=apply_to_all))


def add_to_grid(grid: jax.Array, indices: jax.Array, values: jax.Array) -> jax.Array:
    """Adds `values` at distinct `indices` of each tile, both `[num_tiles, k]`."""
    rows, height, columns, width = map(np.int32, grid.shape)
    tiles = jnp.arange(len(indices), dtype=jnp.int32)[:, None]
    row = lax.div(tiles, columns) * height + lax.div(indices, width)
    column = lax.rem(tiles, columns) * width + lax.rem(indices, width)
    places = grid.reshape(rows * height, -1).at[row, column]
    added = places.add(values, unique_indices=True, wrap_negative_indices=False)
    return added.reshape(grid.shape)


def _list_tiles(grid: jax.Array) -> jax.Array:
    """Returns the tiles of a grid row by row, `[num_tiles, height, width]`."""
    _, height, _, width = grid.shape
    return grid.swapaxes(1, 2).reshape(-1, height, width)


def _arrange_tiles(tiles: jax.Array, tiling: Tiling) -> jax.Array:
    """Inverts `_list_tiles`."""
    rows, height, columns, width = tiling
    return tiles.reshape(rows, columns, height, width).swapaxes(1, 2)


def transform_tiles(tiles: jax.Array, *, inverse: bool = False) -> jax.Array:
    """Applies the orthonormal DCT-II, or its inverse, along both sides of each tile.

    Example:
        >>> round(float(transform_tiles(jnp.ones((1, 2, 2)))[0, 0, 0]), 3)
        2.0
    """
    _, height, width = tiles.shape
    for side, formula in ((width, "thw,fw->thf"), (height, "thw,fh->tfw")):
        if side > 1:
            basis = _make_cosines(side)
            matrix = jnp.asarray(basis.T if inverse else basis, tiles.dtype)
            # Accelerators would round to 16 bits, and feedback would not see the error.
            tiles = jnp.einsum(formula, tiles, matrix, precision="highest")
    return tiles


def _make_cosines(side: int) -> np.ndarray:
    """Returns the DCT's basis, `[frequency, position]`."""
    steps = np.arange(side)
    cosines = np.cos(np.pi / side * np.outer(steps, steps + 0.5))
    return np.asarray(cosines * np.sqrt(np.where(steps, 2, 1) / side)[:, None])
