"""Keeps the small, equal arrays of a deep model's blocks in one stack between calls.

XLA's time to compile a function, and JAX's to call it, grow with the number of its
arguments, and a state has several for each layer. A `Stacker` therefore has a compiled
function take and return one array for all blocks. Outside, a tree keeps its structure,
and has a `StackedLeaf` in the place of each row. Inside, the function gets the rows,
and `kernels/cpu/vectorize/` merges what it does to them.

Other code reads a `StackedLeaf` on the host, which suits only one process's CPUs.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial, wraps
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec, Sharding

from diamond.compiler.kernels.cpu.vectorize import vectorize_rows
from diamond.compiler.parallelism.layers.block_loop import MAX_STACKED_VALUES
from diamond.compiler.parallelism.stages.block_paths import split_block_name
from diamond.compiler.parallelism.zero_gather import are_blocks_alike
from diamond.compiler.plan import Plan
from diamond.compiler.step.bound_exchanges import BoundExchange
from diamond.compiler.step.model_variables import get_variables_init
from diamond.compiler.step.task import Task, trace_init

Tree = Any
Function = Callable[..., Any]


@dataclass(eq=False)
class _Stack:
    array: jax.Array

    @cached_property
    def row_sharding(self) -> Sharding:
        """How the devices share one row."""
        whole = self.array.sharding
        if not isinstance(whole, NamedSharding):
            return whole
        return whole.update(spec=PartitionSpec(*whole.spec[1:]))


@dataclass(eq=False, slots=True)
class StackedLeaf:
    """One row of a stack on the devices. NumPy and a `Stacker` can read it."""

    stack: _Stack
    row: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]

    @property
    def sharding(self) -> Sharding:
        """How the devices share the row."""
        return self.stack.row_sharding

    def block_until_ready(self) -> StackedLeaf:
        """Waits for the stack. `jax.block_until_ready` calls this."""
        self.stack.array.block_until_ready()
        return self

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.array(np.asarray(self.stack.array)[self.row, ...], dtype, copy=copy)


def separate_leaves(tree: Tree) -> Tree:
    """Returns a tree with an array of its own in the place of each `StackedLeaf`."""

    def separate(x: Any) -> Any:
        return _put(np.asarray(x), x.sharding) if isinstance(x, StackedLeaf) else x

    return jax.tree.map(separate, tree)


@jax.tree_util.register_static
@dataclass(frozen=True)
class _Layout:
    """The structure of a tree, and the positions of each stack's rows in its leaves."""

    treedef: Any
    groups: tuple[tuple[int, ...], ...]


class _Packed(NamedTuple):
    """A tree as a compiled function takes or returns it.

    Attributes:
        rest: The tree, with None for the rows of stacks.
        stacks: For each of the specs that the tree's leaves may have, the stacks with
            that spec by their group. JAX needs the specs of a function's results before
            it traces the function, when it is still unknown which stacks they have.
        layout: Tells how to unpack them.
    """

    rest: Tree
    stacks: Any
    layout: Any


