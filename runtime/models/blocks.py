"""Applies a model's `blocks`: unrolled or in a loop, and rematerialized.

The built-in transformers call `apply_blocks`. Any other model has a `for` of its own,
which `intercept_blocks` leads to the same function.
"""

import contextlib
import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx
from flax.errors import TraceContextError
from flax.nnx.traversals import flatten_mapping, unflatten_mapping
from jax.ad_checkpoint import checkpoint_name

from diamond.compiler.parallelism.layers.block_loop import (
    get_loop_settings,
    is_looped,
    make_feed,
    scan_blocks,
    stack_blocks,
)
from diamond.compiler.parallelism.layers.remat import (
    BLOCK_INPUT,
    checkpoint_block,
    make_checkpoint_policy,
)
from diamond.runtime.models.sharded_layers import derive_class
from diamond.runtime.models.variables import Path, nest_by_strings, stringify_path

Tree = Any
BlockCall = Callable[..., Tree]  # `(block, x) -> x`


class NoLoopError(ValueError):
    """Says why one block cannot stand for all."""


def apply_blocks(model: Any, blocks: Any, call: BlockCall, x: Tree, remat: str) -> Tree:
    """Passes `x` through `blocks` of `model`, and updates their variables."""
    settings = get_loop_settings()
    if settings.replace_blocks is not None:
        return settings.replace_blocks(functools.partial(call, blocks[0]), x)
    if settings.make_feed is not None:  # Only a loop gets the blocks' parameters.
        return _loop(model, blocks, call, x, remat)
    # Outside a trace, a loop would be compiled anew in every call.
    is_traced = any(isinstance(leaf, jax.core.Tracer) for leaf in jax.tree.leaves(x))
    if settings.is_enabled and is_traced and is_looped(len(blocks), remat):
        with contextlib.suppress(NoLoopError):
            return _loop(model, blocks, call, x, remat)
    for block in blocks:
        x = _apply_block(block, call, x, remat)
    return x


def _apply_block(block: Any, call: BlockCall, x: Tree, remat: str, *nodes: Any) -> Tree:
    """Computes `call(block, x, *nodes)`, where `nodes` are such as `nnx.Rngs`."""
    try:
        return checkpoint_block(lambda h: call(block, h, *nodes), remat)(x)
    except TraceContextError:
        if remat == "none":
            raise
    # The block updates a variable, as dropout does. Only `nnx.remat` lets that out, but
    # it refuses a module that an enclosing `jax.grad` has closed over.
    return nnx.remat(
        lambda block, h, *nodes: call(block, checkpoint_name(h, BLOCK_INPUT), *nodes),
        policy=make_checkpoint_policy(remat),
    )(block, x, *nodes)


def _split_block(block: Any) -> tuple[Any, dict[Path, Any], dict[Path, Any]]:
    """Returns a block's graph, its parameters and its other arrays."""
    graph, *states = nnx.split(block, nnx.Param, ...)
    params, others = (flatten_mapping(nnx.to_pure_dict(state)) for state in states)
    return graph, params, others


def _loop(
    model: Any, blocks: Sequence[Any], call: BlockCall, x: Tree, remat: str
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

    def apply(loaded: Tree, own: dict[Path, Any], x: Tree) -> Tree:
        by_name, before = flatten_mapping(loaded), shared | own
        before |= {path: by_name[stringify_path(path)] for path in params[0]}
        block = nnx.merge(graphs[0], unflatten_mapping(before))
        y = call(block, x)
        if _get_types(y) != _get_types(x):
            raise NoLoopError(f"a block maps {_get_types(x)} to {_get_types(y)}")
        graph, _, after = _split_block(block)
        if graph != graphs[0]:
            raise NoLoopError("a block sets an attribute when it is called")
        return y, {path: a for path, a in after.items() if a is not before[path]}

    feed = (get_loop_settings().make_feed or make_feed)([*map(nest_by_strings, params)])
    own = stack_blocks([{p: o[p] for p in o if p not in shared} for o in others])
    x, changes = scan_blocks(apply, feed, own, x, remat)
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
        nnx.update(model, nnx.restore_int_paths(late_params))
    return x


def _get_types(tree: Tree) -> Tree:
    return jax.tree.map(lambda x: f"{jax.typeof(x).dtype}{list(jnp.shape(x))}", tree)


def count_blocks(module: Any) -> int:
    """Returns the length of a module's list of modules `blocks`, or 0 without one."""
    blocks = getattr(module, "blocks", None)
    if not isinstance(blocks, nnx.List | list | tuple):
        return 0
    return len(blocks) * all(isinstance(b, nnx.Module) and callable(b) for b in blocks)


def intercept_blocks(module: Any, remat: str, are_chained: bool) -> Any:
    """Takes over the calls of a rebuilt module's blocks, in place.

    If they `are_chained`, the call of the last block applies them all, and the others
    return a `_Pending`. That is no array, so a model which reads it fails to trace.
    """
    if getattr(module, "calls_apply_blocks", False):
        module.remat = remat
        return module
    route = _Route(module, remat, are_chained)
    for block in module.blocks:
        if not hasattr(block, "_diamond_route"):  # A block may stand there twice.
            block._diamond_route = route
            object.__setattr__(block, "__class__", _intercept_class(block.__class__))
    return module


@dataclass(eq=False)
class _Pending:
    """Stands for the output of `blocks`, which have yet to be applied to `x`."""

    blocks: list[Any]
    x: Tree
    arguments: Tree


@dataclass(eq=False, repr=False)
class _Route:
    """The arguments of `intercept_blocks`, which each of the blocks holds."""

    module: Any
    remat: str
    are_chained: bool

    def apply(self, block: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Stands in for `block(*args, **kwargs)`, whose first argument is its input."""
        name = None if args else next(iter(kwargs))
        x = args[0] if name is None else kwargs.pop(name)
        leaves, treedef = jax.tree.flatten((args[1:], kwargs), is_leaf=_is_node)
        nodes = {i: leaf for i, leaf in enumerate(leaves) if _is_node(leaf)}

        def call(block: Any, x: Tree, nodes: Tree = nodes) -> Tree:
            merged = [nodes.get(i, leaf) for i, leaf in enumerate(leaves)]
            args, kwargs = jax.tree.unflatten(treedef, merged)
            run = functools.partial(block.__class__.__base__.__call__, block)
            return (
                run(x, *args, **kwargs) if name is None else run(**{name: x}, **kwargs)
            )

        if not self.are_chained:
            return _apply_block(block, call, x, self.remat, nodes)
        # By identity, unless they are plain. The leaves are kept, so no id is reused.
        keys = [a if isinstance(a, int | float | str) else (id(a),) for a in leaves]
        arguments = treedef, keys, leaves
        pending = x if isinstance(x, _Pending) else _Pending([], x, arguments)
        if pending.arguments[:2] != arguments[:2]:
            raise NoLoopError("they get different arguments beside their input")
        blocks = [*pending.blocks, block]
        if len(blocks) < len(self.module.blocks):
            return _Pending(blocks, pending.x, arguments)
        return apply_blocks(self.module, blocks, call, pending.x, self.remat)


def _is_node(value: Any) -> bool:
    return isinstance(value, nnx.Pytree | nnx.Variable)


@functools.cache
def _intercept_class(cls: type) -> type:
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        return self._diamond_route.apply(self, args, kwargs)

    return derive_class(cls, (cls,), {"__call__": call})
