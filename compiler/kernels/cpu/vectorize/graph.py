"""A traced function as a graph of operations, which can be changed and then run.

Each operation of the jaxpr becomes a `Node`, and each array a `Value` that knows what
computes it and what reads it. A pass can thus follow the data in both directions, and
put one operation in the place of several.
"""

import contextlib
import graphlib
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import jax
import numpy as np
from jax.extend.core import JaxprEqn

from diamond.compiler.backend.compat.jaxprs import (
    is_marked_call,
    is_var,
    iter_equations,
    iter_inner_jaxprs,
)

_ELEMENTWISE = """
    abs add add_any and ceil clamp div eq exp expm1 floor ge gt integer_pow is_finite le
    log log1p logistic lt max min mul ne neg not or pow rem round rsqrt select_n sign
    shift_left shift_right_logical sqrt square sub tanh xor
"""
_MOVES = """
    axis_index bitcast_convert_type broadcast_in_dim concatenate convert_element_type
    copy dynamic_slice iota name pad reduce_precision reshape slice squeeze
    stop_gradient transpose
"""
_REDUCTIONS = "reduce_and reduce_max reduce_min reduce_or reduce_sum"
_KEYS = "random_fold_in random_split random_unwrap random_wrap"
# One of these operations can stand for another with the same operands.
_LOCAL = frozenset(f"{_ELEMENTWISE} {_MOVES} {_REDUCTIONS} {_KEYS}".split())
BARRIER = "optimization_barrier"
PRODUCTS = "mul", "square", "integer_pow"
# A product of matrices is not among these, since it rounds differently in a batch.
MERGEABLE = _LOCAL | {"all_gather", "pmax", "ppermute", "psum", BARRIER}
# The parameter that has the body, for each kind of call.
_BODIES = {"jit": "jaxpr", "custom_jvp_call": "call_jaxpr"}


@dataclass(eq=False, slots=True)
class Value:
    """An array of the function.

    Attributes:
        shape: Its shape.
        dtype: The type of its elements.
        node: What computes it, or None for an argument or a constant.
        array: The array itself, once it is computed.
        stack: An array of which this is known to be a row, or None.
        row: The index of that row.
        is_reshaped: Whether a kernel of the function as traced reshapes what it reads
            to get it.
        users: The traced operations that read it.
    """

    shape: tuple[int, ...]
    dtype: Any
    node: Node | None = None
    array: Any = None
    stack: Value | None = None
    row: int = 0
    is_reshaped: bool = False
    users: list[Node] = field(default_factory=list)


@dataclass(eq=False, slots=True)
class Node:
    """An operation of the function.

    Attributes:
        compute: Maps the arrays of `inputs` to those of `outputs`.
        inputs: Its operands.
        outputs: Its results.
        name: That of its primitive, or "" if it is new or has been replaced.
        params: Those of its primitive.
        scope: Its named scopes, which may identify a collective.
    """

    compute: Callable[..., Sequence[Any]]
    inputs: list[Value]
    outputs: list[Value]
    name: str = ""
    params: dict[str, Any] = field(default_factory=dict)
    scope: str = ""


