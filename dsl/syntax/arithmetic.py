"""Replaces the arithmetic in a syntax tree by its results.

    let n = 2
    data digits { batch = (n + 2) * 6 }

This runs after bases and overrides have been applied, so a changed constant changes all
that follows from it. The checker then sees only numbers. They are computed as exact
fractions and rounded once, so `0.1 + 0.2` is `0.3`, and `n / 3 * 3` is a whole number.
"""

import sys
from dataclasses import replace
from fractions import Fraction
from itertools import islice
from typing import NamedTuple

from diamond.dsl.diagnostics.diagnostic import Diagnostic, Label, SchemeError
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import did_you_mean, shorten
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.lexer import MAX_ERRORS
from diamond.dsl.syntax.printer import format_node
from diamond.dsl.syntax.spans import map_nodes
from diamond.dsl.syntax.tree_builder import SUFFIX_FACTORS
from diamond.dsl.vocabulary.base import units
from diamond.dsl.vocabulary.base.constraints import MAX_INT64
from diamond.dsl.vocabulary.hardware import find_currency

# Repeated squaring doubles the digits of a fraction, even if its value stays near 1.
MAX_BITS = 4096
# Comparing an unknown name with all constants of a huge file would take minutes.
MAX_CANDIDATES = 100
VERBS = {"+": "add", "-": "subtract", "*": "multiply", "/": "divide"}


class _Measure(NamedTuple):
    """An exact number, and the unit in which it counts."""

    amount: Fraction
    unit: str | None = None

    @property
    def quantity(self) -> str | None:
        """What is measured. Each currency is a quantity of its own."""
        return units.QUANTITY_BY_UNIT.get(self.unit or "", self.unit)

    @property
    def factor(self) -> Fraction:
        """The size of the unit, in the base unit of its quantity."""
        if self.unit is None or self.unit not in units.QUANTITY_BY_UNIT:
            return Fraction(1)
        return units.UNITS[units.QUANTITY_BY_UNIT[self.unit]][self.unit]

    def describe(self) -> str:
        """Names the unit for a message."""
        return f"a number in `{self.unit}`" if self.unit else "a number without a unit"


class Calculator:
    """Computes the items of one file, in their order.

    Attributes:
        errors: What could not be computed, and why.
        gaps: The places that got a placeholder, because of an error there or in a
            constant that they use.
    """

    def __init__(self, file: tree.File | None = None) -> None:
        self.errors: list[Diagnostic] = []
        self.gaps: list[Span] = []
        lets = file.constants if file else []
        self._lets = {let.name.text: let for let in reversed(lets)}
        # The constants so far. Each is computed once, so long chains need no recursion.
        self._values: dict[str, tree.Value] = {}
        self._results: dict[Span, _Measure] = {}

    def compute[NodeT: tree.Node](self, node: NodeT) -> NodeT:
        """Returns a node in which each expression has become a `tree.Result`.

        Example:
            >>> from diamond.dsl.syntax.parser import parse_statement
            >>> let, _ = parse_statement("(1 s + 500 ms) / 3", "let pause = ")
            >>> format_node(Calculator().compute(let).value)
            '500 ms'
        """
        if len(self.gaps) > MAX_ERRORS:  # The caller gives up on such a file.
            return node
        if any(isinstance(each, tree.Expression) for each in tree.walk([node])):
            node = map_nodes(node, tree.Expression, self._make_result)
        if isinstance(node, tree.Let):
            value = node.value
            if isinstance(value, tree.Name):
                value = self._values.get(value.text, value)
            self._values.setdefault(node.name.text, value)
        return node

    def _make_result(self, node: tree.Expression) -> tree.Result:
        try:
            self._results[node.span] = result = self._evaluate(node)
            value, unit = _round(result, node.span)
        except SchemeError as error:
            self._results.pop(node.span, None)
            self.errors += error.diagnostics
            self.gaps.append(node.span)
            value, unit = 1, None
        names = tuple(x for x in tree.walk([node]) if isinstance(x, tree.Name))
        return tree.Result(value, unit, str(value), node.span, names)

    def _evaluate(self, node: tree.Value) -> _Measure:
        match node:
            case tree.Number():
                _check_unit(node.unit, node.span)
                return _Measure(_read_exactly(node), node.unit)
            case tree.Name():
                return self._look_up(node)
            case tree.Negation(operand):
                amount, unit = self._evaluate(operand)
                return _Measure(-amount, unit)
            case tree.Group(inner, None):
                return self._evaluate(inner)
            case tree.Group(inner, unit):
                _check_unit(unit, node.span)
                result = self._evaluate(inner)
                if result.quantity == _Measure(result.amount, unit).quantity:
                    return result
                return _apply("*", result, _Measure(Fraction(1), unit), node.span)
            case tree.Arithmetic((first, *others), operators):
                result = self._evaluate(first)
                for operator, other in zip(operators, others, strict=True):
                    span = first.span.to(other.span)
                    result = _apply(operator, result, self._evaluate(other), span)
                return result
        raise _make_error(
            "D019", f"cannot compute with `{format_node(node)}`", node.span
        )

    def _look_up(self, name: tree.Name) -> _Measure:
        value, let = self._values.get(name.text), self._lets.get(name.text)
        if let is None:
            message = f"unknown constant `{shorten(name.text)}`"
            recent = islice(reversed(self._values), MAX_CANDIDATES)
            help_text = did_you_mean(name.text, recent) or (
                f"define it with `let {shorten(name.text)} = ...`, or put a text in "
                "quotes"
            )
            raise _make_error("D031", message, name.span, help_text)
        definition = Label(let.value.span, "defined here")
        if value is None:
            message = f"constant `{name.text}` is used before it is defined"
            help_text = "a constant may use earlier ones, but never itself"
            raise _make_error("D030", message, name.span, help_text, definition)
        if not isinstance(value, tree.Number):
            message = f"cannot compute with `{name.text}`, which is not a number"
            raise _make_error("D019", message, name.span, None, definition)
        if not isinstance(value, tree.Result):
            return self._evaluate(value)
        if value.span not in self._results:
            raise SchemeError(())  # The error in its definition is reported already.
        return self._results[value.span]


