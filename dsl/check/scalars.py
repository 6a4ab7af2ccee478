"""Evaluates syntax nodes as scalars: numbers, booleans, bare names and strings.

These are the leaf cases of the checker's `terms.read_value`. Throughout, `node` is the
unchecked value, `field` declares the accepted types, range and unit, and `target` names
the argument in messages. Errors are added to `ctx`, and `INVALID` is returned in place
of the value.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

from diamond.dsl.check.context import Context, Invalid, Target
from diamond.dsl.check.messages import report_early_use, report_type_mismatch
from diamond.dsl.check.suggestions import suggest_clause, suggest_without_quotes
from diamond.dsl.diagnostics.wording import did_you_mean
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.printer import format_node
from diamond.dsl.vocabulary.base import units
from diamond.dsl.vocabulary.base.arguments import Field, list_fields
from diamond.dsl.vocabulary.base.check_value import (
    OWN_TOPOLOGY_HELP,
    check_value,
    describe_expected,
)
from diamond.dsl.vocabulary.base.constraints import LITERAL_WORDS
from diamond.dsl.vocabulary.hardware import Price, find_currency
from diamond.dsl.vocabulary.phases import Epochs, Percent, Rounds, Tokens

Scalar = int | float | bool | str | Percent

_DATA_LENGTHS: dict[str, Callable[[Any], int]] = {
    "rounds": Rounds,
    "epochs": Epochs,
    "tokens": Tokens,
}


def read_scalar(
    node: tree.Value, field: Field, target: Target, ctx: Context
) -> Scalar | Invalid:
    """Evaluates a number, boolean, bare name or string, and rejects other nodes."""
    if isinstance(node, tree.Number) and field.is_numeric:
        return _read_number(node, field, target, ctx)
    if isinstance(node, tree.Boolean) and bool in field.scalar_types:
        return node.value
    if isinstance(node, tree.Name | tree.Auto | tree.String):
        return _read_text(node, field, target, ctx)
    return _report_wrong_type(node, field, target, ctx)


def _read_number(
    node: tree.Number, field: Field, target: Target, ctx: Context
) -> Scalar | Invalid:
    """Converts a number to the field's base unit and type, and checks its range."""
    quantities = field.spec.quantities
    quantity = units.QUANTITY_BY_UNIT.get(node.unit or "")
    if quantity not in quantities:
        quantity = field.spec.unit
    if error := units.check_unit(node.unit, quantity, str(target)):
        # A misspelled unit may be one of those that can stand for steps.
        names = [n for n, q in units.QUANTITY_BY_UNIT.items() if q in quantities]
        if field.spec.allows_epochs and node.unit not in units.QUANTITY_BY_UNIT:
            help_text = did_you_mean(units.respell_unit(node.unit or ""), names)
            error = dataclasses.replace(error, help=help_text)
        elif field.spec.allows_epochs:
            lengths = "a length, such as `50 steps`, `2 epochs` or `500M tokens`"
            error = dataclasses.replace(error, expected=lengths)
        elif (target.owner, field.name) == ("gpu", "bandwidth"):
            # A data sheet counts a memory's bandwidth in bytes, and a link's in bits.
            error = dataclasses.replace(
                error,
                expected="the memory's bandwidth, such as `717 GB/s`",
                help=error.help and error.help.replace("bit/s", "B/s"),
            )
        return ctx.add(error, node.span)
    if quantity == "ratio" and field.spec.allows_percent:
        error = check_value(Percent(node.value), field, str(target))
        return ctx.add(error, node.span) if error else Percent(node.value)
    value = units.to_base_unit(node.value, node.unit)
    # Integer fields accept integral floats, such as `1e4`.
    if float not in field.scalar_types and isinstance(value, float):
        if value.is_integer():
            value = int(value)
        elif quantity != "epochs" or not 0 < value < math.inf:
            return _report_wrong_type(node, field, target, ctx)
    # These lengths cannot be converted to steps until the data is open.
    if quantity in _DATA_LENGTHS:
        value = _DATA_LENGTHS[quantity](value)
    if error := check_value(value, field, str(target)):
        return ctx.add(error, node.span)
    return float(value) if float in field.scalar_types else value


