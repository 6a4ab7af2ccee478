"""Array layouts and order-preserving means for the NumPy reference engine.

A parameter-shaped value, such as a gradient, has three interchangeable forms:

    Tree    a nested dict of arrays, as the model and the optimizer expect
    Leaves  the same arrays as a list, in sorted key order, as codecs expect
    Vector  the leaves raveled and concatenated, shape [num_params], for update rules

The engine simulates several model replicas (members), so a `list[Vector]` or
`list[Leaves]` normally has one entry per member.

Means over members add in rank order, in the dtype of the inputs, and multiply by 1/N
because XLA rewrites a division that way. The last bit matters: a quantizer downstream
can turn it into a difference of a full quantization step.
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
Tree = dict[str, Any]
Leaves = list[Array]
Vector = NDArray[Any]
LeafIndices = tuple[int, ...]  # Positions in a `Leaves` list.
_FROZEN_DTYPES = np.uint8, jax.numpy.bfloat16


class Layout(NamedTuple):
    """Paths and shapes of the leaves packed in a vector, in packing order."""

    paths: tuple[str, ...]  # Dict keys joined by "/".
    shapes: tuple[tuple[int, ...], ...]

    def select(self, indices: LeafIndices) -> Layout:
        """Returns the layout restricted to the leaves at `indices`."""
        paths = tuple(self.paths[k] for k in indices)
        return Layout(paths, tuple(self.shapes[k] for k in indices))


def get_layout(tree: Tree) -> Layout:
    """Lists the paths and shapes of a tree's leaves.

    Example:
        >>> get_layout({"b": np.ones(2), "a": {"c": np.ones((1, 3))}})
        Layout(paths=('a/c', 'b'), shapes=((1, 3), (2,)))
    """
    leaves = list(walk_leaves(tree))
    paths = tuple(path for path, _ in leaves)
    return Layout(paths, tuple(np.shape(leaf) for _, leaf in leaves))


def flatten(tree: Tree) -> Vector:
    """Packs a tree into a vector of shape `[num_params]`.

    Frozen parameters in few bits take the type of the others, which holds them exactly.

    Raises:
        ValueError: If those others have different dtypes, which concatenation would
            silently promote.
    """
    leaves = [np.asarray(leaf) for _, leaf in walk_leaves(tree)]
    dtypes = sorted({str(x.dtype) for x in leaves if x.dtype not in _FROZEN_DTYPES})
    if len(dtypes) > 1:
        raise ValueError(f"expected parameters of a single dtype, got {dtypes}")
    return join_leaves([np.asarray(x, dtypes[0] if dtypes else None) for x in leaves])


def join_leaves(leaves: Sequence[Array]) -> Vector:
    """Ravels each leaf in row-major order and concatenates the results."""
    return np.concatenate([leaf.ravel() for leaf in leaves])


def split_leaves(vector: Vector, layout: Layout) -> Leaves:
    """Splits a vector into views shaped by `layout`, inverting `join_leaves`.

    Example:
        >>> split_leaves(np.arange(3.0), Layout(("a", "b"), ((1, 2), (1,))))
        [array([[0., 1.]]), array([2.])]
    """
    offsets = itertools.accumulate(map(math.prod, layout.shapes), initial=0)
    spans = zip(itertools.pairwise(offsets), layout.shapes, strict=True)
    return [vector[start:stop].reshape(shape) for (start, stop), shape in spans]


def mask_leaves(layout: Layout, leaf_indices: LeafIndices) -> Vector:
    """Returns a mask over the packed vector that is True in the selected leaves.

    Example:
        >>> mask_leaves(Layout(("a", "b", "c"), ((2,), (1,), (2,))), (0, 2)).tolist()
        [True, True, False, True, True]
    """
    shapes = enumerate(layout.shapes)
    return join_leaves([np.full(shape, k in leaf_indices) for k, shape in shapes])


def unflatten(vector: Vector, like: Tree) -> Tree:
    """Unpacks a vector into a tree with the keys and shapes of `like`.

    Example:
        >>> unflatten(np.arange(3.0), {"b": np.ones(2), "a": np.ones(1)})
        {'a': array([0.]), 'b': array([1., 2.])}
    """
    leaves = split_leaves(vector, get_layout(like))
    for i, (_, old) in enumerate(walk_leaves(like)):
        # A mean of equal values may be off in its last bit.
        if old.dtype == np.uint8:
            leaves[i] = np.rint(leaves[i])
        if old.dtype in _FROZEN_DTYPES:
            leaves[i] = leaves[i].astype(old.dtype)
    tree: Tree = jax.tree.unflatten(jax.tree.structure(like), leaves)
    return tree


def walk_leaves(tree: Tree, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields `(path, leaf)` in sorted key order. Anything but a dict is a leaf.

    Example:
        >>> dict(walk_leaves({"out": {"w": ("mlp", "embed")}}))
        {'out/w': ('mlp', 'embed')}
    """
    for key in sorted(tree):
        if isinstance(tree[key], dict):
            yield from walk_leaves(tree[key], f"{prefix}{key}/")
        else:
            yield f"{prefix}{key}", tree[key]


def nest(paths: Sequence[str], leaves: Leaves) -> Tree:
    """Builds the tree that has these paths and leaves.

    Example:
        >>> nest(["out/w"], [np.ones(1)])
        {'out': {'w': array([1.])}}
    """
    tree: Tree = {}
    for path, leaf in zip(paths, leaves, strict=True):
        *parents, name = path.split("/")
        node = tree
        for parent in parents:
            node = node.setdefault(parent, {})
        node[name] = leaf
    return tree


def average(values: Sequence[Array]) -> Array:
    """Returns the mean of N arrays, scaled first so that the sum does not overflow.

    Example:
        >>> average([np.array([1.0, 2.0]), np.array([3.0, 6.0])])
        array([2., 4.])
    """
    return sum_in_order([value * (1 / len(values)) for value in values])


def average_decoded(values: Sequence[Array]) -> Array:
    """Returns the mean of N decompressed arrays.

    This differs from `average` only in rounding: 1/N is applied after the sum.

    Example:
        >>> average_decoded([np.array([1.0, 2.0]), np.array([3.0, 6.0])])
        array([2., 4.])
    """
    # Dividing by the next power of two >= N is exact and keeps the sum from
    # overflowing.
    power = 2.0 ** (len(values) - 1).bit_length()
    total = sum_in_order([value * (1 / power) for value in values])
    return np.asarray(total * (power * (1 / len(values))))


def average_parts(values: Sequence[Array]) -> Array:
    """Averages losses or gradients over equally sized parts of one member's batch.

    Unlike the means over members, this divides after summing, which rounds differently.
    """
    return sum_in_order(values) / len(values)


def sum_in_order(values: Sequence[Array]) -> Array:
    """Adds arrays left to right, whereas `np.sum` may add them pairwise."""
    return np.asarray(sum(values[1:], start=values[0]))


def average_leaves(values: Sequence[Leaves]) -> Leaves:
    """Averages `values[member][leaf]` over the members, leaf by leaf."""
    return [average(per_member) for per_member in zip(*values, strict=True)]


def add_residuals(
    values: Sequence[Array], residuals: Sequence[Array | None]
) -> list[Array]:
    """Adds each member's error feedback residual to its value, unless it is None."""
    return [v if e is None else v + e for v, e in zip(values, residuals, strict=True)]
