"""`Term` and `arg`: declarative, validated arguments for the language's constructs.

A term is a named construct such as `local(every = 50)`, implemented as a frozen
dataclass that derives from `Term`. Each field is declared with `arg`, which attaches an
`ArgumentSpec`. The Python constructors, the checker for `.diamond` files and the
generated language reference all use these declarations, so they cannot disagree.
"""

import dataclasses
import functools
import math
import re
from collections.abc import Iterable
from dataclasses import MISSING
from typing import Any, Literal

from diamond.dsl.records import record
from diamond.dsl.vocabulary.phases import Scheduled
from diamond.dsl.vocabulary.type_hints import (
    SCALAR_TYPES,
    find_item_type,
    list_classes,
    matches_hint,
)

# The quantities that a number can measure, each named after its base unit.
Quantity = Literal["steps", "epochs", "bytes", "bits_per_second", "seconds", "ratio"]
MAX_INT64 = 2**63 - 1
# Words that start a statement, which cannot be names.
RESERVED_WORDS = frozenset({"let", "include", "link"})


@record
class ArgumentSpec:
    """Documentation and constraints for one argument.

    For a list or a schedule, the constraints apply to each element.

    Attributes:
        doc: Description for the language reference and for help lines.
        unit: The quantity that a number measures. None if it is dimensionless.
        minimum: Inclusive lower bound.
        maximum: Inclusive upper bound.
        exclusive_minimum: Exclusive lower bound.
        exclusive_maximum: Exclusive upper bound.
        multiple: Values must be divisible by this number.
        numbers: The allowed numbers. Empty allows any.
        choices: The allowed strings. Empty allows any.
        family: If the value is itself a term, the key in `tables.FAMILIES` of the
            allowed terms, or `"optimizer"`.
        allows_schedule: Whether `X for N steps, then Y` is allowed.
        is_implemented: Whether the compiler supports non-default values.
        is_identifier: Whether the value must be a valid name, written without quotes.
        allows_epochs: Whether a number of steps may also be given in epochs.
        length: Required length of a list. None allows any.
        allows_bare_name: Whether quotes are optional for a string that is a valid name.
        cites: `(value, BibTeX key)` pairs, cited if the argument has that value. `...`
            matches every non-default value.
    """

    doc: str = ""
    unit: Quantity | None = None
    minimum: float | None = None
    maximum: float | None = None
    exclusive_minimum: float | None = None
    exclusive_maximum: float | None = None
    multiple: int | None = None
    numbers: tuple[int, ...] = ()
    choices: tuple[str, ...] = ()
    family: str | None = None
    allows_schedule: bool = False
    is_implemented: bool = True
    is_identifier: bool = False
    allows_epochs: bool = False
    length: int | None = None
    allows_bare_name: bool = False
    cites: tuple[tuple[object, str], ...] = ()

    @property
    def is_unquoted(self) -> bool:
        """Whether string values must be written as bare names."""
        return bool(self.choices) or self.is_identifier


def arg(doc: str, *, default: Any = MISSING, **spec: Any) -> Any:
    """Declares a term's argument, like `dataclasses.field`.

    Args:
        doc: Short description of the argument.
        default: Default value. If omitted, the argument is required.
        **spec: Constraints; see `ArgumentSpec`.

    Example:
        >>> @record
        ... class Sync(Term):
        ...     every: int = arg("steps between syncs", unit="steps", minimum=1)
        >>> Sync(every=0)
        Traceback (most recent call last):
        ValueError: `every` of `Sync` must be at least 1, not 0
    """
    metadata = {"spec": ArgumentSpec(doc, **spec)}
    return dataclasses.field(default=default, metadata=metadata)


