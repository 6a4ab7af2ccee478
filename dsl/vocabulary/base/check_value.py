"""Turns an argument's declared constraints into diagnostics and descriptions.

A `Field` declares an argument's types, range, unit and choices. The checker uses
`check_value` to reject scalars that violate the declaration. `describe_expected`
renders the declaration for error messages and the generated language reference.
"""

import functools
import operator
from collections.abc import Iterator
from dataclasses import replace

from diamond.dsl.diagnostics.diagnostic import Diagnostic
from diamond.dsl.diagnostics.wording import did_you_mean, join_words
from diamond.dsl.vocabulary.base import units
from diamond.dsl.vocabulary.base.arguments import Field
from diamond.dsl.vocabulary.base.constraints import (
    ArgumentSpec,
    find_violation,
    format_number,
)
from diamond.dsl.vocabulary.phases import Percent

# Every family of terms that an argument accepts as a list needs an example here.
LIST_EXAMPLES = {
    "device": "`[l4, gpu(memory = 16 GiB, tflops = 97, bandwidth = 717 GB/s)]`",
    "metric": "`[f1, auroc]`",
    "augmentation": "`[flip, crop(pad = 4)]`",
    "condition": "`[within(column = age, minimum = 18)]`",
    "transform": "`[log(column = crp), interaction(columns = [arm, sex])]`",
    "summary": "`[describe(by = arm)]`",
    "order": "`[order(column = arm, values = [placebo, drug])]`",
    "variable": "`[variable(name = enable_thinking, value = false)]`",
    "group": '`[group(paths = ["head/*"], rate = 10)]`',
    "source": '`[source(name = web, files = "web/*.parquet")]`',
    "compression": "`[int8, int4]`",
}
# The example of a list of scalars shows the first kind of value that it takes.
_SCALAR_LIST_EXAMPLES = {
    "name": '`[age, "blood pressure"]`',
    "string": '`["*norm*", "head/*"]`',
    "number": "`[1, 2.5]`",
    "whole number": "`[32, 32]`",
    "boolean": "`[true, false]`",
}
OWN_TOPOLOGY_HELP = "to add your own topology, use `--plugin FILE.py` or the Python API"


def check_value(
    value: int | float | str | Percent, field: Field, subject: str
) -> Diagnostic | None:
    """Checks a scalar against an argument's range or choices.

    Args:
        value: A value whose type has already been checked.
        field: The argument's declaration.
        subject: The argument's description at the start of the message.

    Returns:
        A diagnostic without a span, or None if the value is valid.

    Example:
        >>> from diamond.dsl.vocabulary import Local
        >>> from diamond.dsl.vocabulary.base.arguments import find_field
        >>> check_value(0, find_field(Local, "every"), "`every` of `local`").message
        '`every` of `local` must be at least 1, not 0'
    """
    violation = find_violation(value, field.spec)
    if violation is None:
        return None
    expected = describe_expected(field)
    if not isinstance(value, str):
        return Diagnostic("D028", f"{subject} {violation}", expected=expected)
    # The `expected` line already lists the choices, so the message omits them.
    reason = f"cannot be `{value}`" if field.spec.choices else violation
    # Deferred, since only a scheme with errors needs the table.
    from diamond.dsl.foreign.lookup import find_synonym

    choices = field.spec.choices
    suggestion = did_you_mean(find_synonym(value, choices) or value, choices)
    # A card with a similar name may have twice the memory.
    if field.spec.family == "device":
        example = "gpu(memory = 12 GiB, tflops = 25, bandwidth = 360 GB/s)"
        other = f"describe your card, as in `{example}`"
        suggestion = f"{suggestion} If not, {other}" if suggestion else other
    elif field.spec.family == "topology":
        suggestion = suggestion or OWN_TOPOLOGY_HELP
    return Diagnostic("D029", f"{subject} {reason}", expected=expected, help=suggestion)


