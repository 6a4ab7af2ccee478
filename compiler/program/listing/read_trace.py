"""Reduces the jaxpr of a step to its collectives, its products and its loops.

Named scopes say what an equation is for: those of `plan/scopes.py`, by which the plan
and the certificate count traffic, and the labels of `backend/labels.py`.
"""

import itertools
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

from jax.extend import core

from diamond.compiler.backend.compat import is_var, iter_inner_jaxprs
from diamond.compiler.backend.labels import find_label
from diamond.compiler.passes.count_collectives import HLO_NAMES, read_axes
from diamond.compiler.plan import Plan
from diamond.compiler.plan.scopes import (
    list_branch_scopes,
    parse_branch_fractions,
    parse_innermost_scope,
)
from diamond.compiler.program.listing.nodes import (
    Body,
    Branch,
    Collective,
    Direction,
    Layers,
    Loop,
    Node,
    Phase,
    Round,
    iter_nodes,
)

_FUNCTIONS = {"psum_invariant": "psum", "reduce_scatter": "psum_scatter"}
# Without a label, a layer is named after its product.
_PRODUCTS = {
    "dot_general": "matmul",
    "ragged_dot_general": "matmul",
    "conv_general_dilated": "conv",
}
_LOOKUPS = ("gather", "scatter-add")
_PHASES = (
    *("optimizer", "view", "correct_grads", "correct_params"),
    *("contribute", "mean", "apply_mean", "exchange"),
)
# What the collectives of these scopes send, by the end of the scope's name.
_OPERANDS = {
    "clip": "norms",
    "examples": "outputs",
    "optimizer": "grads",
    "statistics": "statistics",
    "variables": "variables",
    "weight": "weight",
}


def read_step(jaxpr: core.Jaxpr, plan: Plan) -> Body:
    """Returns the nodes of a step of `plan`, whose jaxpr has no dead code."""
    return _join_neighbors(_read_jaxpr(jaxpr, "", 1, plan))


def abbreviate_dtype(dtype: Any) -> str:
    """Returns the short name that JAX prints for a type.

    Example:
        >>> [
        ...     abbreviate_dtype(x)
        ...     for x in ("bfloat16", "uint8", "int32", "float8_e4m3fn")
        ... ]
        ['bf16', 'u8', 'i32', 'f8_e4m3fn']
    """
    return str(dtype).replace("float", "f").replace("uint", "u").replace("int", "i")


def _read_jaxpr(
    jaxpr: core.Jaxpr, outer: str, num_ticks: int, plan: Plan, first_hop: int = 0
) -> Iterator[Node]:
    """Yields each equation's nodes, within the branches and the round that it enters.

    `outer` has the scopes around the jaxpr, and `num_ticks` is the length of the
    pipeline's loop that it is in. `first_hop` is the least `Collective.hop` within it.
    """
    hops: dict[Any, int] = {}
    for equation in jaxpr.eqns:
        name, own = equation.primitive.name, str(equation.source_info.name_stack)
        path = f"{outer}/{own}"
        loop_name = find_label("loop", own) if name == "scan" else ""
        length = equation.params["length"] if name == "scan" else 1
        hop = max([first_hop, *(hops.get(x, 0) for x in equation.invars if is_var(x))])
        inner_ticks = length if loop_name == "tick" else num_ticks
        nodes = tuple(
            node
            for inner in iter_inner_jaxprs(equation)
            for node in _read_jaxpr(inner, path, inner_ticks, plan, hop)
        )
        if name in HLO_NAMES:
            # XLA removes a collective of a device with itself.
            is_sent = any(plan.axis(axis).size > 1 for axis in read_axes(equation))
            nodes = tuple(_read_collective(equation, path, hop)) if is_sent else ()
        elif name == "scan" and not all(isinstance(x, Phase) for x in nodes):
            nodes = (Loop(loop_name, length, nodes),)
        elif not nodes:
            nodes = _read_work(name, path)
        if _find_exchange(path, plan) or find_label("does", path) == "optimizer":
            sent = (x.hop + 1 for x in iter_nodes(nodes) if isinstance(x, Collective))
            hops |= dict.fromkeys(equation.outvars, max(sent, default=hop))
        if nodes:
            yield from _enclose(nodes, outer, path, num_ticks, plan)


def _enclose(nodes: Body, outer: str, path: str, num_ticks: int, plan: Plan) -> Body:
    """Puts nodes into the branches and the round that `path` has and `outer` lacks."""
    branches = list_branch_scopes(path)
    while branches and branches[-1][1] not in outer:
        fractions = parse_branch_fractions("/".join(scope for _, scope in branches))
        counts = tuple(int(num_ticks * fraction) for fraction in fractions)
        nodes = (Branch(branches.pop()[0], counts, nodes),)
    exchange = _find_exchange(path, plan)
    if exchange and exchange != _find_exchange(outer, plan):
        return (Round(exchange, nodes),)
    return nodes


def _find_exchange(path: str, plan: Plan) -> str | None:
    scope = parse_innermost_scope(path)
    return scope if any(scope == each.name for each in plan.exchanges) else None


def _read_work(primitive: str, path: str) -> Body:
    """Returns the node for an equation that does not communicate, if it needs one."""
    label = find_label("does", path)
    if label in _PHASES:
        return (Phase(label),)
    if label in ("encode", "decode"):
        return (Phase(label, find_label("holds", path) or "x"),)
    # An embedding is the one layer that has no product.
    if primitive in _PRODUCTS or (label == "embedding" and primitive in _LOOKUPS):
        return (Layers((label or _PRODUCTS[primitive],), _find_direction(path)),)
    return ()


def _find_direction(path: str) -> Direction:
    """Reads the scopes by which JAX marks transposed and rematerialized code."""
    _, transposed, inner = path.rpartition("transpose(")
    if "rematted_computation" in inner:
        return "recomputed"
    return "backward" if transposed else "forward"


def _read_collective(
    equation: core.JaxprEqn, path: str, hop: int
) -> Iterator[Collective]:
    """Yields a node for each operand of a collective."""
    scope, primitive = parse_innermost_scope(path) or "", equation.primitive.name
    activations = "dx" if _find_direction(path) == "backward" else "x"
    name = _OPERANDS.get(scope.rpartition(".")[2]) or find_label("holds", path)
    if name == "params" and primitive == "reduce_scatter":
        name = "grads"  # Autodiff has transposed a gather, which keeps its labels.
    pairs = tuple(sorted(equation.params.get("perm", ())))
    for operand in equation.invars:
        aval: Any = operand.aval
        yield Collective(
            function=_FUNCTIONS.get(primitive, primitive),
            axes=read_axes(equation),
            scope=scope,
            phase=find_label("does", path),
            operand=name or activations,
            result=name or activations,
            dtype=abbreviate_dtype(aval.dtype),
            shape=tuple(aval.shape),
            num_bytes=aval.size * aval.dtype.itemsize,
            pairs=(pairs,) if pairs else (),
            hop=hop,
        )


def _join_neighbors(nodes: Iterable[Node]) -> Body:
    """Joins the equations of one branch or round, and repetitions of the same work."""

    def find_key(node: Node) -> object:
        if isinstance(node, Branch | Round):
            return replace(node, body=())
        return node if isinstance(node, Layers | Phase) else object()

    joined: list[Node] = []
    for _, group in itertools.groupby(nodes, find_key):
        first, *others = group
        if isinstance(first, Branch | Round | Loop):
            parts = (x.body for x in (first, *others) if isinstance(x, type(first)))
            first = replace(first, body=_join_neighbors(itertools.chain(*parts)))
        joined.append(first)
    return tuple(joined)