def read_price(
    node: tree.Value, field: Field, target: Target, ctx: Context
) -> Price | Invalid:
    """Evaluates a number with a unit such as `USD/h`."""
    if isinstance(node, tree.Name):
        return _report_unknown_constant(node, field, target, ctx)
    if not isinstance(node, tree.Number):
        return _report_wrong_type(node, field, target, ctx)
    expected = describe_expected(field)
    currency = find_currency(node.unit)
    if currency is None:
        help_text = "write the currency's code in three capital letters, and `/h`"
        if units.QUANTITY_BY_UNIT.get(node.unit or "") == "bits_per_second":
            help_text = f"for an axis of this name, write `link {field.name} = ...`"
        problem = f"cannot be in `{node.unit}`" if node.unit else "needs a unit"
        message = f"{target} {problem}"
        return ctx.report("D027", message, node.span, expected=expected, help=help_text)
    amount_field, _ = list_fields(Price)
    if error := check_value(node.value, amount_field, str(target)):
        return ctx.add(dataclasses.replace(error, expected=expected), node.span)
    return Price(float(node.value), currency)


def _read_text(
    node: tree.Name | tree.Auto | tree.String,
    field: Field,
    target: Target,
    ctx: Context,
) -> Scalar | Invalid:
    """Evaluates a bare name or a quoted string to a `str`."""
    needs_quotes = not field.spec.is_unquoted
    has_quotes = isinstance(node, tree.String)
    if isinstance(node, tree.String) and field.spec.is_identifier:
        needs_quotes = node.value in LITERAL_WORDS
    if isinstance(node, tree.Name) and field.spec.allows_bare_name:
        return node.text
    if isinstance(node, tree.Name) and needs_quotes:
        return _report_unknown_constant(node, field, target, ctx)
    # Choices and identifiers must be bare, and all other strings must be quoted.
    if str not in field.scalar_types or has_quotes != needs_quotes:
        return _report_wrong_type(node, field, target, ctx)
    text = node.value if isinstance(node, tree.String) else format_node(node)
    if error := check_value(text, field, str(target)):
        help_text = error.help or suggest_clause(text)
        return ctx.add(dataclasses.replace(error, help=help_text), node.span)
    return text


def _report_unknown_constant(
    node: tree.Name, field: Field, target: Target, ctx: Context
) -> Invalid:
    """Reports a word that could only be a constant here, but is not one."""
    if node.text in ctx.constants:
        return report_early_use(node, ctx)
    if node.text.lower() in {"none", "null"} and not field.is_required:
        help_text: str | None = f"remove `{field.name}`"
    elif str in field.scalar_types:
        help_text = f'put it in quotes: "{node.text}"'
    else:
        help_text = did_you_mean(node.text, ctx.defined_constants)
    message = f"unknown constant `{node.text}` for {target}"
    expected = describe_expected(field)
    return ctx.report("D031", message, node.span, expected=expected, help=help_text)


def _report_wrong_type(
    node: tree.Value, field: Field, target: Target, ctx: Context
) -> Invalid:
    """Reports a scalar of the wrong type, with a fix for `"3"` or a boolean `1`."""
    words = (*field.spec.choices, "true", "false")
    help_text = suggest_without_quotes(node, words, allows_number=field.is_numeric)
    if isinstance(node, tree.Number) and bool in field.scalar_types:
        help_text = f"write `{'true' if node.value else 'false'}`"
    elif isinstance(node, tree.Call) and field.spec.family == "topology":
        help_text = OWN_TOPOLOGY_HELP
    return report_type_mismatch(node, target, describe_expected(field), help_text, ctx)


def report_not_a_list(
    node: tree.Value, field: Field, target: Target, ctx: Context
) -> Invalid:
    """Reports a value that is not a list where one is expected."""
    is_term = field.spec.family is not None
    if isinstance(node, tree.Name) and not is_term:
        return _report_unknown_constant(node, field, target, ctx)
    is_item = is_term or isinstance(node, tree.String)
    help_text = f"put it in brackets: `[{format_node(node)}]`" if is_item else None
    return report_type_mismatch(node, target, describe_expected(field), help_text, ctx)
