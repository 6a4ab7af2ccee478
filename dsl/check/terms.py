"""Reading terms, which are words or calls such as `local(every = 50)`."""

import dataclasses
from collections.abc import Sequence
from dataclasses import MISSING
from typing import Any

from diamond.dsl.check.context import UNREADABLE, Context, SchemePath, Unreadable, Where
from diamond.dsl.check.messages import (
    Owner,
    list_term_names,
    report_auto,
    report_duplicate,
    report_missing,
    report_no_term,
    report_unbuilt_term,
    report_unknown_argument,
    report_unknown_term,
    split_term,
)
from diamond.dsl.check.values import (
    read_optimizer,
    read_regular,
    report_no_list,
    report_wrong_unit,
)
from diamond.dsl.diagnostics.wording import find_nearest, join_words
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.printer import format_node
from diamond.dsl.vocabulary import units
from diamond.dsl.vocabulary.arguments import (
    ArgumentSpec,
    Field,
    fields_of,
    find_violation,
)
from diamond.dsl.vocabulary.check_value import describe_expected
from diamond.dsl.vocabulary.optax.check_call import OPTIMIZER
from diamond.dsl.vocabulary.phases import Scheduled
from diamond.dsl.vocabulary.tables import FAMILIES, TermEntry, find_term

_LENGTH = Field("for", ArgumentSpec("", unit="steps", minimum=1), int, MISSING)


def read_value(node: tree.Value, field: Field, where: Where, ctx: Context) -> Any:
    """Reads the value of an argument or a setting.

    Returns:
        A number, a string, a truth value, a term, a schedule of terms, or `UNREADABLE`
        after reporting why the node is not a valid value for this argument.
    """
    ctx.spans.setdefault(where.path, node.span)
    if not ctx.check_depth(node.span):
        return UNREADABLE
    if isinstance(node, tree.Name) and _is_constant(node, field, ctx):
        return ctx.read_constant(
            node, where, lambda v: read_value(v, field, where, ctx)
        )
    if isinstance(node, tree.AutoWord) and "auto" not in field.spec.choices:
        expected = OPTIMIZER
        if field.spec.family is None:
            expected = describe_expected(field)
        elif field.spec.family != "optimizer":
            expected = join_words(list_term_names(field.spec.family))
        return report_auto(node.span, where, expected, field.is_required, ctx)
    if isinstance(node, tree.ScheduleNode):
        return _read_schedule(node, field, where, ctx)
    if field.spec.family == "optimizer":
        return read_optimizer(node, where, ctx)
    if field.spec.family is not None and field.item is None:
        return read_term(node, field.spec.family, where, ctx)
    is_list = isinstance(node, tree.ListNode) or not field.plain_types
    if field.item is not None and is_list:
        value = _read_list(node, field, field.item, where, ctx)
    else:
        value = read_regular(node, field, where, ctx)
    if (
        value is not UNREADABLE
        and not field.spec.is_implemented
        and value != field.default
    ):
        ctx.report(
            "D036",
            f"`{field.name} = {format_node(node)}` of `{where.owner}` is part of the "
            "language, but this release does not implement it",
            node.span,
            expected=f"`{field.default}`, the default",
            help=f"leave `{field.name}` out",
        )
    return value


def _is_constant(node: tree.Name, field: Field, ctx: Context) -> bool:
    """Whether a name stands for a constant here.

    Words that the argument accepts come first, so that a constant `mean` does not
    change `reduce = mean`.
    """
    rows = FAMILIES.get(field.spec.family or "", ())
    if node.text in field.spec.choices or any(r.name == node.text for r in rows):
        return False
    return ctx.is_constant(node.text)


def _read_list(
    node: tree.Value, field: Field, item: Field, where: Where, ctx: Context
) -> Any:
    if not isinstance(node, tree.ListNode):
        return report_no_list(node, field, where, ctx)
    values = [
        read_value(element, item, where.part(str(index), f"an item of {where}"), ctx)
        for index, element in enumerate(node.items)
    ]
    if field.spec.length not in (None, len(values)):
        return ctx.report(
            "D028",
            f"{where} {find_violation(tuple(values), field.spec)}",
            node.span,
            expected=describe_expected(field),
        )
    return UNREADABLE if UNREADABLE in values else tuple(values)


