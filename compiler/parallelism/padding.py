"""Adds and removes the zeros that let any number of devices share a parameter.

JAX shards an array only into equal parts. If N devices share a dim of length n that N
does not divide, each holds ceil(n/N) indices, and the state's array ends with zeros
along that dim. No step changes them, and they stay inside the state: the model, the
checkpoints and the results have the parameter's *true* shape.

A parameter thus has up to three shapes, since ZeRO stages 1 and 2 shard only updates:

    true     as the model declares it
    stored   as `State.params` has it
    owned    as the optimizer's state and the running average have it
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.parallelism.sharding import drop_gathered_axes
from diamond.compiler.plan import Plan, TensorSpec, to_local_tensor

Shape = tuple[int, ...]
Tree = Any


class ParamShapes(NamedTuple):
    """The three shapes of a parameter, without any dims of replicas."""

    true: Shape
    stored: Shape
    owned: Shape


class Padding(NamedTuple):
    """Converts the arrays of a model or of a state between their shapes.

    An array belongs to the parameter whose path ends its own, as `optimizer/0/mu/w`
    does to `w`. It may have further leading dims, and may be only a shape. Any other
    array passes through.

    Attributes:
        shapes: Those of every parameter by its path, or nothing if none is padded.

    Example:
        >>> padding = Padding({"w": ParamShapes((2,), (3,), (3,))})
        >>> padding.to_stored({"w": np.ones((1, 2))})["w"].tolist()
        [[1.0, 1.0, 0.0]]
        >>> padding.find_true_shape("optimizer/0/mu/w", (3,))
        (2,)
    """

    shapes: Mapping[str, ParamShapes] = {}

    def to_true(self, tree: Tree) -> Tree:
        """Removes all padding. Along a padded dim, the result is not sharded."""
        return self._resize(tree, lambda shapes: shapes.true)

    def to_stored(self, tree: Tree) -> Tree:
        """Gives the arrays the shapes that `State.params` has."""
        return self._resize(tree, lambda shapes: shapes.stored)

    def to_owned(self, tree: Tree) -> Tree:
        """Gives the arrays the shapes that the optimizer's state has."""
        return self._resize(tree, lambda shapes: shapes.owned)

    def find_true_shape(self, name: str, shape: Shape) -> Shape:
        """Returns the shape without padding of the array with this `/`-joined path."""
        return self._find_shape(name, shape, lambda shapes: shapes.true)

    def _find_shape(
        self, name: str, shape: Shape, select: Callable[[ParamShapes], Shape]
    ) -> Shape:
        keys = name.split("/")
        # The longest path that fits decides, since `kernel` also ends `head/kernel`.
        for start in range(len(keys)):
            if shapes := self.shapes.get("/".join(keys[start:])):
                first = len(shape) - len(shapes.true)
                if shape[first:] in shapes:
                    return (*shape[:first], *select(shapes))
        return shape

    def _resize(self, tree: Tree, select: Callable[[ParamShapes], Shape]) -> Tree:
        def resize(keys: Any, x: Any) -> Any:
            name = jax.tree_util.keystr(keys, simple=True, separator="/")
            return resize_array(x, self._find_shape(name, np.shape(x), select))

        return jax.tree.map_with_path(resize, tree) if self.shapes else tree


NO_PADDING = Padding()


def find_padding(plan: Plan) -> Padding:
    """Returns how the state of a plan pads its parameters."""
    sizes = plan.axis_sizes
    shapes = {
        tensor.path: ParamShapes(
            tensor.shape,
            find_padded_shape(drop_gathered_axes(tensor, plan.axes), sizes),
            find_padded_shape(tensor, sizes),
        )
        for tensor in plan.tensors
    }
    is_padded = any(each.true != each.owned for each in shapes.values())
    return Padding(shapes) if is_padded else NO_PADDING


def find_padded_shape(tensor: TensorSpec, axis_sizes: Mapping[str, int]) -> Shape:
    """Returns the shape of the array that has all shards of a tensor.

    Example:
        >>> tensor = TensorSpec("w", (8, 6), "float32", cuts=(("gpu",), ()))
        >>> find_padded_shape(tensor, {"gpu": 3})
        (9, 6)
    """
    if not tensor.cuts:
        return tensor.shape
    shard = to_local_tensor(tensor, axis_sizes).shape
    counts = (math.prod(axis_sizes[axis] for axis in axes) for axes in tensor.cuts)
    return tuple(size * count for size, count in zip(shard, counts, strict=True))


def resize_array(x: Any, shape: Shape) -> Any:
    """Cuts off the end of each of the last dims, or appends zeros, to get `shape`.

    Example:
        >>> resize_array(np.ones((1, 3)), (2,)).tolist()
        [[1.0, 1.0]]
    """
    shape = (*np.shape(x)[: np.ndim(x) - len(shape)], *shape)
    if np.shape(x) == shape:
        return x
    if isinstance(x, jax.ShapeDtypeStruct):
        return jax.ShapeDtypeStruct(shape, x.dtype)  # Its sharding may not fit.
    kept = x[tuple(map(slice, shape))]
    widths = [(0, new - old) for new, old in zip(shape, kept.shape, strict=True)]
    pad = np.pad if isinstance(x, np.ndarray) else jnp.pad
    return kept if kept.shape == shape else pad(kept, widths)


def clear_padding(
    shards: Sequence[Any],
    tensors: Sequence[TensorSpec],
    axis_sizes: Mapping[str, int],
    find_rank: Callable[[str], jax.Array] = jax.lax.axis_index,
) -> list[Any]:
    """Sets the padding of a device's shards to zero. Must run inside `shard_map`.

    A codec such as `sign` decodes a zero to another value, and a user's rule may
    compute anything. That must not reach a norm or the next exchange.

    Args:
        shards: An array for each of `tensors`.
        tensors: Their true shapes and their sharding.
        axis_sizes: The size of each mesh axis, by name.
        find_rank: Returns the device's index along a mesh axis.
    """

    def clear(x: jax.Array, tensor: TensorSpec) -> jax.Array:
        padded = find_padded_shape(tensor, axis_sizes)
        for dim, length in enumerate(tensor.shape):
            if padded[dim] == length:
                continue
            rank: Any = 0
            for axis in tensor.cuts[dim]:  # The first axis varies slowest.
                rank = rank * axis_sizes[axis] + find_rank(axis)
            indices = jax.lax.broadcasted_iota(jnp.int32, x.shape, dim)
            x = jnp.where(rank * x.shape[dim] + indices < length, x, x.dtype.type(0))
        return x

    return [clear(x, tensor) for x, tensor in zip(shards, tensors, strict=True)]
