"""Evaluates syntax nodes as terms, such as `local(every = 50)` to `Local(every=50)`.

A term is a named construct of the language, backed by a dataclass. Each of its
arguments is declared by a `Field`, which gives a type and range, or a family (a table
of terms) if the argument is itself a term. `read_value`, `read_term` and
`read_arguments` recurse through nested terms. The leaves are handled in `scalars` and
`optax_calls`.

Errors are added to the `Context`, and `INVALID` is returned in place of the value.
"""

import dataclasses
from collections.abc import Sequence
from dataclasses import MISSING
from typing import Any

from diamond.dsl.check.auto import report_auto
from diamond.dsl.check.context import INVALID, Context, Invalid, Owner, Target
from diamond.dsl.check.messages import (
    check_unique,
    list_term_names,
    report_missing,
    report_type_mismatch,
    report_unknown_argument,
    report_unknown_term,
)
from diamond.dsl.check.optax_calls import read_optax_call
from diamond.dsl.check.scalars import read_price, read_scalar, report_not_a_list
from diamond.dsl.check.suggestions import suggest_without_quotes
from diamond.dsl.diagnostics.wording import find_nearest, join_words
from diamond.dsl.syntax import tree
from diamond.dsl.vocabulary.base import units
from diamond.dsl.vocabulary.base.arguments import Field, list_fields
from diamond.dsl.vocabulary.base.check_value import describe_expected
from diamond.dsl.vocabulary.base.constraints import ArgumentSpec, find_violation
from diamond.dsl.vocabulary.optax.objects import is_transformation_name
from diamond.dsl.vocabulary.optax.signatures import find_signature
from diamond.dsl.vocabulary.optax.traits import LEFT_OUT
from diamond.dsl.vocabulary.phases import Scheduled
from diamond.dsl.vocabulary.registry import FAMILIES, find_term
from diamond.dsl.vocabulary.training import Call


def read_value(node: tree.Value, field: Field, target: Target, ctx: Context) -> Any:
    """Evaluates the value of an argument or setting against its declaration.

    Args:
        node: The unchecked value.
        field: Declares the accepted types, range and unit.
        target: The argument being assigned, for messages and source spans.
        ctx: The checker's state, which receives any diagnostics.

    Returns:
        A scalar, a tuple, a term, an optax `Call`, a `Scheduled`, or `INVALID`.
    """
    # If this call is expanding a constant, keep the span of the constant's use.
    ctx.spans.setdefault(target.path, node.span)
    if not ctx.check_depth(node.span):
        return INVALID
    if isinstance(node, tree.Name) and _is_constant(node, field, ctx):
        with ctx.expand_constant(node, target) as definition:
            return read_value(definition, field, target, ctx)
    if isinstance(node, tree.Auto) and "auto" not in field.spec.choices:
        return report_auto(node.span, field, target, ctx)
    if isinstance(node, tree.Schedule):
        return _read_schedule(node, field, target, ctx)
    if field.spec.unit == "price":
        return read_price(node, field, target, ctx)
    if field.spec.family == "optimizer":
        return read_optax_call(node, target, ctx)
    is_term = field.item_field is None
    if field.spec.choices:  # A term may stand for a choice, as `gpu(...)` for `h100`.
        word = node.name if isinstance(node, tree.Call) else node
        is_term = bool(find_term(getattr(word, "text", ""), field.spec.family))
    if field.spec.family is not None and is_term:
        return read_term(node, field.spec.family, target, ctx)
    # Some fields take a list or a scalar, e.g. `weights = [1, 2]` or `balanced`.
    is_list = isinstance(node, tree.List) or not field.scalar_types
    if field.item_field is not None and is_list:
        return _read_list(node, field, field.item_field, target, ctx)
    return read_scalar(node, field, target, ctx)


def _is_constant(node: tree.Name, field: Field, ctx: Context) -> bool:
    """Whether a name refers to a `let` constant.

    Names that the field accepts take precedence, so defining a constant `mean` does not
    change the meaning of `reduce = mean`.
    """
    if node.text in field.spec.choices or find_term(node.text, field.spec.family):
        return False
    return ctx.is_constant(node.text)


def _read_list(
    node: tree.Value, field: Field, item_field: Field, target: Target, ctx: Context
) -> tuple[Any, ...] | Invalid:
    """Evaluates a list to a tuple, checking each element against `item_field`."""
    if not isinstance(node, tree.List):
        return report_not_a_list(node, field, target, ctx)
    values = []
    for index, item in enumerate(node.items):
        item_target = target.child(str(index), f"an item of {target}")
        values.append(read_value(item, item_field, item_target, ctx))
    if field.spec.length is not None and len(values) != field.spec.length:
        message = f"{target} {find_violation(tuple(values), field.spec)}"
        return ctx.report("D028", message, node.span, expected=describe_expected(field))
    return INVALID if INVALID in values else tuple(values)


