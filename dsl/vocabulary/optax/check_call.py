"""Validates calls to optax optimizers and schedules against their signatures.

`check_call` validates a `Call` that was built in Python. The checker for `.diamond`
files works on syntax nodes instead, but shares the other functions here so that both
give the same messages. The diagnostics have no spans: callers attach the location.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from diamond.dsl.diagnostics.diagnostic import Diagnostic
from diamond.dsl.diagnostics.wording import (
    did_you_mean,
    find_nearest,
    join_words,
    shorten,
)
from diamond.dsl.vocabulary.base.check_value import (
    check_value,
    describe_expected,
)
from diamond.dsl.vocabulary.base.type_hints import matches_hint
from diamond.dsl.vocabulary.optax.signatures import (
    OPTIMIZERS,
    SCHEDULES,
    Parameter,
    Signature,
    find_signature,
)
from diamond.dsl.vocabulary.optax.traits import LEFT_OUT, USABLE_FROM_PYTHON
from diamond.dsl.vocabulary.phases import DataLength, Percent
from diamond.dsl.vocabulary.training import Call

EXPECTED_OPTIMIZER = "an optax optimizer, such as `adamw(lr = 3e-4)`"
EXPECTED_SCHEDULE = (
    "a number, or a schedule such as `warmup_cosine(peak = 3e-4, warmup = 200)`"
)


def check_call(
    call: Call,
    subject: str = "`optimizer` of `train`",
    table: Sequence[Signature] = OPTIMIZERS,
) -> Iterator[tuple[tuple[str, ...], Diagnostic]]:
    """Validates a call's name and arguments, recursing into nested schedules.

    Args:
        call: An optimizer or a schedule, with its keyword arguments.
        subject: The setting that holds `call`, as worded in messages.
        table: The functions that are allowed here: `OPTIMIZERS` or `SCHEDULES`.

    Yields:
        `(path, diagnostic)` pairs. The path lists the argument names that lead to the
        error, and is empty for an error in the call itself.

    Example:
        >>> [(path, error)] = check_call(Call("adam", (("lr", 0.1), ("b1", 1.0))))
        >>> path, error.message
        (('b1',), '`b1` of `adam` must be less than 1, not 1')
    """
    signature = find_signature(call.name, table)
    if signature is None:
        yield (), diagnose_unknown_call(call.name, subject, table)
        return
    names = [name for name, _ in call.arguments]
    for name, diagnostic in check_argument_names(signature, names):
        path = (name,) if name else ()
        yield path, diagnostic
    for name, count in Counter(names).items():
        if count > 1:
            yield (name,), Diagnostic("D026", f"`{name}` is specified more than once")
    for name, value in call.arguments:
        parameter = signature.find_parameter(name)
        if parameter is None:
            continue
        argument_subject = f"`{parameter.short_name}` of `{call.name}`"
        if isinstance(value, Call) and parameter.kind == "schedule":
            errors = check_call(value, argument_subject, SCHEDULES)
            yield from (((name, *path), error) for path, error in errors)
        elif error := _check_scalar(value, parameter, argument_subject):
            yield (name,), error


def _check_scalar(
    value: int | float | str | Percent | Call, parameter: Parameter, subject: str
) -> Diagnostic | None:
    """Returns the type or range error of a scalar argument, or None."""
    field = parameter.field
    if isinstance(value, float) and value.is_integer() and field.hint is int:
        value = int(value)  # Accept `1e4` as an integer, as scheme files do.
    if isinstance(value, Percent | DataLength):
        if field.spec.unit == "steps":
            return check_value(value, field, subject)
    elif not isinstance(value, Call) and matches_hint(value, field.hint):
        return check_value(value, field, subject)
    is_schedule = parameter.kind == "schedule"
    expected = EXPECTED_SCHEDULE if is_schedule else describe_expected(field)
    text = value.name if isinstance(value, Call) else repr(value)
    message = f"{subject} cannot be `{shorten(text)}`"
    return Diagnostic("D024", message, expected=expected)


def diagnose_unknown_call(
    name: str, subject: str, table: Sequence[Signature], constants: Iterable[str] = ()
) -> Diagnostic:
    """Returns the diagnostic for a function name that is not in `table`.

    Args:
        name: The unknown name.
        subject: The setting being assigned, as worded in the message.
        table: `OPTIMIZERS` or `SCHEDULES`.
        constants: Names of `let` constants, as further spelling suggestions.
    """
    message = f"{subject} cannot be `{shorten(name)}`"
    if name in LEFT_OUT:
        advice = "choose another"
        if name in USABLE_FROM_PYTHON:
            advice = (
                "build the optimizer in Python, or in a function under "
                "`@diamond.optimizer` that `--plugin FILE.py` loads"
            )
        reason = f"optax has it, but {LEFT_OUT[name]}"
        return Diagnostic("D023", message, help=f"{reason}; {advice}")
    if find_signature(name) is not None:  # The name is in the other table.
        actual = "a schedule" if table is OPTIMIZERS else "an optimizer"
        message += f", which is {actual}"
    expected = EXPECTED_OPTIMIZER if table is OPTIMIZERS else EXPECTED_SCHEDULE
    help_text = did_you_mean(
        name, [*constants, *(signature.name for signature in table)]
    )
    return Diagnostic("D023", message, expected=expected, help=help_text)


def check_argument_names(
    signature: Signature, names: Iterable[str]
) -> Iterator[tuple[str | None, Diagnostic]]:
    """Checks a call's keywords against a signature.

    Yields:
        `(name, diagnostic)` for each unknown keyword, then `(None, diagnostic)` for
        each missing required argument.
    """
    short_names = [parameter.short_name for parameter in signature.parameters]
    full_names = [parameter.name for parameter in signature.parameters]
    supplied = set()
    for name in names:
        parameter = signature.find_parameter(name)
        if parameter is None:
            # Deferred, since only a scheme with errors needs the table.
            from diamond.dsl.foreign.lookup import find_synonym

            nearest = find_synonym(name, short_names)
            nearest = nearest or find_nearest(name, [*short_names, *full_names])
            parameter = signature.find_parameter(nearest) if nearest else None
            message = f"`{signature.name}` has no argument `{shorten(name)}`"
            help_text = f"did you mean `{parameter.short_name}`?" if parameter else None
            expected = join_words(short_names)
            yield name, Diagnostic("D021", message, expected=expected, help=help_text)
        # A misspelled argument counts as supplied, so it is not also reported missing.
        supplied.add(parameter)
    descriptions = {"schedule": "a number or a schedule", "integer": "a whole number"}
    for parameter in signature.parameters:
        if parameter.is_required and parameter not in supplied:
            name = parameter.short_name
            message = f"`{signature.name}` is missing the required argument `{name}`"
            expected = descriptions.get(parameter.kind, f"a {parameter.kind}")
            help_text = f"write `{signature.name}({name} = ...)`"
            yield None, Diagnostic("D025", message, expected=expected, help=help_text)