class Graph:
    """The operations of a jaxpr that is called with `arrays`, its constants first.

    Attributes:
        nodes: The traced operations, each after those whose results it reads.
    """

    def __init__(self, jaxpr: Any, arrays: Sequence[Any]) -> None:
        self.nodes: list[Node] = []
        self._effects: list[Node] = []
        # The literals and the results of operations, by all that decides their values.
        self._known: dict[Any, list[Value]] = {}
        self._results = self._add_jaxpr(jaxpr, [*map(_make_constant, arrays)], "")

    def run(self) -> Sequence[Any]:
        """Runs the operations that have side effects, or that the results need.

        Raises:
            graphlib.CycleError: Before any has run, if one needs its own result.
        """
        sorter = graphlib.TopologicalSorter[Node]()
        for earlier, later in itertools.pairwise(self._effects):
            sorter.add(later, earlier)
        pending = [*self._effects, *(x.node for x in self._results if x.node)]
        seen = set()
        while pending:
            if (node := pending.pop()) not in seen:
                seen.add(node)
                operands = [x.node for x in node.inputs if x.node]
                sorter.add(node, *operands)
                pending += operands
        for node in sorter.static_order():
            arrays = node.compute(*(x.array for x in node.inputs))
            for value, array in zip(node.outputs, arrays, strict=True):
                value.array = array
        return [x.array for x in self._results]

    def _add_jaxpr(self, jaxpr: Any, arguments: list[Value], scope: str) -> list[Value]:
        values: dict[Any, Value] = dict(
            zip([*jaxpr.constvars, *jaxpr.invars], arguments, strict=True)
        )

        def read(atom: Any) -> Value:
            if is_var(atom):
                return values[atom]
            literal = Value(atom.aval.shape, atom.aval.dtype, array=atom.val)
            key = atom.aval, np.asarray(atom.val).tobytes()
            return self._known.setdefault(key, [literal])[0]

        for equation in jaxpr.eqns:
            inputs = [read(atom) for atom in equation.invars]
            own = "/".join(filter(None, (scope, str(equation.source_info.name_stack))))
            if _should_inline(equation):
                body = equation.params[_BODIES[equation.primitive.name]]
                inputs = [*map(_make_constant, body.consts), *inputs]
                outputs = self._add_jaxpr(body, inputs, own)
            elif equation.primitive.name == "split":
                outputs = self._add_split(inputs[0], **equation.params)
            else:
                outputs = self._add_equation(equation, inputs, own)
            values.update(zip(equation.outvars, outputs, strict=True))
        return [read(atom) for atom in jaxpr.outvars]

    def _add_equation(
        self, equation: JaxprEqn, inputs: list[Value], scope: str
    ) -> list[Value]:
        name, params = equation.primitive.name, equation.params
        # An optimizer converts its numbers anew for each parameter. Only if these are
        # one value is it plain that all rows share them.
        key = (name, *params.values(), *inputs) if name in _LOCAL else object()
        if key in self._known:
            return self._known[key]
        node = Node(partial(_bind, equation, scope), inputs, [], name, params, scope)
        avals: list[Any] = [x.aval for x in equation.outvars]
        node.outputs = self._known[key] = [Value(x.shape, x.dtype, node) for x in avals]
        if name == "reduce_sum":
            _absorb_product(node)
        if any(type(x).__name__ != "NamedAxisEffect" for x in equation.effects):
            self._effects.append(node)
        self._add_node(node)
        return node.outputs

    def _add_split(self, whole: Value, sizes: Any, axis: int) -> list[Value]:
        """Adds a `split` as one `slice` for each of its parts."""
        before, after, parts = whole.shape[:axis], whole.shape[axis + 1 :], []
        for end, size in zip(itertools.accumulate(sizes), sizes, strict=True):
            params: dict[str, Any] = {
                "start_indices": (*[0] * axis, int(end - size), *[0] * len(after)),
                "limit_indices": (*before, int(end), *after),
                "strides": None,
            }
            parts.append(Value((*before, int(size), *after), whole.dtype))
            node = redefine(parts[-1], partial(jax.lax.slice, **params), [whole])
            node.name, node.params = "slice", params
            self._add_node(node)
        return parts

    def _add_node(self, node: Node) -> None:
        self.nodes.append(node)
        for value in node.inputs:
            value.users.append(node)


def derive(
    compute: Callable[..., Any], inputs: Sequence[Value], shape: Any, dtype: Any
) -> Value:
    """Returns the result of a new operation."""
    redefine(value := Value(shape, dtype), compute, inputs)
    return value


def redefine(
    value: Value, compute: Callable[..., Any], inputs: Sequence[Value]
) -> Node:
    """Has a new operation compute a value, and returns that operation."""
    value.node = Node(lambda *arrays: [compute(*arrays)], list(inputs), [value])
    return value.node


def enter_scope(scope: str) -> contextlib.AbstractContextManager[Any]:
    """Like `jax.named_scope`, but accepts an empty name."""
    return jax.named_scope(scope) if scope else contextlib.nullcontext()


def _make_constant(array: Any) -> Value:
    aval = jax.typeof(array)
    return Value(aval.shape, aval.dtype, array=array)


def _bind(equation: JaxprEqn, scope: str, *arrays: Any) -> Any:
    """Repeats a traced operation."""
    with enter_scope(scope), equation.ctx.manager:
        params = equation.primitive.get_bind_params(equation.params)
        results = equation.primitive.bind(*arrays, **params)
    return results if equation.primitive.multiple_results else [results]


def _should_inline(equation: JaxprEqn) -> bool:
    """Returns whether an equation is a call that may hide equal operations."""
    if equation.primitive.name not in _BODIES or equation.ctx.xla_metadata:
        return False
    [body] = iter_inner_jaxprs(equation)
    names = (x.primitive.name for x in iter_equations(body))
    return is_marked_call(equation) or all(
        name in MERGEABLE or name in _BODIES or name == "stack" for name in names
    )


def _absorb_product(total: Node) -> None:
    """Has a sum compute the product that it reads, since XLA rounds the two as one."""
    product, add = total.inputs[0].node, total.compute
    if product and product.name in PRODUCTS:
        total.compute = lambda *arrays: add(*product.compute(*arrays))
        total.params = {"sum": total.params, product.name: product.params}
        total.inputs = product.inputs