@dataclass(eq=False)
class Stacker:
    """Variants of JAX's functions, for trees that have the arrays of blocks.

    By default, it stacks nothing, and the variants are JAX's own functions.

    Attributes:
        places: For the path of each array to stack, its block and its name there. It is
            None for the model's other arrays, whose paths may end in one of those.
        paths: For the key of a rule or a mixer, the paths of its list of parameters.
    """

    places: Mapping[str, tuple[int, str] | None] = field(default_factory=dict)
    paths: Mapping[str, Sequence[str]] = field(default_factory=dict)
    _layouts: dict[Any, _Layout] = field(default_factory=dict, init=False)

    @cached_property
    def _num_blocks(self) -> int:
        return len({place[0] for place in self.places.values() if place})

    def jit(
        self, function: Function, out_shardings: Tree = None, **options: Any
    ) -> Any:
        """Like `jax.jit`, for positional arguments. The result also has `trace`."""
        if not self.places:
            own = {} if out_shardings is None else {"out_shardings": out_shardings}
            return jax.jit(function, **own, **options)
        packed = self._pack_function(function, out_shardings)
        jitted = jax.jit(packed, out_shardings=_pack_specs(out_shardings), **options)
        call: Any = partial(self.call, jitted)
        call.trace = lambda *trees: jitted.trace(*map(self._pack_outside, trees))
        return call

    def call(self, compiled: Function, *arguments: Tree) -> Tree:
        """Calls a function that is compiled from the `trace` of a result of `jit`."""
        if not self.places:
            return compiled(*arguments)
        return _unpack(compiled(*map(self._pack_outside, arguments)), _unstack_outside)

    def device_put(self, tree: Tree, shardings: Tree) -> Tree:
        """Like `jax.device_put`."""
        if not self.places:
            return jax.device_put(tree, shardings)
        packed = self._pack(tree, _stack_outside, shardings)
        placed = jax.device_put(packed, _pack_specs(shardings))
        return _unpack(placed, _unstack_outside)

    def shard_map(
        self, shard_map: Function, body: Function, in_specs: Tree, out_specs: Tree
    ) -> Function:
        """Returns `shard_map(body, in_specs, out_specs)`, through which stacks pass."""
        if not self.places:
            return shard_map(body, in_specs, out_specs)  # type: ignore[no-any-return]
        packed = self._pack_function(lambda arguments: body(*arguments), out_specs)
        mapped = shard_map(packed, (_pack_specs(in_specs),), _pack_specs(out_specs))

        @wraps(body)
        def run(*arguments: Tree) -> Tree:
            results = mapped(self._pack(arguments, jax.lax.stack, in_specs))
            return _unpack(results, jax.lax.unstack)

        return run

    def _pack_function(self, function: Function, out_specs: Tree) -> Function:
        """Has a function take and return packed trees."""

        def run(*arguments: _Packed) -> _Packed:
            results = function(*(_unpack(x, jax.lax.unstack) for x in arguments))
            return self._pack(results, jax.lax.stack, out_specs)

        vectorized = vectorize_rows(run, self._num_blocks)
        vectorized.__name__ = getattr(function, "__name__", run.__name__)
        return vectorized

    def _pack_outside(self, tree: Tree) -> _Packed:
        return self._pack(tree, _stack_outside)

    def _pack(self, tree: Tree, stack: Function, specs: Tree = None) -> _Packed:
        """Packs a tree. `specs`, which may be shardings, are a prefix of it."""
        leaves, treedef = jax.tree.flatten(tree)
        key = treedef, tuple(map(_get_type, leaves))
        if (layout := self._layouts.get(key)) is None:
            layout = self._layouts[key] = _Layout(treedef, self._find_groups(tree))
        kinds = _list_specs(specs)
        by_leaf = _broadcast_specs(specs, tree)
        stacks: list[dict[int, Any]] = [{} for _ in kinds]
        for number, group in enumerate(layout.groups):
            kind = kinds.index(by_leaf[group[0]])
            stacks[kind][number] = stack([leaves[index] for index in group])
            for index in group:
                leaves[index] = None
        return _Packed(jax.tree.unflatten(treedef, leaves), stacks, layout)

    def _find_groups(self, tree: Tree) -> tuple[tuple[int, ...], ...]:
        """Returns the positions of the leaves that every block has alike."""
        groups: dict[Any, dict[int, int]] = defaultdict(dict)
        for index, (path, leaf) in enumerate(jax.tree.leaves_with_path(tree)):
            shape, dtype = _get_type(leaf)
            if jnp.issubdtype(dtype, jax.dtypes.prng_key):
                continue  # NumPy cannot read random keys.
            keys = [jax.tree_util.keystr((key,), simple=True) for key in path]
            # The state of a rule or a mixer has lists in the place of the model's tree.
            listed = next((self.paths[key] for key in keys if key in self.paths), ())
            if listed and getattr(path[-1], "idx", len(listed)) < len(listed):
                keys[-1] = listed[path[-1].idx]
            for start in range(len(keys)):
                if (suffix := "/".join(keys[start:])) in self.places:
                    if place := self.places[suffix]:
                        block, name = place
                        groups[*keys[:start], name, shape, dtype][block] = index
                    break
        whole = (x for x in groups.values() if len(x) == self._num_blocks)
        return tuple(tuple(x[block] for block in sorted(x)) for x in whole)


