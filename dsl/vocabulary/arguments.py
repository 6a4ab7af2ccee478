"""The base class of all terms, and the declaration of their arguments.

Every term of the language is a frozen dataclass that derives from `Term`, with each
argument declared by `arg`. The checker, its suggestions, the reference page and the
Python API all read these declarations, so an argument is only described once.
"""

import dataclasses
import math
import re
import types
import typing
from collections.abc import Iterable, Iterator
from dataclasses import MISSING
from typing import Any, Literal

from diamond.dsl.records import record
from diamond.dsl.vocabulary.phases import Scheduled

Unit = Literal["steps", "epochs", "bytes", "bits_per_second", "seconds", "ratio"]
MAX_INT64 = 2**63 - 1
# Words that start a statement, which cannot be names.
RESERVED = frozenset({"let", "include", "link"})


@record
class ArgumentSpec:
    """The values that an argument of a term accepts.

    Attributes:
        doc: One line for the reference page.
        unit: The unit of a number; None for a number without a unit.
        minimum: The smallest value.
        maximum: The largest value.
        exclusive_minimum: A bound that values must be greater than.
        exclusive_maximum: A bound that values must be less than.
        multiple: The number that a value must be a multiple of.
        numbers: The allowed numbers; empty for any.
        choices: The allowed strings; empty for any.
        family: The name of the family of terms that the argument takes.
        schedulable: Whether `X for N steps, then Y` is allowed.
        is_implemented: Whether the compiler implements values other than the default.
        identifier: Whether a string argument is a name, written without quotes.
        in_epochs: Whether a number of steps can also be given in epochs.
        length: The number of items of a list; None for any.
        may_be_word: Whether a string may also be written without quotes, where it is a
            name.
        cites: Pairs of a value and the key of its paper; `...` stands for any value
            except the default.
    """

    doc: str
    unit: Unit | None = None
    minimum: float | None = None
    maximum: float | None = None
    exclusive_minimum: float | None = None
    exclusive_maximum: float | None = None
    multiple: int | None = None
    numbers: tuple[int, ...] = ()
    choices: tuple[str, ...] = ()
    family: str | None = None
    schedulable: bool = False
    is_implemented: bool = True
    identifier: bool = False
    in_epochs: bool = False
    length: int | None = None
    may_be_word: bool = False
    cites: tuple[tuple[object, str], ...] = ()


def arg(doc: str, *, default: Any = MISSING, **spec: Any) -> Any:
    """Declares an argument of a term, with the attributes of `ArgumentSpec`.

    Example:
        >>> @record
        ... class Nap(Term):
        ...     every: int = arg("steps between naps", unit="steps", minimum=1)
        >>> Nap(every=3)
        Nap(every=3)
    """
    metadata = {"spec": ArgumentSpec(doc, **spec)}
    return dataclasses.field(default=default, metadata=metadata)


@record
class Field:
    """An argument with its name, type hint and default (MISSING if it is required)."""

    name: str
    spec: ArgumentSpec
    hint: object
    default: Any

    @property
    def is_required(self) -> bool:
        """Whether the argument has no default."""
        return self.default is MISSING

    @property
    def plain_types(self) -> tuple[type, ...]:
        """The plain Python types that the argument takes."""
        members = classes_of(self.hint)
        return tuple(member for member in members if member in PLAIN_TYPES)

    @property
    def item(self) -> "Field | None":
        """The declaration of each item, if the argument takes a list."""
        hint = item_type_of(self.hint)
        if hint is None:
            return None
        spec = self.spec
        if self.plain_types:  # its words replace the whole list, not an item
            spec = dataclasses.replace(spec, choices=())
        return dataclasses.replace(self, spec=spec, hint=hint, default=MISSING)


