"""Tells how the devices' values of a variable that a model writes become one.

Each device computes the new value from its own examples. The right way to combine them
gives what one device would compute from all examples, and so depends on how the value
grows with their number. Two traces, for a batch and for twice as many examples, show
which arrays have a row for each example, and which constants count them.

A value's *degree* is then 0 for a mean over the examples, 1 for a sum, and `max` or
`min` for an extreme. It is None if the value is none of these, as a queue of examples.
"""

import math
from collections.abc import Sequence
from functools import cache
from typing import Literal

import jax.numpy as jnp
import numpy as np

from diamond.compiler.plan.roles import Combination
from diamond.runtime.core.models.roles.graph import Graph, Node, search

type Degree = float | Literal["max", "min", "constant"] | None

# These pass on the values of their first operand.
_COPIES = {
    *("convert_element_type", "stop_gradient", "copy", "name", "sharding_constraint"),
    *("reshape", "squeeze", "broadcast_in_dim", "transpose"),
    *("row", "rows", "carry", "custom"),
}
# These select or join values, so what holds for all operands holds for the result.
_SELECTIONS = {
    *("slice", "dynamic_slice", "dynamic_update_slice", "concatenate", "pad", "rev"),
    *("scatter", "gather", "stack", "unstack", "select_n", "either"),
}
_SUMS = {"add", "add_any", "reduce_sum", "scatter-add"}
_REDUCTIONS: dict[str, Degree] = {
    **dict.fromkeys(("reduce_sum", "scatter-add", "dot_general"), 1),
    **dict.fromkeys(("reduce_max", "scatter-max", "reduce_or"), "max"),
    **dict.fromkeys(("reduce_min", "scatter-min", "reduce_and"), "min"),
}
_EXTREMES = {"max": "max", "or": "max", "min": "min", "and": "min"}
_POWERS = {"sqrt": 0.5, "rsqrt": -0.5, "square": 2}


def is_kept(old: Node, new: Node) -> bool:
    """Returns whether a variable comes out of a trace as it went in."""
    return _skip_copies(new) is old


class StateReader:
    """Reads `graph`, beside the graph of the same function for twice the examples."""

    def __init__(self, graph: Graph, doubled: Graph) -> None:
        self._twins = dict(zip(graph.nodes, doubled.nodes, strict=True))
        self._find_degree = cache(self._compute_degree)

    def find_combination(self, old: Node, new: Node) -> Combination:
        """Returns the rule for a variable, given its input and its output."""
        degree = self._find_degree(new)
        is_float = jnp.issubdtype(new.aval.dtype, jnp.floating)
        if degree == "max" or degree == "min":
            return degree
        if degree == "constant" and not is_float:
            return "equal"
        if degree in ("constant", 0) and is_float:
            return "mean"
        if degree == 1 and not self._reads(new, old):
            return "sum"
        return "increments" if self._adds_to(new, old) else "unknown"

    def _has_rows(self, node: Node) -> bool:
        return node.shape != self._twins[node].shape

    def _reads(self, node: Node, old: Node) -> bool:
        """Whether `old` enters a value other than through what each example gets."""
        return old in search([node], lambda x: () if self._has_rows(x) else x.inputs)

    def _adds_to(self, node: Node, old: Node) -> bool:
        """Whether a value is `old` plus sums over the examples."""
        node = _skip_copies(node)
        terms = _list_values(node)
        if node.op in ("select_n", "either"):
            return all(self._adds_to(term, old) for term in terms)
        if node.op in ("add", "sub", "scatter-add"):
            kept = [x for x in terms if self._reads(x, old)]
            if len(kept) != 1 or (node.op != "add" and kept[0] is not terms[0]):
                return False
            [change] = (x for x in terms if x is not kept[0])
            is_sum = self._has_rows(change) or self._find_degree(change) == 1
            return is_sum and self._adds_to(kept[0], old)
        return node is old

    def _compute_degree(self, node: Node) -> Degree:
        node = _skip_copies(node)
        if node.op == "constant":
            return self._find_constant_degree(node)
        has_rows = self._has_rows(node)
        # Only a factor, such as a division by the batch's size, scales each example.
        if has_rows and node.op not in ("mul", "div"):
            return 0
        if not has_rows and any(map(self._has_rows, node.inputs)):
            return self._reduce(node)
        degree = _combine(node, [*map(self._find_degree, _list_values(node))])
        if degree != "constant":
            return degree
        # The batch may still choose among constants, by an index or a condition.
        choices = {*map(self._find_degree, node.inputs)} - {"constant"}
        return (0 if choices == {0} else None) if choices else "constant"

    def _find_constant_degree(self, node: Node) -> Degree:
        values = [x.params.get("value", 0) for x in (node, self._twins[node])]
        own, twin = (0.0 if np.ndim(x) else float(np.real(x)) for x in values)
        if own == twin or not 0 < own * twin < math.inf:
            return "constant"
        # A variance divides by one less than the count, and a norm by its root.
        return round(2 * math.log2(twin / own)) / 2

    def _reduce(self, node: Node) -> Degree:
        """Returns the degree of a value that has lost the rows of its operands."""
        degree = _REDUCTIONS.get(node.op)
        if degree != 1:
            return degree
        factors = [
            self._find_degree(x) for x in _list_values(node) if self._has_rows(x)
        ]
        return _add_degrees([1, *factors])


def _skip_copies(node: Node) -> Node:
    while node.op in _COPIES:
        node = node.inputs[0]
    return node


def _list_values(node: Node) -> list[Node]:
    """Returns a node's operands without its indices and conditions."""
    if node.op.startswith("scatter"):
        return node.inputs[::2]
    places = {
        "select_n": slice(1, None),
        "either": slice(-1),
        "dynamic_update_slice": slice(2),
        **dict.fromkeys(("gather", "dynamic_slice"), slice(1)),
    }
    return node.inputs[places.get(node.op, slice(None))]


def _add_degrees(degrees: Sequence[Degree]) -> Degree:
    """Returns the degree of a product."""
    numbers = [x for x in degrees if isinstance(x, int | float)]
    return (
        sum(numbers)
        if len(numbers) + degrees.count("constant") == len(degrees)
        else None
    )


def _combine(node: Node, degrees: list[Degree]) -> Degree:
    """Returns the degree of an operation's result, given those of its values."""
    op, found = node.op, {*degrees} - {"constant"}
    if not found or found == {0}:
        return 0 if found else "constant"
    if found in ({"max"}, {"min"}):
        # An increasing function of each device's maximum has the whole batch's as its
        # largest value. Factors are taken to be positive, as those of an average are.
        [extreme] = found
        is_first = degrees[1:] == ["constant"] and op in ("sub", "div")
        is_increasing = is_first or op in ("add", "mul", *_SELECTIONS)
        is_same = extreme in (_EXTREMES.get(op), _REDUCTIONS.get(op))
        return extreme if is_increasing or is_same else None
    if op == "div" and isinstance(degrees[1], int | float):
        return _add_degrees([degrees[0], -degrees[1]])
    if op in ("mul", "div", "dot_general"):
        return _add_degrees(degrees)
    power = node.params["y"] if op == "integer_pow" else _POWERS.get(op)
    if power and isinstance(degrees[0], int | float):
        return power * degrees[0]
    # A constant beside a sum only guards a division, unless `_reads` finds it.
    is_linear = op in _SUMS | _SELECTIONS or op in ("sub", "neg", "max", "min")
    is_number = all(isinstance(x, int | float) for x in found)
    return found.pop() if is_linear and is_number and len(found) == 1 else None