def make_stacker(
    plan: Plan, task: Task, exchanges: Iterable[BoundExchange], frozen: Iterable[int]
) -> Stacker:
    """Returns the stacker for the small arrays of blocks that run in a loop."""
    use = task.block_use
    is_looped = use.is_deep and not use.obstacle
    if not (is_looped and are_blocks_alike(plan.tensors, use.path)):
        return Stacker()
    shapes = {x.path: x.shape for x in plan.local_tensors}
    for index in frozen:  # No step takes time for these.
        del shapes[plan.tensors[index].path]
    variables = trace_init(get_variables_init(task))
    for path, x in jax.tree.leaves_with_path(variables):
        shapes[jax.tree_util.keystr(path, simple=True, separator="/")] = x.shape
    small = (path for path, x in shapes.items() if math.prod(x) <= MAX_STACKED_VALUES)
    places = {path: x for path in small if (x := split_block_name(use.path, path))}
    # A model with a `scan` of its own has one array for all blocks already.
    if len({block for block, _ in places.values()}) < 2:
        return Stacker()
    others = dict.fromkeys([*shapes, *(x.path for x in plan.tensors)])
    paths = {
        key: [plan.tensors[index].path for index in bound.exchange.leaves]
        for bound in exchanges
        for key in (bound.rule_key, bound.mixer_key)
    }
    return Stacker(others | places, paths)


def _unpack(packed: _Packed, unstack: Function) -> Tree:
    """Inverts `Stacker._pack`."""
    treedef, groups = packed.layout.treedef, packed.layout.groups
    leaves = treedef.flatten_up_to(packed.rest)
    for stacks in packed.stacks:
        for number, stack in stacks.items():
            for index, row in zip(groups[number], unstack(stack), strict=True):
                leaves[index] = row
    return treedef.unflatten(leaves)


def _get_type(leaf: Any) -> tuple[Any, Any]:
    """Returns the shape and the dtype of an array or of a number of Python's."""
    return getattr(leaf, "shape", ()), getattr(leaf, "dtype", type(leaf))


def _is_none(node: Any) -> bool:
    return node is None


def _list_specs(specs: Tree) -> list[Any]:
    return list(dict.fromkeys(jax.tree.leaves(specs, _is_none)))


def _broadcast_specs(specs: Tree, tree: Tree) -> list[Any]:
    """Returns the spec of each leaf of a tree."""
    treedef: Any
    leaves, treedef = jax.tree.flatten(specs, _is_none)
    parts = zip(leaves, treedef.flatten_up_to(tree), strict=True)
    return [spec for spec, part in parts for _ in jax.tree.leaves(part)]


def _pack_specs(specs: Tree) -> _Packed:
    """Returns the specs of a packed tree. The layout has no leaf, so any spec fits."""
    kinds = _list_specs(specs)
    return _Packed(specs, [*map(_add_row_dim, kinds)], kinds[0])


def _add_row_dim(spec: Any) -> Any:
    """Returns the spec or the sharding of a stack, given that of its rows."""
    if isinstance(spec, NamedSharding):
        return spec.update(spec=_add_row_dim(spec.spec))
    return PartitionSpec(None, *spec) if isinstance(spec, PartitionSpec) else spec


def _stack_outside(rows: Sequence[Any]) -> Any:
    """Stacks the arguments of a compiled function, which costs nothing if they were."""
    first = rows[0]
    if isinstance(first, jax.core.Tracer):
        return jax.lax.stack(rows)
    if isinstance(first, StackedLeaf) and all(
        isinstance(x, StackedLeaf) and x.stack is first.stack and x.row == row
        for row, x in enumerate(rows)
    ):
        return first.stack.array
    sharding = _add_row_dim(getattr(first, "sharding", None))
    if isinstance(first, jax.ShapeDtypeStruct):
        return first.update(shape=(len(rows), *first.shape), sharding=sharding)
    values = np.stack(rows)
    return values if sharding is None else _put(values, sharding)


def _unstack_outside(array: jax.Array) -> Sequence[Any]:
    if isinstance(array, jax.core.Tracer):
        return jax.lax.unstack(array)
    stack, shape, dtype = _Stack(array), array.shape[1:], array.dtype
    return [StackedLeaf(stack, row, shape, dtype) for row in range(len(array))]


def _put(values: np.ndarray, sharding: Sharding) -> jax.Array:
    # A CPU would otherwise share the host's memory, which a step overwrites.
    return jax.make_array_from_callback(
        values.shape, sharding, lambda index: np.array(values[index])
    )