class Term:
    """The base of every vocabulary dataclass: checks its arguments on construction.

    Raises:
        ValueError: If an argument is out of range, or not one of its choices.
        TypeError: If an argument has the wrong type.
    """

    def __post_init__(self) -> None:
        for field in fields_of(type(self)):
            if field.item is not None:
                freeze_list(self, field.name)
            value, name = getattr(self, field.name), f"`{field.name}`"
            if not matches_hint(value, field.hint):
                raise TypeError(
                    f"{name} of `{type(self).__name__}` must be "
                    + _explain_type(value, field)
                )
            problem = find_violation(value, field.spec)
            if problem:
                raise ValueError(f"{name} of `{type(self).__name__}` {problem}")


def freeze_list(term: object, name: str) -> None:
    """Replaces a list or an array in a frozen dataclass by a tuple."""
    value = getattr(term, name)
    items = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(items, list):
        object.__setattr__(term, name, tuple(items))


def _explain_type(value: object, field: Field) -> str:
    """Describes the expected and the actual type, with a fix for common mistakes."""
    expected = format_type(field.hint)
    if isinstance(value, type):  # `outer=Nesterov` without the parentheses
        name, fits = value.__name__, issubclass(value, classes_of(field.hint))
        advice = f": call it, `{name}(...)`" if fits else ""
        return f"{expected}, not the class {name}{advice}"
    if isinstance(value, tuple) and field.item is not None:
        item = next(x for x in value if not matches_hint(x, field.item.hint))
        return f"a tuple of {_explain_type(item, field.item)}"
    text = f"{expected}, not {type(value).__name__}"
    items = (value,)  # a single item instead of a tuple
    if matches_hint(items, field.hint) and find_violation(items, field.spec) is None:
        return f"{text}: write `{field.name}={items!r}`"
    return text


def fields_of(term: type) -> Iterator[Field]:
    """Yields the arguments of a term, in the order of their declaration."""
    for field in dataclasses.fields(term):
        if "spec" in field.metadata:
            yield Field(field.name, field.metadata["spec"], field.type, field.default)


def field_of(term: type, name: str) -> Field | None:
    """Returns an argument of a term by its name."""
    return next((field for field in fields_of(term) if field.name == name), None)


def find_violation(value: object, spec: ArgumentSpec) -> str | None:
    """Returns why a value of the right type is invalid, or None if it is valid.

    For a schedule or a tuple, it returns the reason for the first invalid item.
    `matches_hint` checks types.
    """
    if isinstance(value, Scheduled):
        if not spec.schedulable:
            return "cannot be scheduled"
        return find_violation(tuple(item for item, _ in value.phases), spec)
    if isinstance(value, tuple):
        if spec.length not in (None, len(value)):
            return f"must have {spec.length} items, not {len(value)}"
        reasons = (find_violation(item, spec) for item in value)
        return next((reason for reason in reasons if reason), None)
    if isinstance(value, str):
        return _find_text_violation(value, spec)
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return None
    return _find_number_violation(value, spec)


def _find_text_violation(value: str, spec: ArgumentSpec) -> str | None:
    if spec.choices and value not in spec.choices:
        return f"must be one of {', '.join(spec.choices)}, not `{value}`"
    if spec.identifier:
        return find_name_violation(value)
    if '"' in value or not value.isprintable():
        return "must not contain quotes, line breaks or other non-printable characters"
    return None


def find_name_violation(text: str) -> str | None:
    """Returns why a text cannot be a name in the language, or None if it can.

    Example:
        >>> find_name_violation("host"), find_name_violation("link")
        (None, 'cannot be `link`, which is a reserved word')
    """
    if not (text.isascii() and text.isidentifier()):
        return f"must be a name with letters, digits and underscores, not `{text}`"
    if text in RESERVED:
        return f"cannot be `{text}`, which is a reserved word"
    return None