@record
class Field:
    """The complete declaration of an argument.

    Attributes:
        name: The argument's keyword.
        spec: Documentation and constraints.
        hint: The evaluated type annotation.
        default: The default value, or `dataclasses.MISSING` if the argument is
            required.
    """

    name: str
    spec: ArgumentSpec
    hint: object
    default: Any

    @property
    def is_required(self) -> bool:
        """Whether the argument has no default."""
        return self.default is MISSING

    @property
    def scalar_types(self) -> tuple[type, ...]:
        """The scalar types (int, float, bool, str) that the annotation allows."""
        return tuple(cls for cls in list_classes(self.hint) if cls in SCALAR_TYPES)

    @property
    def is_numeric(self) -> bool:
        """Whether the annotation allows an int or a float."""
        return int in self.scalar_types or float in self.scalar_types

    @property
    def item(self) -> "Field | None":
        """The declaration of each item, if the argument takes a list."""
        hint = find_item_type(self.hint)
        if hint is None:
            return None
        spec = self.spec
        if self.scalar_types:  # The choices are alternatives to a list, not items.
            spec = dataclasses.replace(spec, choices=())
        return dataclasses.replace(self, spec=spec, hint=hint, default=MISSING)


class Term:
    """Base class for dataclasses whose `arg` fields are validated on construction.

    Raises:
        TypeError: If an argument does not match its annotation.
        ValueError: If an argument violates its `ArgumentSpec`.
    """

    def __post_init__(self) -> None:
        for field in list_fields(type(self)):
            if field.item is not None:
                freeze_list(self, field.name)
            value = getattr(self, field.name)
            subject = f"`{field.name}` of `{type(self).__name__}`"
            if not matches_hint(value, field.hint):
                raise TypeError(f"{subject} must be {_explain_type(value, field)}")
            if violation := find_violation(value, field.spec):
                raise ValueError(f"{subject} {violation}")


def freeze_list(term: object, name: str) -> None:
    """Converts a list or array field to a tuple in place, to keep `term` hashable."""
    value = getattr(term, name)
    items = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(items, list):
        object.__setattr__(term, name, tuple(items))


def _explain_type(value: object, field: Field) -> str:
    """Describes the expected and the actual type, with a fix for common mistakes."""
    expected = format_type(field.hint)
    if isinstance(value, type):  # `outer=Nesterov` without the parentheses
        name = value.__name__
        is_allowed = issubclass(value, list_classes(field.hint))
        help_text = f": call it, `{name}(...)`" if is_allowed else ""
        return f"{expected}, not the class {name}{help_text}"
    if isinstance(value, tuple) and field.item is not None:
        item = next(x for x in value if not matches_hint(x, field.item.hint))
        return f"a tuple of {_explain_type(item, field.item)}"
    text = f"{expected}, not {type(value).__name__}"
    items = (value,)  # The user may have passed one item instead of a tuple.
    if matches_hint(items, field.hint) and find_violation(items, field.spec) is None:
        return f"{text}: write `{field.name}={items!r}`"
    return text


def list_fields(cls: type) -> tuple[Field, ...]:
    """Returns the arguments of a term, in the order of their declaration."""
    # The cache is a separate function because mypy rejects `type[T]` as its argument.
    return _read_fields(cls)


@functools.cache  # Called whenever a term is constructed.
def _read_fields(cls: type) -> tuple[Field, ...]:
    return tuple(
        Field(field.name, field.metadata["spec"], field.type, field.default)
        for field in dataclasses.fields(cls)
        if "spec" in field.metadata
    )


def find_field(cls: type, name: str) -> Field | None:
    """Returns the declaration of the argument `name`, or None if there is none."""
    return next((field for field in list_fields(cls) if field.name == name), None)


def find_violation(value: object, spec: ArgumentSpec) -> str | None:
    """Checks a value against its constraints. Types are checked by `matches_hint`.

    Returns:
        The first violation as a phrase to follow the argument's name, e.g. "must be at
        least 1, not 0". None if the value is valid.
    """
    if isinstance(value, Scheduled):
        if not spec.allows_schedule:
            return "cannot be scheduled"
        return find_violation(tuple(item for item, _ in value.phases), spec)
    if isinstance(value, tuple):
        if spec.length is not None and len(value) != spec.length:
            return f"must have {spec.length} items, not {len(value)}"
        violations = (find_violation(item, spec) for item in value)
        return next((violation for violation in violations if violation), None)
    if isinstance(value, str):
        return _find_text_violation(value, spec)
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return None
    return _find_number_violation(value, spec)