def _read_exactly(number: tree.Number) -> Fraction:
    """Returns the value of a literal's digits, which its float only comes close to."""
    if number.value == 0:  # `Fraction` would compute the power in `0e999999999`.
        return Fraction(0)
    digits = number.text.rstrip("kMGT").replace("_", "")
    return Fraction(digits) * SUFFIX_FACTORS.get(number.text[-1], 1)


def _check_unit(unit: str | None, span: Span) -> None:
    if unit and unit not in units.QUANTITY_BY_UNIT and not find_currency(unit):
        help_text = did_you_mean(units.respell_unit(unit), units.QUANTITY_BY_UNIT)
        raise _make_error("D027", f"unknown unit `{shorten(unit)}`", span, help_text)


def _apply(operator: str, left: _Measure, right: _Measure, span: Span) -> _Measure:
    """Returns the result of one operation, or raises its error."""
    if operator == "/" and right.amount == 0:
        raise _make_error("D019", "division by zero", span)
    result = _combine(operator, left, right)
    if result is None:
        message = f"cannot {VERBS[operator]} {left.describe()} and {right.describe()}"
        help_text = "give both the same kind of unit"
        if operator in "*/":
            help_text = f"{VERBS[operator]} by a number without a unit"
        raise _make_error("D027", message, span, help_text)
    numerator, denominator = result.amount.as_integer_ratio()
    if max(numerator.bit_length(), denominator.bit_length()) > MAX_BITS:
        raise _make_error(
            "D008", "number out of range: the result has too many digits", span
        )
    return result


def _combine(operator: str, left: _Measure, right: _Measure) -> _Measure | None:
    """Like `_apply`, but returns None if the units do not go together."""
    quantities = {left.quantity, right.quantity}
    # A bare number counts steps wherever steps are expected.
    are_alike = len(quantities) == 1 or quantities == {None, "steps"}
    if operator in "+-" and are_alike:
        smaller = min(left, right, key=lambda x: (x.unit is None, x.factor))
        sign = 1 if operator == "+" else -1
        total = left.amount * left.factor + sign * right.amount * right.factor
        return _Measure(total / smaller.factor, smaller.unit)
    if operator == "*" and None in quantities:
        return _Measure(left.amount * right.amount, left.unit or right.unit)
    if operator == "*" and "ratio" in quantities:
        share, whole = (left, right) if left.quantity == "ratio" else (right, left)
        return _Measure(share.amount * share.factor * whole.amount, whole.unit)
    if operator == "/" and right.unit is None:
        return _Measure(left.amount / right.amount, left.unit)
    if operator == "/" and are_alike:
        return _Measure(left.amount * left.factor / (right.amount * right.factor))
    return None


def _round(result: _Measure, span: Span) -> tuple[int | float, str | None]:
    """Returns the value and the unit of the literal that comes closest to a result."""
    amount, unit = result
    # A third of a minute has no decimal form, but its 20 seconds have.
    if amount.denominator > 1 and unit in units.QUANTITY_BY_UNIT:
        for other, factor in units.UNITS[units.QUANTITY_BY_UNIT[unit]].items():
            if factor == 1 != result.factor:
                amount, unit = amount * result.factor, other
    if amount.denominator == 1 and abs(amount) <= MAX_INT64:
        return int(amount), unit
    if abs(amount) > sys.float_info.max or float(amount) == 0:
        size = "large" if abs(amount) > 1 else "small"
        raise _make_error(
            "D008", f"number out of range: too {size} for a 64-bit float", span
        )
    return float(amount), unit


def _make_error(
    code: str, message: str, span: Span, help: str | None = None, *labels: Label
) -> SchemeError:
    return SchemeError((Diagnostic(code, message, span, help=help, labels=labels),))


def compute_file(file: tree.File) -> tuple[tree.File, list[Diagnostic], list[Span]]:
    """Returns a file without arithmetic, and the errors and gaps of its calculator."""
    calculator = Calculator(file)
    file = replace(file, items=tuple(map(calculator.compute, file.items)))
    return file, calculator.errors, calculator.gaps
