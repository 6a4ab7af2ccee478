"""Parameter trees as flat vectors.

A tree is a nested dict of arrays. A vector contains its leaves in the order of the
sorted keys, each row-major.

Exchanges take a list of leaves per member, in tree order and with their own shapes.
Sums are computed in the order of the members, in the type of the values, and a mean
multiplies by 1/N.
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.reference import noise
from diamond.runtime.reference.noise import Stream

Tree = dict[str, Any]  # nested dicts of arrays
Vector = NDArray[Any]
LeafIndices = tuple[int, ...]


class Layout(NamedTuple):
    """The leaves of a vector, in order."""

    paths: tuple[str, ...]  # keys joined by "/"
    shapes: tuple[tuple[int, ...], ...]

    def select(self, leaves: LeafIndices) -> "Layout":
        """Returns the layout of some of the leaves."""
        return Layout(
            tuple(self.paths[k] for k in leaves), tuple(self.shapes[k] for k in leaves)
        )


def get_layout(tree: Tree) -> Layout:
    """Lists the paths and shapes of a tree's leaves.

    Example:
        >>> get_layout({"b": np.ones(2), "a": {"c": np.ones((1, 3))}})
        Layout(paths=('a/c', 'b'), shapes=((1, 3), (2,)))
    """
    leaves = list(_walk(tree, ()))
    return Layout(
        tuple("/".join(path) for path, _ in leaves),
        tuple(np.shape(leaf) for _, leaf in leaves),
    )


def flatten(tree: Tree) -> Vector:
    """Concatenates the leaves of a tree to one vector.

    Raises:
        ValueError: If the leaves are not all of one type.
    """
    leaves = [np.asarray(leaf) for _, leaf in _walk(tree, ())]
    dtypes = sorted({str(leaf.dtype) for leaf in leaves})
    if len(dtypes) > 1:
        raise ValueError(f"expected parameters of one type, not {dtypes}")
    return join_leaves(leaves)


def join_leaves(leaves: Sequence[Vector]) -> Vector:
    """Concatenates leaves to one vector."""
    return np.concatenate([leaf.ravel() for leaf in leaves])


def split_leaves(vector: Vector, layout: Layout) -> list[Vector]:
    """Splits a vector into leaves with their own shapes; the inverse of `join_leaves`.

    Example:
        >>> split_leaves(np.arange(3.0), Layout(("a", "b"), ((1, 2), (1,))))
        [array([[0., 1.]]), array([2.])]
    """
    stops = np.cumsum([0, *map(math.prod, layout.shapes)])
    pieces = [vector[a:b] for a, b in itertools.pairwise(stops)]
    return [p.reshape(s) for p, s in zip(pieces, layout.shapes, strict=True)]


def coordinates(layout: Layout, leaf_indices: LeafIndices) -> Vector:
    """Returns the indices of some leaves' values in the vector of all leaves.

    Example:
        >>> coordinates(Layout(("a", "b", "c"), ((2,), (1,), (2,))), (0, 2))
        array([0, 1, 3, 4])
    """
    numbers = np.arange(sum(map(math.prod, layout.shapes)))
    leaves = split_leaves(numbers, layout)
    return join_leaves([leaves[k] for k in leaf_indices])


def unflatten(vector: Vector, like: Tree) -> Tree:
    """Splits a vector into a tree with the keys and shapes of another one.

    Example:
        >>> unflatten(np.arange(3.0), {"b": np.ones(2), "a": np.ones(1)})
        {'a': array([0.]), 'b': array([1., 2.])}
    """
    return _take(iter(split_leaves(vector, get_layout(like))), like)


def _take(leaves: Iterator[Vector], like: Tree) -> Tree:
    tree: Tree = {}
    for key in sorted(like):
        child = like[key]
        tree[key] = _take(leaves, child) if isinstance(child, dict) else next(leaves)
    return tree


def _walk(
    tree: Tree, path: tuple[str, ...]
) -> Iterator[tuple[tuple[str, ...], Vector]]:
    for key in sorted(tree):
        child, child_path = tree[key], (*path, str(key))
        if isinstance(child, dict):
            yield from _walk(child, child_path)
        else:
            yield child_path, child


Array = NDArray[Any]
Leaves = list[Array]


@dataclass(frozen=True, slots=True)
class ExchangeContext:
    """The common context of an exchange.

    Attributes:
        axis: Name of the axis.
        paths: The path of each leaf, its keys joined by "/".
        count: Number of earlier exchanges of this phase.
        b1: b1 of Adam, for `onebit`; None for other optimizers.
        seed: The seed of the run.
        outer_rank: Index of the group along the outer axes.
    """

    axis: str
    paths: tuple[str, ...]
    count: int
    b1: float | None = None
    seed: int = 0
    outer_rank: int = 0

    def derive_seed(self, use: Stream) -> int:
        """Returns the seed for a use of random numbers."""
        return noise.derive_seed(use, self.axis, self.seed, self.outer_rank)


def average(values: Sequence[Array]) -> Array:
    """Returns sum_i v_i (1/N), scaled first so that the sum does not overflow.

    Example:
        >>> average([np.array([1.0, 2.0]), np.array([3.0, 6.0])])
        array([2., 4.])
    """
    return sum_in_order([value * (1 / len(values)) for value in values])


def average_decoded(values: Sequence[Array]) -> Array:
    """Returns (sum_i v_i) (1/N), the mean of decoded values.

    Example:
        >>> average_decoded([np.array([1.0, 2.0]), np.array([3.0, 6.0])])
        array([2., 4.])
    """
    # Scaling by a power of two is exact, and avoids overflow in the sum.
    power = 2.0 ** (len(values) - 1).bit_length()
    total = sum_in_order([value * (1 / power) for value in values])
    return np.asarray(total * (power * (1 / len(values))))


def sum_in_order(values: Sequence[Array]) -> Array:
    """Adds arrays in the order of the members."""
    total = values[0]
    for value in values[1:]:
        total = total + value
    return np.asarray(total)
