"""Follows the dims of each parameter through a trace, to where it meets the batch.

A value that is computed without the batch has a *view* of each parameter that it still
resembles. The view says which of the parameter's dims each of the value's dims holds,
through casts, transposes, slices, reshapes and scans. The operation that then joins it
with the batch tells the role. A dim that has dropped out on the way is a stack's.
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import jax.numpy as jnp
from jax.extend.core import Jaxpr

from diamond.compiler.plan.roles import ArrayRole, Dims, Kind
from diamond.runtime.core.models.roles.graph import Graph, Node, search

_PRODUCTS = {"dot_general", "ragged_dot_general", "conv_general_dilated"}
_LOOKUPS = {"gather", "dynamic_slice"}
# Of several uses, the first kind decides. A tied head thus leaves a table a table.
_PRECEDENCE: tuple[Kind, ...] = ("table", "matrix", "unknown", "vector")


class _View(NamedTuple):
    """A parameter as a value has it.

    Attributes:
        path: The parameter's.
        dims: For each dim of the value, the dims of the parameter that it holds.
        loops: The position of each `scan` that has taken a row, and the dims it took.
    """

    path: str
    dims: tuple[Dims, ...]
    loops: tuple[tuple[int, Dims], ...] = ()

    def select(self, dims: Iterable[int]) -> Dims:
        return tuple(sorted({x for dim in dims for x in self.dims[dim]}))


class Use(NamedTuple):
    """What a trace does with a parameter, and where.

    Attributes:
        role: What it does.
        position: That of the node.
        loops: The scans around it that run along the parameter, as in a view.
    """

    role: ArrayRole
    position: int = 0
    loops: tuple[tuple[int, Dims], ...] = ()

    def locate(self, index: Mapping[int, int]) -> list[int]:
        """Returns a key that sorts the matrices of all stacks in their order of use.

        `index` has one matrix's place along each dim of its stack.
        """
        turns = ([at, *(index.get(x, 0) for x in dims)] for at, dims in self.loops)
        return [*itertools.chain(*turns), self.position]


def find_uses(
    graph: Graph, params: Mapping[str, Node], losses: Sequence[Node]
) -> dict[str, Use]:
    """Returns the use that decides each parameter's role, by its path."""
    views = {
        node: [_View(path, tuple((dim,) for dim in range(len(node.shape))))]
        for path, node in params.items()
    }
    read = search([*graph.outputs, *graph.escaped], lambda node: node.inputs)
    learned = search([*losses, *graph.escaped], _list_differentiated)
    uses: dict[str, list[Use]] = defaultdict(list)
    for position, node in enumerate(graph.nodes):
        pairs = [(i, x) for i, y in enumerate(node.inputs) for x in views.get(y, ())]
        if node.op == "custom":  # Its body has used the operands already.
            pairs = [(i, view) for i, view in pairs if i == 0]
        if pairs and (node.op in _PRODUCTS or _meets_batch(node, pairs)):
            # In a product of two weights, either may be the other's input.
            is_clear = node.is_varying or len({i for i, _ in pairs}) == 1
            for i, view in pairs:
                role = _read_use(node, i, view) if is_clear else ArrayRole("unknown")
                uses[view.path].append(Use(role, position, view.loops))
        elif pairs:
            if node.op == "mul":  # A matrix stays one under a mask, which is none.
                pairs = [(i, x) for i, x in pairs if params[x.path] in learned] or pairs
            followed = (_follow(node, i, view) for i, view in pairs)
            views[node] = [*dict.fromkeys(filter(None, followed))]
    return {
        path: _choose(uses[path], len(node.shape), node in read, node in learned)
        for path, node in params.items()
    }


def _meets_batch(node: Node, pairs: Sequence[tuple[int, _View]]) -> bool:
    """Whether a node joins the views of its operands with a value of the batch."""
    operands = dict(enumerate(node.inputs))
    # Under `vmap`, a `cond` lets each example choose among forms of one parameter.
    if node.op == "select_n" and len({view.path for _, view in pairs}) == 1:
        del operands[0]
    viewed = {i for i, _ in pairs}
    return any(x.is_varying for i, x in operands.items() if i not in viewed)


def _list_differentiated(node: Node) -> list[Node]:
    """Returns the operands to which a value passes its gradient."""
    is_inexact = jnp.issubdtype(getattr(node.aval, "dtype", bool), jnp.inexact)
    return node.inputs if is_inexact and node.op != "stop_gradient" else []