def _read_schedule(
    node: tree.ScheduleNode, field: Field, where: Where, ctx: Context
) -> Any:
    if not field.spec.schedulable:
        return ctx.report(
            "D033",
            f"{where} cannot be scheduled",
            node.span,
            expected="one value",
            help="`X for N steps, then Y` is only possible for a whole clause of "
            "`replicas`",
        )
    spec = dataclasses.replace(field.spec, schedulable=False)
    single = dataclasses.replace(field, spec=spec)
    values = [
        read_value(value, single, where.part(str(index)), ctx)
        for index, (value, _) in enumerate(node.phases)
    ]
    lengths = [_read_length(length, where, ctx) for _, length in node.phases[:-1]]
    if UNREADABLE in values or UNREADABLE in lengths:
        return UNREADABLE
    return Scheduled(tuple(zip(values, [*lengths, None], strict=True)))


def _read_length(node: tree.Length | None, where: Where, ctx: Context) -> Any:
    assert node is not None, "only the last phase of a schedule has no length"
    owner = where.path[-1]
    words = f"the length of a phase of `{owner}`"
    length = where.part(f"for {node.span.start}", words)
    if isinstance(node, tree.Measured):
        mismatch = units.to_base_unit(1, node.unit.text, "steps")
        if isinstance(mismatch, units.UnitMismatch):
            return report_wrong_unit(mismatch, node.span, length, ctx)
        node = node.name
    return read_value(node, _LENGTH, length, ctx)


def read_term(node: tree.Value, family: str, where: Where, ctx: Context) -> Any:
    """Reads a term of a family, or reports why the value is not one."""
    if not isinstance(node, tree.Name | tree.CallNode):
        return report_no_term(node, family, where, ctx)
    name, arguments = split_term(node)
    row = find_term(name.text, family)
    if row is None:
        return report_unknown_term(name, family, str(where), ctx, arguments)
    return build_term(row, family, name, arguments, where.path, ctx)


def build_term(
    row: TermEntry,
    family: str,
    name: tree.Name,
    items: Sequence[tree.Setting],
    path: SchemePath,
    ctx: Context,
    settings: bool = False,
) -> Any:
    """Reads the arguments of a term and returns the term, or `UNREADABLE`."""
    if not row.is_implemented:
        report_unbuilt_term(name, family, ctx)
    owner = Owner(row.name, path, name.span, settings)
    values = read_arguments(items, tuple(fields_of(row.term)), owner, ctx)
    return UNREADABLE if values is UNREADABLE else row.term(**values)


def read_arguments(
    items: Sequence[tree.Setting], fields: Sequence[Field], owner: Owner, ctx: Context
) -> dict[str, Any] | Unreadable:
    """Reads the values of a term's arguments, and reports unknown and missing ones.

    An unreadable value is replaced by the default, and its path is stored in the
    context. Returns `UNREADABLE` if a required value is missing.
    """
    nodes, intended = _match_names(items, fields, owner, ctx)
    values: dict[str, Any] = {}
    for field in fields:
        path = (*owner.path, field.name)
        values[field.name] = field.default
        if field.name in nodes:
            where = Where(owner.word, field.name, path)
            values[field.name] = read_value(nodes[field.name], field, where, ctx)
        elif field.is_required:
            values[field.name] = UNREADABLE
            if field.name not in intended:
                report_missing(field, owner, ctx)
        if values[field.name] is UNREADABLE and not field.is_required:
            ctx.unreadable.add(path)
            values[field.name] = field.default
    return UNREADABLE if UNREADABLE in values.values() else values


def _match_names(
    items: Sequence[tree.Setting], fields: Sequence[Field], owner: Owner, ctx: Context
) -> tuple[dict[str, tree.Value], set[str | None]]:
    """Returns the values by the arguments' names, and guesses for unknown names.

    An argument that is probably misspelt is not reported as missing.
    """
    settings: dict[str, tree.Setting] = {}
    intended: set[str | None] = set()
    for item in items:
        name = item.name
        if name.text in settings:
            report_duplicate(f"`{name.text}`", name, settings[name.text].name, ctx)
        elif any(field.name == name.text for field in fields):
            settings[name.text] = item
        else:
            report_unknown_argument(name, fields, owner, ctx)
            intended.add(find_nearest(name.text, [field.name for field in fields]))
    return {name: item.value for name, item in settings.items()}, intended
