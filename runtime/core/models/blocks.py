"""Applies a model's `blocks`: unrolled or in a loop, and rematerialized.

The built-in transformers and PyTorch's models call `apply_blocks`. The blocks of any
other model are found in its trace (`traced_blocks.py`).
"""

import contextlib
import functools
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from diamond.compiler.parallelism.layers.block_loop import (
    get_loop_settings,
    is_looped,
    make_feed,
    scan_blocks,
    stack_blocks,
)
from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.runtime.core.models.layers import read_stored
from diamond.runtime.core.models.variables import Path, nest_by_strings, stringify_path

Tree = Any
BlockCall = Callable[..., Tree]  # `(block, x) -> x`
# `(block_index, apply_block, x) -> x`. The index is traced unless blocks are unrolled.
BlockWrapper = Callable[[Any, Callable[[Tree], Tree], Tree], Tree]


class NoLoopError(ValueError):
    """Says why one block cannot stand for all."""


def apply_blocks(
    model: Any,
    blocks: Any,
    call: BlockCall,
    x: Tree,
    remat: str,
    wrap: BlockWrapper = lambda index, apply_block, x: apply_block(x),
) -> Tree:
    """Passes `x` through `blocks` of `model`, and updates their variables.

    `wrap` adds what the model computes just before and after some of its blocks.
    """
    settings = get_loop_settings()
    if settings.replace_blocks is not None:
        first = functools.partial(call, blocks[0])
        wrapped = functools.partial(wrap, settings.block_index, first)
        return settings.replace_blocks(wrapped, x)
    if settings.make_feed is not None:  # Only a loop gets the blocks' parameters.
        return _loop(model, blocks, call, x, remat, wrap)
    # Outside a trace, a loop would be compiled anew in every call.
    is_traced = any(isinstance(leaf, jax.core.Tracer) for leaf in jax.tree.leaves(x))
    if settings.is_enabled and is_traced and is_looped(len(blocks), remat):
        with contextlib.suppress(NoLoopError):
            return _loop(model, blocks, call, x, remat, wrap)
    for index, block in enumerate(blocks):
        x = wrap(index, functools.partial(_apply_block, block, call, remat=remat), x)
    return x


def _apply_block(node: Any, call: BlockCall, x: Tree, remat: str) -> Tree:
    """Computes `call(node, x)`. Unlike `nnx.remat`, it works inside a `jax.grad`."""
    if remat == "none":
        return call(node, x)
    graph, params, others = _split_block(node)
    apply = functools.partial(_call_copy, call, graph, params | others)
    y, changes = checkpoint_block(apply, remat)(x)
    nnx.update(node, unflatten_mapping(changes))
    return y


def _call_copy(call: BlockCall, graph: Any, arrays: dict[Path, Any], x: Tree) -> Tree:
    """Calls a rebuilt block, and also returns the variables that this changes."""
    block = nnx.merge(graph, unflatten_mapping(arrays))
    y = call(block, x)
    changed, params, after = _split_block(block)
    replaced = [path for path, a in params.items() if a is not arrays.get(path)]
    if changed != graph or not _keeps_values(call, graph, arrays, x, replaced):
        raise NoLoopError("a block sets an attribute or a parameter when it is called")
    return y, {path: a for path, a in after.items() if a is not arrays[path]}


def _keeps_values(
    call: BlockCall, graph: Any, arrays: dict[Path, Any], x: Tree, paths: list[Path]
) -> bool:
    """Returns whether a call leaves the parameters at `paths` with their values.

    `nnx.jit` replaces every parameter by an output of the jitted function, even if it
    has not changed. A trace of the call shows whether that output is just the input.
    """

    def read_after_call(values: list[Any]) -> list[Any]:
        own = arrays | dict(zip(paths, values, strict=True))
        call(block := nnx.merge(graph, unflatten_mapping(own)), x)
        _, params, _ = _split_block(block)
        return [params[path] for path in paths]

    if not paths:
        return True
    jaxpr = jax.make_jaxpr(read_after_call)([arrays[path] for path in paths]).jaxpr
    return _find_forwarded(jaxpr) == list(range(len(paths)))


