"""Evaluates syntax nodes as calls to optax optimizers and schedules.

A call such as `adamw(lr = cosine(peak = 3e-4))` is checked against stored signatures
and becomes a `Call`. Throughout, `target` names the argument in messages. Errors are
added to `ctx`, and `INVALID` is returned in place of the value.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

from diamond.dsl.check.auto import report_auto
from diamond.dsl.check.context import INVALID, Context, Invalid, Target
from diamond.dsl.check.messages import (
    check_unique,
    report_early_use,
    report_type_mismatch,
)
from diamond.dsl.check.scalars import Scalar, read_scalar
from diamond.dsl.check.suggestions import suggest_without_quotes
from diamond.dsl.syntax import tree
from diamond.dsl.vocabulary.base.constraints import ArgumentSpec
from diamond.dsl.vocabulary.base.units import UNITS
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
from diamond.dsl.vocabulary.training import Call


def read_optax_call(
    node: tree.Value,
    target: Target,
    ctx: Context,
    table: Sequence[Signature] = OPTIMIZERS,
) -> Call | Invalid:
    """Evaluates an optimizer such as `adamw(lr = 3e-4)`, without importing optax.

    With `table=SCHEDULES`, evaluates a hyperparameter schedule instead.
    """
    if not isinstance(node, tree.Name | tree.Call):
        expected = EXPECTED_OPTIMIZER if table is OPTIMIZERS else EXPECTED_SCHEDULE
        choices = [signature.name for signature in table]
        help_text = suggest_without_quotes(
            node, choices, allows_number=table is SCHEDULES
        )
        return report_type_mismatch(node, target, expected, help_text, ctx)
    name, arguments = tree.split_call(node)
    signature = find_signature(name.text, table)
    if signature is None and name.text in ctx.constants:
        return report_early_use(name, ctx)
    if signature is None:
        diagnostic = diagnose_unknown_call(
            name.text, str(target), table, sorted(ctx.defined_constants)
        )
        return ctx.add(diagnostic, name.span)
    # Reversed, so that the first of two duplicate arguments counts.
    names = {argument.name.text: argument.name for argument in reversed(arguments)}
    diagnostics = list(check_argument_names(signature, names))
    for argument_name, diagnostic in diagnostics:
        ctx.add(diagnostic, names[argument_name].span if argument_name else name.span)
    seen_names: dict[str, tree.Name] = {}
    values: dict[str, Any] = {}
    ctx.depth += 1
    for argument in arguments:
        parameter = signature.find_parameter(argument.name.text)
        # Unknown names were reported above.
        if parameter is None:
            continue
        # Compare by optax's name, so that `lr` and `learning_rate` count as duplicates.
        key = parameter.name
        if check_unique(f"`{key}`", argument.name, seen_names, ctx):
            child = Target(name.text, argument.name.text, (*target.path, key))
            values[key] = _read_parameter(argument.value, parameter, child, ctx)
    ctx.depth -= 1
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
    if isinstance(node, tree.Schedule):
        return ctx.report(
            "D033",
            f"{target} cannot be scheduled by `X for N steps, then Y`",
            node.span,
            expected=EXPECTED_SCHEDULE if parameter.kind == "schedule" else "one value",
        )
    if isinstance(node, tree.Auto):
        return report_auto(node.span, parameter.field, target, ctx)
    if parameter.kind == "schedule" and not isinstance(node, tree.Number):
        return read_optax_call(node, target, ctx, SCHEDULES)
    field = parameter.field
    # A range is a judgment like a legality rule, and so must not lock a stored run.
    is_plain = isinstance(node, tree.Number) and node.unit in (None, *UNITS["steps"])
    if ctx.is_stored and is_plain:
        field = dataclasses.replace(field, spec=ArgumentSpec(unit=field.spec.unit))
    return read_scalar(node, field, target, ctx)