def describe_expected(field: Field) -> str:
    """Describes the valid values of an argument, for the `expected` line.

    Example:
        >>> from diamond.dsl.vocabulary.base.arguments import find_field
        >>> from diamond.dsl.vocabulary import Local
        >>> describe_expected(find_field(Local, "every"))
        'a whole number of steps or epochs, at least 1'
    """
    spec = field.spec
    if field.item_field:
        return _describe_list(field, field.item_field)
    if spec.allowed_numbers:
        return join_words(str(number) for number in spec.allowed_numbers)
    if spec.choices:
        return join_words(spec.choices)
    if spec.unit == "price":
        return units.QUANTITIES["price"].description
    if spec.is_identifier:
        return "a name, without quotes"
    if bool in field.scalar_types:
        others = "".join(f"a {noun}, " for noun in _name_types(field)[:-1])
        return f"{others}`true` or `false`"
    string_phrase = "a string in quotes"
    if spec.allows_bare_name:
        string_phrase = f"a name, or {string_phrase}"
    if field.scalar_types == (str,):
        return string_phrase
    # All remaining arguments are numeric, though a few also accept a string.
    number_phrase = "a number" if float in field.scalar_types else "a whole number"
    if spec.unit == "steps":
        *earlier, last = (str(x) for x in spec.quantities if x != "ratio")
        number_phrase += " of " + " or ".join(filter(None, [", ".join(earlier), last]))
    elif spec.unit is not None:
        number_phrase = units.QUANTITIES[spec.unit].description
    phrases = [number_phrase, *_describe_limits(spec)]
    if spec.allows_percent:
        phrases.append("or a share of the run, such as `3 %`")
    if str in field.scalar_types:
        phrases.append(f"or {string_phrase}")
    return ", ".join(phrases)


def _describe_list(field: Field, item_field: Field) -> str:
    """Describes an argument that takes a list, with an example."""
    spec = field.spec
    if spec.family:
        terms = f"a list of {spec.family}s, such as {LIST_EXAMPLES[spec.family]}"
        if not field.scalar_types:
            return terms
        scalars = functools.reduce(operator.or_, field.scalar_types)
        return f"{describe_expected(replace(field, hint=scalars))}, or {terms}"
    if field.scalar_types and not spec.choices:
        return f"{describe_expected(item_field)}, or a list of these"
    if field.scalar_types:
        return f"{join_words(spec.choices)}, or a list of numbers, such as `[1, 2.5]`"
    if spec.unit == "steps":
        return "a list of numbers of steps, such as `[8, 16]`"
    nouns = _name_types(item_field)
    *others, last = (f"{noun}s" for noun in nouns)
    items = f"{', '.join(others)} or {last}" if others else last
    return f"a list of {items}, such as {_SCALAR_LIST_EXAMPLES[nouns[0]]}"


def _name_types(field: Field) -> list[str]:
    """Returns a noun for each kind of scalar that an argument takes, booleans last."""
    types = field.scalar_types
    is_taken = {
        "name": field.spec.allows_bare_name,
        "string": str in types,
        "number": float in types,
        "whole number": int in types and float not in types,
        "boolean": bool in types,
    }
    return [noun for noun in is_taken if is_taken[noun]]


def _describe_limits(spec: ArgumentSpec) -> Iterator[str]:
    """Yields a phrase for each numeric constraint, lower bounds first."""
    low, high = spec.minimum, spec.maximum
    if low is not None and high is not None:
        yield f"from {format_number(low)} to {format_number(high)}"
    elif low is not None:
        yield f"at least {format_number(low)}"
    if spec.exclusive_minimum is not None:
        yield f"above {format_number(spec.exclusive_minimum)}"
    if spec.exclusive_maximum is not None:
        yield f"below {format_number(spec.exclusive_maximum)}"
    if high is not None and low is None:
        yield f"at most {format_number(high)}"
    if spec.multiple_of is not None:
        yield f"a multiple of {spec.multiple_of}"
