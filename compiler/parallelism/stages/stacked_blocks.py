"""The interface and parameter layout that a model needs to be pipelined.

A pipelined model consists of an embedding, a sequence of identically shaped blocks, and
a head. Block parameters are stacked on a leading dim under the key `blocks`, and that
dim is sharded over the pipeline stages. With an interleaved schedule a stage holds
several non-adjacent chunks of blocks, so the stack is ordered by stage rather than by
depth in the model.

All devices hold shards of one shape. If the stages differ in their numbers of blocks,
each therefore gets as many rows of the stack as the deepest needs, and the rows after
its last block are *padding*. Padding starts as zeros. No stage computes with it, so it
has no gradient, and it is no part of the model that users get.

The chunks of a stage follow each other without padding, even if they differ in depth.
One traced pass serves all chunks, so it reads as many rows as the deepest has, and
skips those beyond its own blocks. A stage stores its shallower chunks first, so that
these extra rows lie within its shard.

`chunk_blocks` is the number of blocks of each chunk, by its *position* in the model.
"""

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.bottleneck import Bottlenecks
from diamond.compiler.parallelism.stages.block_paths import (
    RowFn,
    group_blocks,
    take_row,
    ungroup_blocks,
)
from diamond.dsl.vocabulary import Pipeline, Scheme, Transformer
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.queries.stages import count_chunk_blocks, count_stage_blocks

BLOCKS = "blocks"
# While the blocks are lifted, this key has what else the model calls `blocks`.
_DISPLACED = "blocks (displaced)"
# The activation, and a scalar auxiliary loss if the block has one.
BlockOutput = tuple[jax.Array, jax.Array | None]
# The index in the model of the block in each row of a stack, or None for padding.
BlockOrder = tuple[int | None, ...]


class BlockPlace(NamedTuple):
    """A block's `index` in the model, and the `variables` outside all blocks.

    A PyTorch model has one random key for all blocks, and needs both for its dropout.
    """

    index: Any = 0
    variables: Any = None


class PipelineParts(NamedTuple):
    """A model and its loss, split into the pure functions that pipeline stages call.

    Each function takes and returns `variables`, the non-parameter state such as batch
    statistics and dropout keys, which is None for stateless models. `embed` and
    `head_loss` both receive all parameters and variables outside the blocks.

    Attributes:
        embed: `(params, variables, batch) -> (x, variables)`. Computes the input of the
            first block.
        block: `(params, variables, x, batch, place) -> ((y, aux_loss), variables)`.
            Applies one unstacked block at a `BlockPlace`. `y` has the shape of `x`, and
            `aux_loss` is added to the microbatch's mean loss unless None.
        head_loss: `(params, variables, y, batch) -> (metrics, variables)`. Computes
            the microbatch's mean "loss", and any auxiliary metrics, from the output of
            the last block.
        bottlenecks: The model's narrow boundaries, if it has any. Each chunk then
            consists of whole segments, and only narrow tensors pass between chunks.
        path: Where the model has its blocks.
    """

    embed: Callable[[Any, Any, Any], tuple[jax.Array, Any]]
    block: Callable[..., tuple[BlockOutput, Any]]
    head_loss: Callable[[Any, Any, jax.Array, Any], tuple[dict[str, Any], Any]]
    bottlenecks: Bottlenecks | None = None
    path: str = BLOCKS