def _read_schedule(
    node: tree.Schedule, field: Field, target: Target, ctx: Context
) -> Scheduled[Any] | Invalid:
    """Evaluates `X for N steps, then Y` to a `Scheduled`."""
    if not field.spec.allows_schedule:
        return ctx.report(
            "D033",
            f"{target} cannot be scheduled",
            node.span,
            expected="one value",
            help="`X for N steps, then Y` only applies to an entire `replicas` clause, "
            "and to the `weight` of a source",
        )
    # A phase could name a constant that is a schedule, and schedules must not nest.
    spec = dataclasses.replace(field.spec, allows_schedule=False)
    phase_field = dataclasses.replace(field, spec=spec)
    values = [
        read_value(value, phase_field, target.child(str(index)), ctx)
        for index, (value, _) in enumerate(node.phases)
    ]
    lengths = [
        _read_phase_length(length, field, target, ctx)
        for _, length in node.phases
        if length
    ]
    if INVALID in values or INVALID in lengths:
        return INVALID
    return Scheduled(tuple(zip(values, [*lengths, None], strict=True)))


def _read_phase_length(
    node: tree.Length, field: Field, target: Target, ctx: Context
) -> Any:
    """Evaluates the length of a phase of the setting that `field` declares."""
    description = f"the length of a phase of `{target.path[-1]}`"
    # The source offset only serves to give each length a distinct path.
    target = target.child(f"for {node.span.start}", description)
    if isinstance(node, tree.NameWithUnit):
        # A constant with a unit, as in `for n steps`. Check the unit separately.
        if error := units.check_unit(node.unit.text, "steps", str(target)):
            return ctx.add(error, node.span)
        node = node.name
    is_of_data = field.spec.allows_data_phases
    spec = ArgumentSpec(
        unit="steps", minimum=1, allows_epochs=is_of_data, allows_percent=is_of_data
    )
    return read_value(node, Field("for", spec, int, MISSING), target, ctx)


def read_term(
    node: tree.Value, family: str, target: Target, ctx: Context, is_block: bool = False
) -> Any:
    """Evaluates a name or a call as a term of `family`.

    Args:
        node: The unchecked value.
        family: The key in `FAMILIES` of the terms that are allowed here.
        target: The argument being assigned, for messages and source spans.
        ctx: The checker's state, which receives any diagnostics.
        is_block: Whether the term was written as a block, e.g. `model mlp { ... }`.

    Returns:
        An instance of the term's dataclass, or `INVALID`.
    """
    if not isinstance(node, tree.Name | tree.Call):
        expected = join_words(list_term_names(family))
        term_names = [entry.name for entry in FAMILIES[family]]
        help_text = suggest_without_quotes(node, term_names)
        return report_type_mismatch(node, target, expected, help_text, ctx)
    name, arguments = tree.split_call(node)
    entry = find_term(name.text, family)
    if entry is None and family == "outer":
        if is_transformation_name(name.text) and not arguments:
            return Call(name.text)
        if find_signature(name.text) or name.text in LEFT_OUT:
            return read_optax_call(node, target, ctx)
    if entry is None:
        return report_unknown_term(name, family, arguments, ctx)
    owner = Owner(entry.name, target.path, name.span, is_block)
    values = read_arguments(arguments, list_fields(entry.term), owner, ctx)
    return INVALID if INVALID in values.values() else entry.term(**values)


def read_arguments(
    arguments: Sequence[tree.Setting],
    fields: Sequence[Field],
    owner: Owner,
    ctx: Context,
) -> dict[str, Any]:
    """Binds `name = value` pairs to fields, reporting unknown and missing names.

    Returns:
        A value for every field, with `INVALID` for a missing or invalid required one.
        An invalid optional value falls back to its default, and its path is added to
        `ctx.invalid_paths`.
    """
    field_names = [field.name for field in fields]
    by_name: dict[str, tree.Setting] = {}
    seen_names: dict[str, tree.Name] = {}
    misspelled_fields = set()
    for argument in arguments:
        name = argument.name
        if name.text not in field_names:
            report_unknown_argument(argument, field_names, owner, ctx)
            misspelled_fields.add(find_nearest(name.text, field_names))
        elif check_unique(f"`{name.text}`", name, seen_names, ctx):
            by_name[name.text] = argument
    values = {}
    for field in fields:
        value = INVALID if field.is_required else field.default
        target = Target(owner.name, field.name, (*owner.path, field.name))
        if field.name in by_name:
            value = read_value(by_name[field.name].value, field, target, ctx)
        # `local(evry = 5)` is one error, so do not also report `every` as missing.
        elif field.is_required and field.name not in misspelled_fields:
            report_missing(field, owner, ctx)
        if value is INVALID and not field.is_required:
            ctx.invalid_paths.add(target.path)
            value = field.default
        values[field.name] = value
    return values
