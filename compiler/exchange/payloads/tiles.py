"""Cuts tensors into tiles, and batches the tiles of equal shape.

A tensor counts as a matrix of inputs by outputs, or as a stack of such matrices. Each
side of a tile is the largest divisor of the matrix's side up to a limit, so no tile is
padded. A vector is a matrix of one row.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.exchange.contract import Leaves
from diamond.compiler.plan import TensorSpec

_STACKING_DIMS = ("layers", "expert")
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
    if len(shape) < 2 or (dims and _OUTPUT_DIMS.issuperset(dims)):
        num_inputs = 1
    else:
        num_inputs = shape[0] if dims[:1] == ("embed",) else math.prod(shape[:-1])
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
    """Tensors whose tiles have one shape and dtype, and are processed as one array.

    Attributes:
        tilings: The tiles of each tensor, by the index of its leaf.
        height: Rows of a tile.
        width: Columns of a tile.
    """

    tilings: Mapping[int, Tiling]
    height: int
    width: int

    @property
    def size(self) -> int:
        """Number of values in a tile."""
        return self.height * self.width

    @property
    def tile_counts(self) -> tuple[int, ...]:
        """Number of tiles of each tensor."""
        return tuple(tiling.num_tiles for tiling in self.tilings.values())

    def cut(self, leaves: Leaves) -> jax.Array:
        """Returns the tiles of the batch's leaves, `[num_tiles, size]`."""
        return jnp.concatenate(
            [
                leaves[index].reshape(tiling).swapaxes(1, 2).reshape(-1, self.size)
                for index, tiling in self.tilings.items()
            ]
        )

    def join(self, tiles: jax.Array, like: Leaves) -> dict[int, jax.Array]:
        """Inverts `cut`, and returns the tensors by the index of their leaf."""
        parts = jnp.split(tiles, np.cumsum(self.tile_counts)[:-1])
        return {
            index: part.reshape(t.rows, t.columns, t.height, t.width)
            .swapaxes(1, 2)
            .reshape(like[index].shape)
            for part, (index, t) in zip(parts, self.tilings.items(), strict=True)
        }


def batch_tiles(
    tensors: Sequence[TensorSpec], leaves: Leaves, max_side: int
) -> list[Batch]:
    """Groups the leaves that are not None, which `tensors` describes, into batches."""
    groups: dict[tuple[int, int, str], dict[int, Tiling]] = defaultdict(dict)
    for index, leaf in enumerate(leaves):
        if leaf is not None:
            tiling = find_tiling(tensors[index], max_side)
            groups[tiling.height, tiling.width, str(leaf.dtype)][index] = tiling
    return [Batch(group, height, width) for (height, width, _), group in groups.items()]


def transform_tiles(
    tiles: jax.Array, height: int, width: int, *, inverse: bool = False
) -> jax.Array:
    """Applies the orthonormal DCT-II, or its inverse, along both sides of each tile.

    Example:
        >>> round(float(transform_tiles(jnp.ones((1, 4)), 2, 2)[0, 0]), 3)
        2.0
    """
    result = tiles.reshape(-1, height, width)
    for side, formula in ((width, "thw,fw->thf"), (height, "thw,fh->tfw")):
        if side > 1:
            basis = _make_cosines(side)
            matrix = jnp.asarray(basis.T if inverse else basis, tiles.dtype)
            # Accelerators would round to 16 bits, and feedback would not see the error.
            result = jnp.einsum(formula, result, matrix, precision="highest")
    return result.reshape(tiles.shape)


def _make_cosines(side: int) -> np.ndarray:
    """Returns the DCT's basis, `[frequency, position]`."""
    steps = np.arange(side)
    cosines = np.cos(np.pi / side * np.outer(steps, steps + 0.5))
    return np.asarray(cosines * np.sqrt(np.where(steps, 2, 1) / side)[:, None])
