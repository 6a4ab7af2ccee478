"""Tells how the devices' values of a variable that a model writes become one.

Each device computes the new value from its own examples. The right way to combine them
gives what one device would compute from all examples, and so depends on how the value
grows with their number. Two traces, for a batch and for twice as many examples, show
which arrays have a row for each example, and which constants count them.

A value's *degree* is then 0 for a mean over the examples, 1 for a sum, and `max` or
`min` for an extreme. It is None if the value is none of these, as a queue of examples.
"""

from collections.abc import Mapping, Sequence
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
_LINEAR = {*_SUMS, *_SELECTIONS, "sub", "neg"}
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


def find_combinations(
    graph: Graph, doubled: Graph | None, written: Mapping[Node, int]
) -> dict[Node, Combination]:
    """Returns the rule for each variable that a function writes.

    Args:
        graph: The function's values.
        doubled: Those for twice the examples, unless it takes only one size of batch.
        written: For the input of each variable, the place of its new value's output.
    """
    gathers = any(node.op == "gathered" for node in graph.nodes)
    rules: dict[Node, Combination] = {}
    for old, place in written.items():
        new = graph.outputs[place]
        sources = search([new], lambda x: () if x.op == "gathered" else x.inputs)
        if any(x.op == "gathered" for x in sources):
            # From what they have gathered, all devices compute the same.
            is_own = any(x.op == "input" and x.is_varying for x in sources)
            rules[old] = "unknown" if is_own else _choose_for_equal(new)
        elif doubled and (twins := _pair(new, doubled.outputs[place])):
            rules[old] = _Reader(twins, gathers).find_combination(old, new)
        else:
            rules[old] = "unknown" if doubled or new.is_varying else "mean"
    # What is derived from a device's total, as Welford's mean is, can only be averaged
    # if that total stays the device's own.
    unknown = (graph.outputs[written[x]] for x in rules if rules[x] == "unknown")
    for old in search(unknown, lambda node: node.inputs) & rules.keys():
        rules[old] = "unknown" if rules[old] == "increments" else rules[old]
    return rules


def _choose_for_equal(new: Node) -> Combination:
    return "mean" if jnp.issubdtype(new.aval.dtype, jnp.floating) else "equal"


def _pair(node: Node, twin: Node) -> dict[Node, Node]:
    """Pairs all that two values are computed from, or nothing if that is not alike."""
    twins, pending = {}, [(node, twin)]
    while pending:
        node, twin = pending.pop()
        if (node.op, len(node.inputs)) != (twin.op, len(twin.inputs)):
            return {}
        if node not in twins:
            twins[node] = twin
            pending += zip(node.inputs, twin.inputs, strict=True)
    return twins


