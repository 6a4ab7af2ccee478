"""Applies a model's `blocks`: unrolled or in a loop, and rematerialized.

The built-in transformers and PyTorch's models call `apply_blocks`. A user's list named
`blocks` has a `for` of its own, which `intercept_blocks` leads to the same function.
All other blocks are found in the model's trace (`traced_blocks.py`).
"""

import contextlib
import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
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
    mark_block,
    scan_blocks,
    stack_blocks,
)
from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.runtime.core.models.layers import read_stored
from diamond.runtime.core.models.sharded_layers import derive_class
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
    """Returns the path and the number of a module's blocks, which is 0 without any.

    They are its list of modules `blocks`, unless it has a method of this name.
    """
    if hasattr(module, "locate_blocks"):
        return module.locate_blocks()  # type: ignore[no-any-return]
    blocks = getattr(module, "blocks", None)
    if not isinstance(blocks, nnx.List | list | tuple):
        return BLOCKS, 0
    are_modules = all(isinstance(b, nnx.Module) and callable(b) for b in blocks)
    return BLOCKS, len(blocks) * are_modules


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
        if not hasattr(block, "to_nnx__route"):  # A block may stand there twice.
            # `ToNNX` takes an attribute without this prefix for a variable of Linen.
            block.to_nnx__route = route
            object.__setattr__(block, "__class__", _intercept_class(block.__class__))
    return module


@dataclass(eq=False)
class _Pending:
    """Stands for the output of `blocks`, which have yet to be applied to `x`."""

    blocks: list[Any]
    x: Tree
    arguments: Tree
    traced: Any


@dataclass(eq=False, repr=False)
class _Route:
    """The arguments of `intercept_blocks`, which each of the blocks holds."""

    module: Any
    remat: str
    are_chained: bool
    last: int = -1  # This is the index of the block that was marked last.

    def apply(self, block: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Stands in for `block(*args, **kwargs)`, whose first argument is its input."""
        name = None if args else next(iter(kwargs))
        x = args[0] if name is None else kwargs.pop(name)
        others: Any = dict(enumerate(args[1:])) | kwargs

        def call(block: Any, x: Tree, nodes: Tree = ()) -> Tree:
            given = others | dict(nodes)
            rest = [given.pop(index) for index in range(len(args) - 1)]
            run = functools.partial(block.__class__.__base__.__call__, block)
            return run(x, *rest, **given) if name is None else run(**{name: x}, **given)

        if get_loop_settings().marks_blocks:
            # A block that stands in the list twice takes its places in turn.
            places = [i for i, each in enumerate(self.module.blocks) if each is block]
            self.last = next((i for i in places if i > self.last), places[0])
            with mark_block(self.last):
                return call(block, x)
        if not self.are_chained:
            # The block may update such an argument as `nnx.Rngs`.
            keys = [key for key, value in others.items() if _is_node(value)]
            return _apply_block(
                [block, *map(others.get, keys)],
                lambda nodes, x: call(nodes[0], x, zip(keys, nodes[1:], strict=True)),
                x,
                self.remat,
            )
        before = x if isinstance(x, _Pending) else None
        blocks, x = ([*before.blocks, block], before.x) if before else ([block], x)
        arguments, traced = jax.tree.leaves((args[1:], kwargs), _is_node), []
        if get_loop_settings().compares_blocks:
            # Only a trace of each call shows a closure or a counter that has changed.
            graph, variables, *constants = nnx.split(block, nnx.Variable, ...)
            closed = jax.make_jaxpr(
                lambda own, x: call(nnx.merge(graph, own, *constants, copy=True), x)
            )(variables, x)
            traced = [str(closed.jaxpr), *closed.consts]
            if before and not _are_same(before.arguments, arguments):
                raise NoLoopError("they get different arguments beside their input")
            if before and not _are_same(before.traced, traced):
                index = len(before.blocks)
                raise NoLoopError(
                    f"block {index} computes another function than block 0"
                )
        if len(blocks) < len(self.module.blocks):
            return _Pending(blocks, x, arguments, traced)
        return apply_blocks(self.module, blocks, call, x, self.remat)


def _are_same(ours: list[Any], theirs: list[Any]) -> bool:
    """Compares traced values by their identity, and all others by their value."""
    return len(ours) == len(theirs) and all(
        a is b or (not isinstance(a, jax.core.Tracer) and np.array_equal(a, b))
        for a, b in zip(ours, theirs, strict=True)
    )


def _is_node(value: Any) -> bool:
    return isinstance(value, nnx.Pytree | nnx.Variable)


@functools.cache
def _intercept_class(cls: type) -> type:
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        return self.to_nnx__route.apply(self, args, kwargs)

    return derive_class(cls, (cls,), {"__call__": call})
