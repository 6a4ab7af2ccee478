"""Says where a model keeps the parameters of its *blocks*, its repeated layers.

Most models have a list, so the path `model/layers` stands for the subtrees
`model/layers/0`, `model/layers/1` and so on. Others have their blocks beside other
layers, spread over several lists, or stacked for a `scan`. Their path is a `BlockMap`.
`group_blocks` turns such a tree into one with a list, and `ungroup_blocks` restores it.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Self

import jax
import jax.numpy as jnp
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

Keys = tuple[str, ...]  # The keys that lead to an array of a tree.
RowFn = Callable[[Any, int, int], Any]  # `(stack, dim, index) -> row`


class BlockParameter(NamedTuple):
    """One parameter that every block has.

    Attributes:
        places: Where each block has it. The first place is its name within a block.
        dim: The dim that counts the blocks, if all places are one stacked array.
    """

    places: tuple[Keys, ...]
    dim: int | None = None


class BlockMap(str):
    """The path of a list that the model lacks, with the parameters that belong there.

    The text is a top-level key that the model does not use. A pipeline keeps its stack
    of blocks under that key, as it does under the path of a real list.
    """

    parameters: tuple[BlockParameter, ...]

    def __new__(cls, path: str, parameters: tuple[BlockParameter, ...] = ()) -> Self:
        """Returns `path`, with the attribute `parameters`."""
        self = super().__new__(cls, path)
        self.parameters = parameters
        return self

    @functools.cached_property
    def by_name(self) -> dict[str, tuple[int, BlockParameter]]:
        """The first block that has each `/`-joined place, and the parameter there."""
        return {
            "/".join(keys): (index, parameter)
            for parameter in self.parameters
            for index, keys in reversed([*enumerate(parameter.places)])
        }


def find_layer_dims(path: str) -> dict[str, int]:
    """Returns the dim that counts the blocks, for each parameter of a `scan`."""
    parameters = path.parameters if isinstance(path, BlockMap) else ()
    return {"/".join(x.places[0]): x.dim for x in parameters if x.dim is not None}


def split_block_name(path: str, name: str) -> tuple[int, str] | None:
    """Returns the block of an array and its name there, or None outside the blocks.

    Example:
        >>> split_block_name("model/layers", "model/layers/3/up/kernel")
        (3, 'up/kernel')
    """
    if isinstance(path, BlockMap):
        found = path.by_name.get(name)
        return found and (found[0], "/".join(found[1].places[0]))
    index, _, rest = name.removeprefix(f"{path}/").partition("/")
    is_inside = name.startswith(f"{path}/") and index.isdecimal()
    return (int(index), rest) if is_inside else None


def join_block_name(path: str, index: int, name: str) -> str:
    """Inverts `split_block_name`."""
    if isinstance(path, BlockMap):
        return "/".join(path.by_name[name][1].places[index])
    return f"{path}/{index}/{name}"


def unstack_name(path: str, name: str, index: int = 0) -> str:
    """Returns the model's name for a block of a pipeline's stack. Others stay."""
    if not name.startswith(f"{path}/"):
        return name
    return join_block_name(path, index, name.removeprefix(f"{path}/"))


def take_row(stack: Any, dim: int, index: int) -> Any:
    """Returns one block's part of a stacked array, or of its shape."""
    if isinstance(stack, jax.ShapeDtypeStruct):
        shape = stack.shape[:dim] + stack.shape[dim + 1 :]
        return jax.ShapeDtypeStruct(shape, stack.dtype)
    return jax.tree.map(lambda x: x[(*[slice(None)] * dim, index)], stack)


def group_blocks(tree: Any, path: str, take: RowFn = take_row) -> Any:
    """Moves the parameters of a `BlockMap` into a list at its path.

    Example:
        >>> path = BlockMap("list", (BlockParameter((("a",), ("b",))),))
        >>> group_blocks({"a": 1, "b": 2, "head": 3}, path)
        {'head': 3, 'list': {'0': {'a': 1}, '1': {'a': 2}}}
    """
    if not isinstance(path, BlockMap) or not isinstance(tree, Mapping):
        return tree
    leaves = flatten_mapping(tree)
    grouped = dict(leaves)
    for places, dim in path.parameters:
        for index, keys in enumerate(places):
            if keys in leaves:
                grouped.pop(keys, None)
                row = leaves[keys] if dim is None else take(leaves[keys], dim, index)
                grouped[str(path), str(index), *places[0]] = row
    return unflatten_mapping(grouped)


def ungroup_blocks(tree: Any, path: str) -> Any:
    """Inverts `group_blocks`."""
    if not isinstance(path, BlockMap) or not isinstance(tree, Mapping):
        return tree
    leaves = flatten_mapping(tree)
    for places, dim in path.parameters:
        grouped = {(path, str(i), *places[0]): keys for i, keys in enumerate(places)}
        rows = [(grouped[x], leaves.pop(x)) for x in grouped if x in leaves]
        if dim is None:
            leaves.update(rows)
        elif rows:
            stack = functools.partial(_stack_rows, dim)
            leaves[places[0]] = jax.tree.map(stack, *(row for _, row in rows))
    return unflatten_mapping(leaves)


def _stack_rows(dim: int, *rows: Any) -> Any:
    if isinstance(first := rows[0], jax.ShapeDtypeStruct):
        shape = (*first.shape[:dim], len(rows), *first.shape[dim:])
        return jax.ShapeDtypeStruct(shape, first.dtype)
    return jnp.stack(rows, dim)