class _Reader:
    """Reads values beside their `twins`, which are those for twice the examples."""

    def __init__(self, twins: Mapping[Node, Node], gathers: bool) -> None:
        self._twins = twins
        self._gathers = gathers
        self._find_degree = cache(self._compute_degree)

    def find_combination(self, old: Node, new: Node) -> Combination:
        """Returns the rule for a variable, given its input and its output."""
        degree = self._find_degree(new)
        if degree == "max" or degree == "min":
            return degree
        if degree == "constant" or (degree, _choose_for_equal(new)) == (0, "mean"):
            return _choose_for_equal(new)
        if self._is_sum(new):
            return "sum"
        return "increments" if self._adds_to(new, old) else "unknown"

    def _has_rows(self, node: Node) -> bool:
        return node.shape != self._twins[node].shape

    def _reads(self, node: Node, old: Node) -> bool:
        """Whether `old` enters a value other than through what each example gets."""
        return old in search([node], lambda x: () if self._has_rows(x) else x.inputs)

    def _is_sum(self, node: Node) -> bool:
        """Whether a value for all examples is the sum of those for any parts."""
        node = _skip_copies(node)
        if self._find_degree(node) != 1:
            return bool(np.all(_get_value(node) == 0))
        values = [x for x in _list_values(node) if not self._has_rows(x)]
        if node.op == "constant":  # It may count what `gather_batch` has returned.
            return not self._gathers
        if len(values) < len(_list_values(node)):
            return all(map(self._is_sum, values))
        if node.op in ("mul", "div", "dot_general"):
            values = [x for x in values if self._find_degree(x) not in ("constant", 0)]
        elif node.op not in _LINEAR:
            return False
        return all(map(self._is_sum, values))

    def _is_stored(self, node: Node) -> bool:
        """Whether a value is the same for any batch, but may change between steps."""
        return self._find_degree(node) == "constant" and any(
            x.op == "input" for x in search([node], lambda x: x.inputs)
        )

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
            is_sum = self._has_rows(change) or self._is_sum(change)
            return is_sum and self._adds_to(kept[0], old)
        return node is old

    def _compute_degree(self, node: Node) -> Degree:
        node = _skip_copies(node)
        if node.op == "constant":
            return self._find_constant_degree(node)
        if node.op in (
            "get",
            "swap",
        ):  # The graph does not show what a `jax.Ref` holds.
            return None
        has_rows = self._has_rows(node)
        # Only a factor, such as a division by the batch's size, scales each example.
        if has_rows and node.op not in ("mul", "div"):
            return 0
        values = _list_values(node)
        if not has_rows and any(map(self._has_rows, node.inputs)):
            degree = self._reduce(node)
        else:
            degree = _combine(node, [*map(self._find_degree, values)])
        # A stored total is that of all devices, to which one device adds only its part.
        is_total = degree == 1 and node.op in _SUMS | {"sub"}
        if is_total and any(map(self._is_stored, values)):
            return None
        if degree != "constant":
            return degree
        # The batch may still choose among constants, by an index or a condition.
        choices = {*map(self._find_degree, node.inputs)} - {"constant"}
        return (0 if choices == {0} else None) if choices else "constant"

    def _find_constant_degree(self, node: Node) -> Degree:
        own, twin = _get_value(node), _get_value(self._twins[node])
        if own.shape != twin.shape or np.array_equal(own, twin, equal_nan=True):
            return "constant"
        # A variance divides by one less than the count, and a norm by its root.
        with np.errstate(all="ignore"):
            degrees = np.unique(np.round(2 * np.log2(twin / own))[own != 0] / 2)
        is_one = len(degrees) == 1 and np.isfinite(degrees[0])
        return float(degrees[0]) if is_one else None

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


def _get_value(node: Node) -> np.ndarray:
    """Returns the value of a constant, or NaN if it is not known."""
    node = _skip_copies(node)
    value = node.params["value"] if node.op == "constant" else np.nan
    try:
        return np.real(np.asarray(value, complex))
    except TypeError:  # It is a tracer or a key.
        return np.asarray(np.nan)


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
        return _combine_extremes(node, degrees)
    if op == "div" and isinstance(degrees[1], int | float):
        return _add_degrees([degrees[0], -degrees[1]])
    if op in ("mul", "div", "dot_general"):
        return _add_degrees(degrees)
    power = node.params["y"] if op == "integer_pow" else _POWERS.get(op)
    if power and isinstance(degrees[0], int | float):
        return power * degrees[0]
    # A constant beside a sum may guard a division, so the degree stays.
    is_linear = op in _LINEAR or op in ("max", "min")
    is_number = all(isinstance(x, int | float) for x in found)
    return found.pop() if is_linear and is_number and len(found) == 1 else None


def _combine_extremes(node: Node, degrees: list[Degree]) -> Degree:
    """Like `_combine`, for values that are constants or extremes of one kind.

    An increasing function of each device's maximum has the whole batch's as its largest
    value, and a decreasing one as its smallest.
    """
    [place, *others] = (i for i, x in enumerate(degrees) if x != "constant")
    op, extreme = node.op, degrees[place]
    if op in _SELECTIONS or extreme in (_EXTREMES.get(op), _REDUCTIONS.get(op)):
        return extreme
    if others or not (op in ("add", "sub", "neg", "mul") or (op, place) == ("div", 0)):
        return None
    is_decreasing = op == "neg" or (op, place) == ("sub", 1)
    if op in ("mul", "div"):
        # A factor that is not known is taken to be positive, as an average's are.
        is_decreasing = bool(np.all(_get_value(node.inputs[1 - place]) < 0))
    return "max" if (extreme == "max") != is_decreasing else "min"
