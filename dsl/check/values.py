"""Evaluates syntax nodes as scalars and as calls to optax optimizers and schedules.

These are the leaf cases of the checker's `terms.read_value`. Throughout, `node` is the
unchecked value, `field` declares the accepted types, range and unit, and `target` names
the argument in messages. Errors are added to `ctx`, and `INVALID` is returned in place
of the value.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

from diamond.dsl.check.context import INVALID, Context, Invalid, Target
from diamond.dsl.check.messages import (
    report_auto,
    report_duplicate,
    report_early_use,
    report_type_mismatch,
    suggest_without_quotes,
)
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import did_you_mean
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.printer import format_node
from diamond.dsl.vocabulary import units
from diamond.dsl.vocabulary.arguments import Field, find_field
from diamond.dsl.vocabulary.check_value import check_value, describe_expected
from diamond.dsl.vocabulary.optax.check_call import (
    EXPECTED_OPTIMIZER,
    EXPECTED_SCHEDULE,
    check_argument_names,
    diagnose_unknown_call,
)
from diamond.dsl.vocabulary.optax.signatures import (
    OPTIMIZERS,
    SCHEDULES,
    Parameter,
    Signature,
    find_signature,
)
from diamond.dsl.vocabulary.phases import Epochs
from diamond.dsl.vocabulary.scheme import Replicas
from diamond.dsl.vocabulary.tables import FAMILIES, find_term
from diamond.dsl.vocabulary.training import Call

Scalar = int | float | bool | str
# Spellings of booleans in other configuration languages, used for suggestions.
BOOLEAN_SYNONYMS = {"yes": "true", "on": "true", "no": "false", "off": "false"}


def read_scalar(
    node: tree.Value, field: Field, target: Target, ctx: Context
) -> Scalar | Invalid:
    """Evaluates a number, boolean, bare name or string, and rejects other nodes."""
    if isinstance(node, tree.Number) and field.is_numeric:
        return _read_number(node, field, target, ctx)
    if isinstance(node, tree.Boolean) and bool in field.scalar_types:
        return node.value
    if isinstance(node, tree.Name | tree.AutoWord | tree.String):
        return _read_text(node, field, target, ctx)
    return _report_wrong_type(node, field, target, ctx)


def _read_number(
    node: tree.Number, field: Field, target: Target, ctx: Context
) -> Scalar | Invalid:
    """Converts a number to the field's base unit and type, and checks its range."""
    # Epochs cannot be converted to steps until the size of the dataset is known.
    if field.spec.allows_epochs and node.unit in units.UNITS["epochs"]:
        if node.value != int(node.value):
            return _report_wrong_type(node, field, target, ctx)
        error = check_value(Epochs(node.value), field, str(target))
        return ctx.add(error, node.span) if error else Epochs(node.value)
    value = units.to_base_unit(node.value, node.unit, field.spec.unit)
    if isinstance(value, units.UnitMismatch):
        return report_wrong_unit(value, node.span, target, ctx)
    # Integer fields accept integral floats, such as `1e4`.
    if float not in field.scalar_types and isinstance(value, float):
        if not value.is_integer():
            return _report_wrong_type(node, field, target, ctx)
        value = int(value)
    if error := check_value(value, field, str(target)):
        return ctx.add(error, node.span)
    return float(value) if float in field.scalar_types else value


def report_wrong_unit(
    mismatch: units.UnitMismatch, span: Span, target: Target, ctx: Context
) -> Invalid:
    """Reports a unit that is missing, unknown or measures the wrong quantity."""
    return ctx.report(
        "D027",
        f"{target} {mismatch.message}",
        span,
        expected=mismatch.expected,
        help=mismatch.help,
    )


def _read_text(
    node: tree.Name | tree.AutoWord | tree.String,
    field: Field,
    target: Target,
    ctx: Context,
) -> Scalar | Invalid:
    """Evaluates a bare name or a quoted string to a `str`."""
    needs_quotes = not field.spec.is_unquoted
    has_quotes = isinstance(node, tree.String)
    if isinstance(node, tree.Name) and field.spec.allows_bare_name:
        return node.text
    if isinstance(node, tree.Name) and needs_quotes:
        return _report_unknown_constant(node, field, target, ctx)
    # Choices and identifiers must be bare, and all other strings must be quoted.
    if str not in field.scalar_types or has_quotes != needs_quotes:
        return _report_wrong_type(node, field, target, ctx)
    text = node.value if isinstance(node, tree.String) else format_node(node)
    if error := check_value(text, field, str(target)):
        help_text = error.help or _suggest_clause(text)
        return ctx.add(dataclasses.replace(error, help=help_text), node.span)
    return text