def to_identifier(text: str) -> str:
    """Converts a text to a name, with `_` for every invalid character.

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
    text = format_number(value)
    if spec.minimum is not None and value < spec.minimum:
        return f"must be at least {format_number(spec.minimum)}, not {text}"
    if spec.maximum is not None and value > spec.maximum:
        return f"must be at most {format_number(spec.maximum)}, not {text}"
    if spec.exclusive_minimum is not None and value <= spec.exclusive_minimum:
        return f"must be more than {format_number(spec.exclusive_minimum)}, not {text}"
    if spec.exclusive_maximum is not None and value >= spec.exclusive_maximum:
        return f"must be less than {format_number(spec.exclusive_maximum)}, not {text}"
    if spec.multiple is not None and value % spec.multiple:
        return f"must be a multiple of {spec.multiple}, not {text}"
    if spec.numbers and value not in spec.numbers:
        *others, last = map(str, spec.numbers)
        return f"must be {', '.join(others)} or {last}, not {text}"
    return None


def format_number(value: int | float) -> str:
    """Formats a number with all digits, and 1.0 as `1`.

    Example:
        >>> format_number(1.0), format_number(0.5), format_number(200000)
        ('1', '0.5', '200000')
    """
    return repr(value).removesuffix(".0")


PLAIN_TYPES = (int, float, bool, str)


def classes_of(hint: object) -> tuple[type, ...]:
    """Returns the classes in a type hint, without generic ones such as `Scheduled[T]`.

    Example:
        >>> classes_of(int | None)
        (<class 'int'>, <class 'NoneType'>)
    """
    return tuple(_flatten(hint))


def item_type_of(hint: object) -> type | None:
    """Returns the type of the items, if a hint allows a tuple.

    Example:
        >>> item_type_of(tuple[str, ...]), item_type_of(str)
        (<class 'str'>, None)
        >>> item_type_of(str | tuple[float, ...] | None)
        <class 'float'>
    """
    if isinstance(hint, types.UnionType):
        items = (item_type_of(part) for part in typing.get_args(hint))
        return next((item for item in items if item), None)
    if typing.get_origin(hint) is not tuple:
        return None
    item: type = typing.get_args(hint)[0]
    return item


def _flatten(hint: object) -> Iterator[type]:
    if isinstance(hint, types.UnionType) or typing.get_origin(hint) is typing.Union:
        for part in typing.get_args(hint):
            yield from _flatten(part)
    elif isinstance(hint, type) and typing.get_origin(hint) is None:
        yield hint


def matches_hint(value: object, hint: object) -> bool:
    """Whether a value has the type of a hint; an int matches float.

    A schedule matches if each of its values does. Unlike in Python, a bool is not an
    int.

    Example:
        >>> (
        ...     matches_hint(1, float),
        ...     matches_hint(True, int),
        ...     matches_hint(None, int | None),
        ... )
        (True, False, True)
        >>> (
        ...     matches_hint(("a", "b"), tuple[str, ...]),
        ...     matches_hint(("a", 1), tuple[str, ...]),
        ... )
        (True, False)
    """
    if isinstance(value, tuple):
        item = item_type_of(hint)
        return item is not None and all(matches_hint(e, item) for e in value)
    if isinstance(value, Scheduled):
        return all(matches_hint(item, hint) for item, _ in value.phases)
    members = classes_of(hint)
    if isinstance(value, bool):
        return bool in members
    if isinstance(value, int) and float in members:
        return True
    return isinstance(value, members)


def format_type(hint: object) -> str:
    """Returns the types of a hint in words; for a family, lists all terms.

    Example:
        >>> format_type(int | None)
        'int or None'
        >>> format_type(tuple[str, ...])
        'a tuple of str'
    """
    names = [name for member in classes_of(hint) for name in _class_names(member)]
    item = item_type_of(hint)
    if item is not None:
        names.insert(0, f"a tuple of {format_type(item)}")
    return " or ".join(names)


def _class_names(member: type) -> Iterable[str]:
    """Returns the name of a class, or the names of a family's terms."""
    family = member.__subclasses__() if issubclass(member, Term) else []
    # `dataclass(slots=True)` replaces each class by a new one. Both are subclasses
    # until Python has collected the old one.
    names = dict.fromkeys(term.__name__ for term in family)
    return names or [member.__name__.replace("NoneType", "None")]