def _find_text_violation(value: str, spec: ArgumentSpec) -> str | None:
    if spec.choices and value not in spec.choices:
        return f"must be one of {', '.join(spec.choices)}, not `{value}`"
    if spec.is_identifier:
        return find_name_violation(value)
    # The language has no escape sequences, so such a string could not be written out.
    if '"' in value or not value.isprintable():
        return "must not contain quotes, line breaks or other non-printable characters"
    return None


def find_name_violation(text: str) -> str | None:
    """Returns why `text` cannot be a name in the language, or None if it can.

    Example:
        >>> find_name_violation("host"), find_name_violation("link")
        (None, 'cannot be `link`, which is a reserved word')
    """
    if not (text.isascii() and text.isidentifier()):
        return f"must be a name with letters, digits and underscores, not `{text}`"
    if text in RESERVED_WORDS:
        return f"cannot be `{text}`, which is a reserved word"
    return None


def to_identifier(text: str) -> str:
    """Converts `text` to a valid name, replacing invalid characters with `_`.

    Example:
        >>> to_identifier("chi-p"), to_identifier("2nd run"), to_identifier("link")
        ('chi_p', '_2nd_run', '_link')
    """
    name = re.sub(r"\W", "_", text, flags=re.ASCII)
    return name if find_name_violation(name) is None else f"_{name}"


def _find_number_violation(value: int | float, spec: ArgumentSpec) -> str | None:
    if isinstance(value, int) and abs(value) > MAX_INT64:
        return f"must fit in 64 bits: at most {MAX_INT64}"
    if not math.isfinite(value):
        return f"must be a finite number, not {value}"
    actual = format_number(value)
    if spec.minimum is not None and value < spec.minimum:
        return f"must be at least {format_number(spec.minimum)}, not {actual}"
    if spec.maximum is not None and value > spec.maximum:
        return f"must be at most {format_number(spec.maximum)}, not {actual}"
    if spec.exclusive_minimum is not None and value <= spec.exclusive_minimum:
        return (
            f"must be more than {format_number(spec.exclusive_minimum)}, not {actual}"
        )
    if spec.exclusive_maximum is not None and value >= spec.exclusive_maximum:
        return (
            f"must be less than {format_number(spec.exclusive_maximum)}, not {actual}"
        )
    if spec.multiple is not None and value % spec.multiple:
        return f"must be a multiple of {spec.multiple}, not {actual}"
    if spec.numbers and value not in spec.numbers:
        *others, last = map(str, spec.numbers)
        allowed = f"{', '.join(others)} or {last}" if others else last
        return f"must be {allowed}, not {actual}"
    return None


def format_number(value: int | float) -> str:
    """Formats a number with all digits, and 1.0 as `1`.

    Example:
        >>> format_number(1.0), format_number(0.5), format_number(200000)
        ('1', '0.5', '200000')
    """
    return repr(value).removesuffix(".0")


def format_type(hint: object) -> str:
    """Describes a type hint for error messages.

    Example:
        >>> format_type(int | None)
        'int or None'
        >>> format_type(tuple[str, ...])
        'a tuple of str'
    """
    names = [name for cls in list_classes(hint) for name in _class_names(cls)]
    item = find_item_type(hint)
    if item is not None:
        names.insert(0, f"a tuple of {format_type(item)}")
    return " or ".join(names)


def _class_names(cls: type) -> Iterable[str]:
    """Returns a class's name, or for a base class of terms, its subclasses' names."""
    if not (issubclass(cls, Term) and cls.__subclasses__()):
        return ["None" if cls is type(None) else cls.__name__]
    # `dataclass(slots=True)` recreates a class, and the original remains a subclass
    # until it is garbage collected, so remove duplicates.
    return dict.fromkeys(subclass.__name__ for subclass in cls.__subclasses__())