def _suggest_clause(word: str) -> str | None:
    """Returns a help line if `word` is a valid value for a setting of `replicas`."""
    for family in FAMILIES:
        if find_field(Replicas, family) and find_term(word, family):
            return f"`{word}` belongs to {family}: `{family} = {word}`"
    return None


def _report_unknown_constant(
    node: tree.Name, field: Field, target: Target, ctx: Context
) -> Invalid:
    """Reports a word that could only be a constant here, but is not one."""
    if node.text in ctx.constants:
        return report_early_use(node, ctx)
    lowercase = node.text.lower()
    if bool in field.scalar_types and lowercase in (*BOOLEAN_SYNONYMS, "true", "false"):
        help_text: str | None = f"write `{BOOLEAN_SYNONYMS.get(lowercase, lowercase)}`"
    elif lowercase in {"none", "null"} and not field.is_required:
        help_text = f"remove `{field.name}`"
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
    help_text = suggest_without_quotes(node, words, numeric=field.is_numeric)
    if isinstance(node, tree.Number) and bool in field.scalar_types:
        help_text = f"write `{'true' if node.value else 'false'}`"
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


def read_optax_call(
    node: tree.Value,
    target: Target,
    ctx: Context,
    table: Sequence[Signature] = OPTIMIZERS,
) -> Call | Invalid:
    """Evaluates an optimizer such as `adamw(lr = 3e-4)`, without importing optax.

    With `table=SCHEDULES`, evaluates a hyperparameter schedule instead.
    """
    if not isinstance(node, tree.Name | tree.CallNode):
        expected = EXPECTED_OPTIMIZER if table is OPTIMIZERS else EXPECTED_SCHEDULE
        names = [signature.name for signature in table]
        help_text = suggest_without_quotes(node, names, numeric=table is SCHEDULES)
        return report_type_mismatch(node, target, expected, help_text, ctx)
    name, arguments = tree.split_call(node)
    signature = find_signature(name.text, table)
    if signature is None:
        if name.text in ctx.constants:
            return report_early_use(name, ctx)
        diagnostic = diagnose_unknown_call(
            name.text, str(target), table, sorted(ctx.defined_constants)
        )
        return ctx.add(diagnostic, name.span)
    ctx.depth += 1
    call = _read_call(signature, name, arguments, target, ctx)
    ctx.depth -= 1
    return call


def _read_call(
    signature: Signature,
    name: tree.Name,
    arguments: Sequence[tree.Setting],
    target: Target,
    ctx: Context,
) -> Call | Invalid:
    """Checks a call's arguments against the signature of an optax function."""
    # Reversed, so that the first of two duplicate arguments counts.
    names = {argument.name.text: argument.name for argument in reversed(arguments)}
    diagnostics = list(check_argument_names(signature, names))
    for argument_name, diagnostic in diagnostics:
        ctx.add(diagnostic, names[argument_name].span if argument_name else name.span)
    seen_names: dict[str, tree.Name] = {}
    values: dict[str, Any] = {}
    for argument in arguments:
        parameter = signature.find_parameter(argument.name.text)
        # Unknown names were reported above.
        if parameter is None:
            continue
        # Compare by optax's name, so that `lr` and `learning_rate` count as duplicates.
        if parameter.name in seen_names:
            first = seen_names[parameter.name]
            report_duplicate(f"`{parameter.name}`", argument.name, first, ctx)
            continue
        seen_names[parameter.name] = argument.name
        parameter_target = Target(
            name.text, argument.name.text, (*target.path, parameter.name)
        )
        values[parameter.name] = _read_parameter(
            argument.value, parameter, parameter_target, ctx
        )
    if diagnostics or INVALID in values.values():
        return INVALID
    return Call(name.text, tuple(values.items()))


def _read_parameter(
    node: tree.Value, parameter: Parameter, target: Target, ctx: Context
) -> Scalar | Call | Invalid:
    """Evaluates one optax argument to a scalar, a nested `Call` or `INVALID`."""
    ctx.spans.setdefault(target.path, node.span)
    if not ctx.check_depth(node.span):
        return INVALID
    if isinstance(node, tree.Name) and ctx.is_constant(node.text):
        with ctx.expand_constant(node, target) as definition:
            return _read_parameter(definition, parameter, target, ctx)
    if isinstance(node, tree.ScheduleNode):
        return ctx.report(
            "D033",
            f"{target} cannot be scheduled by `X for N steps, then Y`",
            node.span,
            expected=EXPECTED_SCHEDULE if parameter.kind == "schedule" else "one value",
        )
    if isinstance(node, tree.AutoWord):
        return report_auto(node.span, target, None, parameter.is_required, ctx)
    if parameter.kind == "schedule" and not isinstance(node, tree.Number):
        return read_optax_call(node, target, ctx, SCHEDULES)
    return read_scalar(node, parameter.field, target, ctx)
