"""Reading plain values, and calls of optax's optimizers and schedules."""

import dataclasses
from collections.abc import Sequence
from typing import Any

from diamond.dsl.check.context import UNREADABLE, Context, Unreadable, Where
from diamond.dsl.check.messages import (
    describe_value,
    report_auto,
    report_duplicate,
    report_early_use,
    split_term,
    suggest_without_quotes,
)
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import did_you_mean
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.printer import format_node
from diamond.dsl.vocabulary import units
from diamond.dsl.vocabulary.arguments import Field, field_of
from diamond.dsl.vocabulary.check_value import check_value, describe_expected
from diamond.dsl.vocabulary.optax.check_call import (
    OPTIMIZER,
    RATE,
    check_argument_names,
    unknown_call,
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

Plain = int | float | bool | str
TRUTHS = {"yes": "true", "on": "true", "no": "false", "off": "false"}


def read_regular(
    node: tree.Value, field: Field, where: Where, ctx: Context
) -> Plain | Unreadable:
    """Reads a number, a truth value, a word or a string; reports any other value."""
    if isinstance(node, tree.Number) and {int, float} & set(field.plain_types):
        return _read_number(node, field, where, ctx)
    if isinstance(node, tree.Boolean) and bool in field.plain_types:
        return node.value
    if isinstance(node, tree.Name | tree.AutoWord | tree.String):
        return _read_text(node, field, where, ctx)
    return report_wrong_type(node, field, where, ctx)


def _read_number(
    node: tree.Number, field: Field, where: Where, ctx: Context
) -> Plain | Unreadable:
    if field.spec.in_epochs and node.unit in units.UNITS["epochs"]:
        if node.value != int(node.value):
            return report_wrong_type(node, field, where, ctx)
        refusal = check_value(Epochs(node.value), field, str(where))
        return ctx.add(refusal, node.span) if refusal else Epochs(node.value)
    value = units.to_base_unit(node.value, node.unit, field.spec.unit)
    if isinstance(value, units.UnitMismatch):
        return report_wrong_unit(value, node.span, where, ctx)
    if float not in field.plain_types and isinstance(value, float):
        if not value.is_integer():
            return report_wrong_type(node, field, where, ctx)
        value = int(value)
    refusal = check_value(value, field, str(where))
    if refusal:
        return ctx.add(refusal, node.span)
    return float(value) if float in field.plain_types else value


def report_wrong_unit(
    mismatch: units.UnitMismatch, span: Span, where: Where, ctx: Context
) -> Unreadable:
    """Reports a unit that does not exist or measures something else."""
    return ctx.report(
        "D027",
        f"{where} {mismatch.message}",
        span,
        expected=mismatch.expected,
        help=mismatch.help,
    )


def _read_text(
    node: tree.Name | tree.AutoWord | tree.String,
    field: Field,
    where: Where,
    ctx: Context,
) -> Plain | Unreadable:
    """Reads a word or a string, depending on the argument."""
    takes_words = bool(field.spec.choices) or field.spec.identifier
    if isinstance(node, tree.Name) and field.spec.may_be_word:
        return node.text
    if isinstance(node, tree.Name) and not takes_words:
        return report_unknown_name(node, field, where, ctx)
    if str not in field.plain_types or isinstance(node, tree.String) == takes_words:
        return report_wrong_type(node, field, where, ctx)
    text = node.value if isinstance(node, tree.String) else format_node(node)
    refusal = check_value(text, field, str(where))
    if refusal:
        advice = refusal.help or _suggest_clause(text)
        return ctx.add(dataclasses.replace(refusal, help=advice), node.span)
    return text


def _suggest_clause(word: str) -> str | None:
    """Returns which clause of `replicas` takes a word, if one does."""
    families = (family for family in FAMILIES if find_term(word, family))
    clause = next((family for family in families if field_of(Replicas, family)), None)
    return f"`{word}` belongs to {clause}: `{clause} = {word}`" if clause else None


def report_unknown_name(
    node: tree.Name, field: Field, where: Where, ctx: Context
) -> Unreadable:
    """Reports a word that could only be a constant here, but is not one."""
    if node.text in ctx.lets:
        return report_early_use(node, ctx)
    lower = node.text.lower()
    if bool in field.plain_types and (lower in TRUTHS or lower in TRUTHS.values()):
        advice: str | None = f"write `{TRUTHS.get(lower, lower)}`"
    elif lower in {"none", "null"} and not field.is_required:
        advice = f"leave `{field.name}` out"
    elif str in field.plain_types:
        advice = f'put it in quotes: "{node.text}"'
    else:
        advice = did_you_mean(node.text, ctx.defined)
    return ctx.report(
        "D031",
        f"{where} cannot be `{node.text}`: there is no such constant",
        node.span,
        expected=describe_expected(field),
        help=advice,
    )


def report_wrong_type(
    node: tree.Value, field: Field, where: Where, ctx: Context
) -> Unreadable:
    """Reports a value of the wrong type."""
    is_numeric = bool({int, float} & set(field.plain_types))
    words = (*field.spec.choices, "true", "false")
    advice = suggest_without_quotes(node, words, is_numeric)
    if isinstance(node, tree.Number) and bool in field.plain_types:
        advice = f"write `{'true' if node.value else 'false'}`"
    return ctx.report(
        "D024",
        f"{where} cannot be {describe_value(node)}",
        node.span,
        expected=describe_expected(field),
        help=advice,
    )


def report_no_list(
    node: tree.Value, field: Field, where: Where, ctx: Context
) -> Unreadable:
    """Reports a value that is not a list where one is expected."""
    is_term = field.spec.family is not None
    if isinstance(node, tree.Name) and not is_term:
        return report_unknown_name(node, field, where, ctx)
    is_item = is_term or isinstance(node, tree.String)
    return ctx.report(
        "D024",
        f"{where} cannot be {describe_value(node)}",
        node.span,
        expected=describe_expected(field),
        help=f"put it in brackets: `[{format_node(node)}]`" if is_item else None,
    )


def read_optimizer(
    node: tree.Value,
    where: Where,
    ctx: Context,
    table: Sequence[Signature] = OPTIMIZERS,
) -> Call | Unreadable:
    """Reads an optimizer, or a schedule where `table` is that of the schedules."""
    if not isinstance(node, tree.Name | tree.CallNode):
        return ctx.report(
            "D024",
            f"{where} cannot be {describe_value(node)}",
            node.span,
            expected=OPTIMIZER if table is OPTIMIZERS else RATE,
            help=suggest_without_quotes(
                node, [known.name for known in table], numeric=table is SCHEDULES
            ),
        )
    name, arguments = split_term(node)
    signature = find_signature(name.text, table)
    if signature is None:
        if name.text in ctx.lets:
            return report_early_use(name, ctx)
        diagnostic = unknown_call(name.text, str(where), table, sorted(ctx.defined))
        return ctx.add(diagnostic, name.span)
    ctx.depth += 1
    call = _read_call(signature, name, arguments, where, ctx)
    ctx.depth -= 1
    return call


def _read_call(
    signature: Signature,
    name: tree.Name,
    items: Sequence[tree.Setting],
    where: Where,
    ctx: Context,
) -> Call | Unreadable:
    # Reversed, so that the first of two duplicate arguments counts.
    names = {item.name.text: item.name for item in reversed(items)}
    diagnostics = list(check_argument_names(signature, names))
    for argument_name, diagnostic in diagnostics:
        ctx.add(diagnostic, names[argument_name].span if argument_name else name.span)
    names_so_far: dict[str, tree.Name] = {}
    values: list[tuple[str, Any]] = []
    for item in items:
        parameter = signature.parameter(item.name.text)
        if parameter is None:
            continue
        if parameter.name in names_so_far:
            first = names_so_far[parameter.name]
            report_duplicate(f"`{parameter.name}`", item.name, first, ctx)
            continue
        names_so_far[parameter.name] = item.name
        argument = Where(name.text, item.name.text, (*where.path, parameter.name))
        value = read_parameter(item.value, parameter, argument, ctx)
        values.append((parameter.name, value))
    has_errors = bool(diagnostics) or any(value is UNREADABLE for _, value in values)
    return UNREADABLE if has_errors else Call(name.text, tuple(values))


def read_parameter(
    node: tree.Value, parameter: Parameter, where: Where, ctx: Context
) -> Any:
    """Reads the value of an argument of an optax function."""
    ctx.spans.setdefault(where.path, node.span)
    if not ctx.check_depth(node.span):
        return UNREADABLE
    if isinstance(node, tree.Name) and ctx.is_constant(node.text):
        return ctx.read_constant(
            node, where, lambda value: read_parameter(value, parameter, where, ctx)
        )
    if isinstance(node, tree.ScheduleNode):
        return ctx.report(
            "D033",
            f"{where} cannot be scheduled by `X for N steps, then Y`",
            node.span,
            expected=RATE if parameter.kind == "schedule" else "one value",
        )
    if isinstance(node, tree.AutoWord):
        return report_auto(node.span, where, None, parameter.is_required, ctx)
    if parameter.kind == "schedule" and not isinstance(node, tree.Number):
        return read_optimizer(node, where, ctx, SCHEDULES)
    return read_regular(node, parameter.field, where, ctx)