def _find_forwarded(jaxpr: Any) -> list[int | None]:
    """Returns, for each output, the input that it is unchanged, or else None."""
    sources = {id(var): index for index, var in enumerate(jaxpr.invars)}
    for equation in jaxpr.eqns:
        if equation.primitive.name == "jit":
            inner = _find_forwarded(equation.params["jaxpr"])
            for output, index in zip(equation.outvars, inner, strict=True):
                if index is not None and id(equation.invars[index]) in sources:
                    sources[id(output)] = sources[id(equation.invars[index])]
    return [sources.get(id(var)) for var in jaxpr.outvars]


def _split_block(block: Any) -> tuple[Any, dict[Path, Any], dict[Path, Any]]:
    """Returns a block's graph, its parameters and its other arrays."""
    graph, *states = nnx.split(block, nnx.Param, ...)

    def read_value(leaf: Any) -> Any:
        return read_stored(leaf) if isinstance(leaf, nnx.Variable) else leaf

    params, others = (flatten_mapping(nnx.to_pure_dict(x, read_value)) for x in states)
    return graph, params, others


def _loop(
    model: Any,
    blocks: Sequence[Any],
    call: BlockCall,
    x: Tree,
    remat: str,
    wrap: BlockWrapper,
) -> Tree:
    """Runs the blocks in a loop, or raises `NoLoopError` and leaves them unchanged."""
    graphs, params, others = zip(*map(_split_block, blocks), strict=True)
    kinds = list(zip(graphs, _get_types(params), _get_types(others), strict=True))
    for index, kind in enumerate(kinds):
        if kind != kinds[0]:
            raise NoLoopError(
                f"block {index} differs from block 0 in a shape or an attribute, such "
                "as its index or a `lambda`"
            )
    # An array that all blocks share, such as a table of positions, needs no stack.
    shared = {p: a for p, a in others[0].items() if all(o[p] is a for o in others)}

    def apply(loaded: Tree, row: tuple[jax.Array, Tree], x: Tree) -> Tree:
        index, own = row
        by_name, before = flatten_mapping(loaded), shared | own
        before |= {path: by_name[stringify_path(path)] for path in params[0]}
        changes: dict[Path, Any] = {}

        def apply_block(x: Tree) -> Tree:
            y, changed = _call_copy(call, graphs[0], before, x)
            changes.update(changed)
            return y

        y = wrap(index, apply_block, x)
        if _get_types(y) != _get_types(x):
            raise NoLoopError(f"a block maps {_get_types(x)} to {_get_types(y)}")
        return y, changes

    feed = (get_loop_settings().make_feed or make_feed)([*map(nest_by_strings, params)])
    own = stack_blocks([{p: o[p] for p in o if p not in shared} for o in others])
    indices = np.arange(len(blocks), dtype=np.int32)
    x, changes = scan_blocks(apply, feed, (indices, own), x, remat)
    if changes:
        nodes = [dict(nnx.iter_graph(block)) for block in blocks]
        for path in changes:
            if len({id(each[path]) for each in nodes}) < len(blocks):
                raise NoLoopError("they update a shared variable, such as `nnx.Rngs`")
            # Between two calls, the model would read the value from before the loop.
            if not isinstance(nodes[0][path], nnx.RngCount | nnx.BatchStat):
                raise NoLoopError(f"they update `{'/'.join(stringify_path(path))}`")
        for index, block in enumerate(blocks):
            row = jax.tree.map(itemgetter(index), changes)
            nnx.update(block, unflatten_mapping(row))
    x, late_params = feed.finish(x)
    if late_params:
        # A number in a path is an integer in a Flax list, but text in a PyTorch model.
        paths = {stringify_path(path): path for path, _ in nnx.iter_graph(model)}
        late = {paths[path]: a for path, a in flatten_mapping(late_params).items()}
        nnx.update(model, unflatten_mapping(late))
    return x


def _get_types(tree: Tree) -> Tree:
    return jax.tree.map(lambda x: f"{jax.typeof(x).dtype}{list(jnp.shape(x))}", tree)


def locate_blocks(module: Any) -> tuple[str, int]:
    """Returns the path and the number of the blocks that a module gives `apply_blocks`.

    The number is 0 for a module that does not call that function.
    """
    return module.locate_blocks() if hasattr(module, "locate_blocks") else (BLOCKS, 0)