def drop_blocks(tree: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the entries outside the blocks, such as the embedding and the head."""
    return {name: subtree for name, subtree in tree.items() if name != BLOCKS}


def lift_blocks(tree: Any, path: str, take: RowFn = take_row) -> Any:
    """Moves the blocks at `path` to the key `blocks`, where built-in models have them.

    A user's model keeps its own names, and so has its blocks at a path such as
    `model/layers`. Code that runs blocks one at a time lifts them first, and calls
    `lower_blocks` before a tree goes back to the model or into the training state.
    `take` gives a block its part of an array that the model stacks for a `scan`.

    Example:
        >>> lift_blocks({"model": {"layers": {"0": 1}, "norm": 2}}, "model/layers")
        {'model': {'norm': 2}, 'blocks': {'0': 1}}
    """
    if path == BLOCKS or not isinstance(tree, Mapping):
        return tree
    others, blocks = _remove(group_blocks(tree, path, take), path.split("/"))
    lifted = {_DISPLACED if name == BLOCKS else name: x for name, x in others.items()}
    return lifted if blocks is None else lifted | {BLOCKS: blocks}


def _remove(tree: Any, keys: Sequence[str]) -> tuple[Any, Any]:
    """Returns a tree without its subtree at `keys`, and that subtree or None."""
    if not isinstance(tree, Mapping) or keys[0] not in tree:
        return tree, None
    others = {name: x for name, x in tree.items() if name != keys[0]}
    if len(keys) == 1:
        return others, tree[keys[0]]
    kept, removed = _remove(tree[keys[0]], keys[1:])
    if removed is None:
        return tree, None
    return others | ({keys[0]: kept} if kept else {}), removed


def lower_blocks(tree: Any, path: str) -> Any:
    """Inverts `lift_blocks`."""
    return ungroup_blocks(lower_stack(tree, path), path)


def lower_stack(tree: Any, path: str) -> Any:
    """Inverts `lift_blocks` for a pipeline's tree, which has its stack at `path`."""
    if path == BLOCKS or not isinstance(tree, Mapping):
        return tree
    others = drop_blocks(tree)
    lowered = {BLOCKS if name == _DISPLACED else name: x for name, x in others.items()}
    return (
        _insert(lowered, path.split("/"), tree[BLOCKS]) if BLOCKS in tree else lowered
    )


def _insert(tree: Mapping[str, Any], keys: Sequence[str], subtree: Any) -> Any:
    first, *rest = keys
    return {
        **tree,
        first: _insert(tree.get(first, {}), rest, subtree) if rest else subtree,
    }


def map_blocks(function: Callable[[Any], Any], tree: Any, path: str = BLOCKS) -> Any:
    """Returns a tree with `function` applied to its blocks at `path`, if it has any."""
    first, _, rest = path.partition("/")
    if not isinstance(tree, Mapping) or first not in tree:
        return tree
    own = map_blocks(function, tree[first], rest) if rest else function(tree[first])
    return {**tree, first: own}


def list_first_rows(chunk_blocks: Sequence[int], num_chunks: int) -> list[int]:
    """Returns the row of its stage's shard at which each chunk starts, by position.

    Example:
        >>> list_first_rows((2, 1, 1, 1), num_chunks=2)
        [1, 0, 0, 1]
    """
    num_stages = len(chunk_blocks) // num_chunks
    first_rows, num_used = [0] * len(chunk_blocks), [0] * num_stages
    for position in sorted(range(len(chunk_blocks)), key=chunk_blocks.__getitem__):
        first_rows[position] = num_used[position % num_stages]
        num_used[position % num_stages] += chunk_blocks[position]
    return first_rows


def has_equal_strides(chunk_blocks: Sequence[int], num_chunks: int) -> bool:
    """Returns whether the chunks of every stage divide its shard into equal parts."""
    return num_chunks == 1 or len(set(chunk_blocks)) == 1


def order_stacked_blocks(chunk_blocks: Sequence[int], num_chunks: int) -> BlockOrder:
    """Returns the model's block index for each row of the stack, or None for padding.

    Args:
        chunk_blocks: The number of blocks of each chunk, in the order of the model.
        num_chunks: The number of chunks per stage, which are assigned round-robin.

    Example:
        >>> order_stacked_blocks((2, 2, 2, 2), num_chunks=2)
        (0, 1, 4, 5, 2, 3, 6, 7)
        >>> order_stacked_blocks((1, 3), num_chunks=1)
        (0, None, None, 1, 2, 3)
        >>> order_stacked_blocks((2, 1, 1, 1), num_chunks=2)
        (3, 0, 1, 2, 4, None)
    """
    num_stages = len(chunk_blocks) // num_chunks
    first_rows = list_first_rows(chunk_blocks, num_chunks)
    stage_rows = max(first_rows) + max(chunk_blocks)
    rows = [
        position % num_stages * stage_rows + first_rows[position] + offset
        for position, count in enumerate(chunk_blocks)
        for offset in range(count)
    ]
    blocks = {row: block for block, row in enumerate(rows)}
    return tuple(map(blocks.get, range(num_stages * stage_rows)))


def find_first_block(chunk_blocks: Sequence[int], position: Any) -> Any:
    """Returns the index in the model of a chunk's first block.

    Args:
        chunk_blocks: The number of blocks of each chunk, in the order of the model.
        position: The chunk's index in the model, which may be traced.
    """
    if len(set(chunk_blocks)) == 1:
        return position * chunk_blocks[0]
    return jnp.array([0, *itertools.accumulate(chunk_blocks)])[position]


def order_saved_blocks(scheme: Scheme, num_rows: int) -> BlockOrder:
    """Like `order_stacked_blocks`, for a stack of `num_rows` that a run has saved.

    The scheme must have a pipeline. It determines the order, except that the depth of a
    user's own model is not written in it. Such a model has no padding unless the
    pipeline lists its `blocks`, so that its depth is otherwise the number of rows.
    """
    [(axis, pipeline)] = iter_active_strategies(scheme, Pipeline)
    depth = scheme.model.layers if isinstance(scheme.model, Transformer) else num_rows
    chunk_blocks = count_chunk_blocks(scheme, count_stage_blocks(scheme, depth))
    order = order_stacked_blocks(chunk_blocks, pipeline.chunks)
    if len(order) == num_rows:
        return order
    # An own model has replaced the scheme's.
    stage_blocks = (num_rows // axis.size,) * axis.size
    chunk_blocks = count_chunk_blocks(replace(scheme, model=None), stage_blocks)
    return order_stacked_blocks(chunk_blocks, pipeline.chunks)