def _choose(uses: Sequence[Use], rank: int, is_read: bool, is_learned: bool) -> Use:
    if not is_read:
        return Use(ArrayRole("unused"))
    unknown = Use(ArrayRole("unknown"))
    use = min(uses, key=lambda x: _PRECEDENCE.index(x.role.kind), default=unknown)
    if not is_learned and use.role.kind != "matrix":
        return Use(ArrayRole("buffer"))
    if rank < 2:
        return Use(ArrayRole("vector", outputs=tuple(range(rank))))
    return use


def _read_use(node: Node, operand: int, view: _View) -> ArrayRole:
    """Returns the role of a parameter whose view is one operand of a node."""
    dims = range(len(view.dims))
    kind: Kind = "matrix"
    if node.op == "conv_general_dilated":
        numbers = node.params["dimension_numbers"]
        first, *inputs = numbers.rhs_spec if operand else numbers.lhs_spec
        outputs = [first]
    elif node.op in _PRODUCTS:
        numbers, groups = node.params.get("dimension_numbers"), ()
        if ragged := node.params.get("ragged_dot_dimension_numbers"):
            numbers, groups = ragged.dot_dimension_numbers, ragged.rhs_group_dimensions
        inputs, shared = (pair[operand] for pair in numbers)
        outputs = [x for x in dims if x not in (*inputs, *shared, *groups)]
    elif node.op in _LOOKUPS and operand == 0:
        sizes = zip(node.params["slice_sizes"], node.inputs[0].shape, strict=True)
        outputs = [x for x, (taken, size) in enumerate(sizes) if taken == size]
        inputs = [x for x in dims if x not in outputs]
        # Rows of several dims may as well be the matrices of experts.
        if len(view.select(outputs)) > 1 and view.select(inputs):
            return ArrayRole("unknown")
        kind = "table"
    elif any(isinstance(x, Jaxpr) for x in node.params.values()):
        return ArrayRole("unknown")  # Such as a kernel, or a `shard_map`.
    else:
        inputs, outputs = [], []
    summed, kept = view.select(inputs), view.select(outputs)
    if not (summed and kept):
        return ArrayRole("vector", outputs=view.select(dims))
    return (
        ArrayRole("unknown") if {*summed} & {*kept} else ArrayRole(kind, summed, kept)
    )


def _follow(node: Node, operand: int, view: _View) -> _View | None:
    """Returns what becomes of an operand's view in a node that reads no batch."""
    old, new, params = node.inputs[operand].shape, node.shape, node.params
    dims: Iterable[Dims]
    match node.op:
        case "transpose":
            dims = (view.dims[x] for x in params["permutation"])
        case "broadcast_in_dim":
            places = dict(zip(params["broadcast_dimensions"], view.dims, strict=True))
            sizes = dict(zip(places, old, strict=True))
            dims = (places[x] if sizes.get(x) == n else () for x, n in enumerate(new))
        case "reshape" | "squeeze" if old != new:
            dims = map(view.select, match_reshaped_dims(old, new))
        case "row":
            loops = *view.loops, (params["loop"], view.dims[0])
            return _View(view.path, view.dims[1:], loops)
        case "unstack":
            dims = (x for at, x in enumerate(view.dims) if at != params["axis"])
        case "stack" | "rows":
            at = params.get("axis", 0)
            dims = *view.dims[:at], (), *view.dims[at:]
        case "gather" if operand == 0:
            numbers = params["dimension_numbers"]
            gone = *numbers.collapsed_slice_dims, *numbers.operand_batching_dims
            kept = (x for at, x in enumerate(view.dims) if at not in gone)
            places = dict(zip(numbers.offset_dims, kept, strict=True))
            taken = view.select(gone)
            dims = (places.get(at, taken if n > 1 else ()) for at, n in enumerate(new))
        case _ if len(old) == len(new):
            # A slice of one index has chosen a layer of a stack, and a gain of one row
            # is repeated for all.
            triples = zip(view.dims, old, new, strict=True)
            dims = (() if min(a, b) == 1 < max(a, b) else x for x, a, b in triples)
        case _:
            return None
    return view._replace(dims=tuple(dims))


def match_reshaped_dims(old: Sequence[int], new: Sequence[int]) -> list[list[int]]:
    """Returns for each dim of a reshaped array the old dims that it has a part of.

    Example:
        >>> match_reshaped_dims((8, 2, 3), (2, 4, 1, 6))
        [[0], [0], [], [1, 2]]
    """

    def list_strides(shape: Sequence[int]) -> list[tuple[int, int]]:
        ends = [math.prod(shape[dim:]) for dim in range(len(shape) + 1)]
        return [*itertools.pairwise(ends)]

    return [
        [
            at
            for at, (a, b) in enumerate(list_strides(old))
            if max(b, low) < min(a, high)
        ]
        for high, low in list_strides(new)
    ]
