"""`Term` and `arg`: declarative, validated arguments for the language's constructs.

A term is a named construct such as `local(every = 50)`, implemented as a frozen
dataclass that derives from `Term`. Each field is declared with `arg`, which attaches an
`ArgumentSpec`. The Python constructors, the checker for `.diamond` files and the
generated language reference all use these declarations, so they cannot disagree.
"""

import dataclasses
import functools
from collections.abc import Iterable
from dataclasses import MISSING
from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.constraints import ArgumentSpec, find_violation
from diamond.dsl.vocabulary.base.type_hints import (
    SCALAR_TYPES,
    find_item_type,
    list_classes,
    matches_hint,
)


class Unlisted(tuple[Any, ...]):
    """The default of a list that means something else if it is given empty.

    Example:
        >>> Unlisted() == (), is_listed(Unlisted()), is_listed(())
        (True, False, True)
    """

    __slots__ = ()

    def __repr__(self) -> str:  # It is part of the keys of caches.
        return "Unlisted()"


def is_listed(value: object) -> bool:
    """Returns whether a value is any but `Unlisted`, which `==` cannot tell."""
    return not isinstance(value, Unlisted)


def arg(doc: str, *, default: Any = MISSING, **spec: Any) -> Any:
    """Declares a term's argument, like `dataclasses.field`.

    Args:
        doc: Short description of the argument.
        default: Default value. If omitted, the argument is required.
        **spec: Constraints; see `ArgumentSpec`.

    Example:
        >>> @record
        ... class Periodic(Term):
        ...     every: int = arg("steps between exchanges", unit="steps", minimum=1)
        >>> Periodic(every=0)
        Traceback (most recent call last):
        ValueError: `every` of `Periodic` must be at least 1, not 0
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
    def item_field(self) -> Field | None:
        """The declaration of each item, if the argument takes a list."""
        hint = find_item_type(self.hint)
        if hint is None:
            return None
        spec = self.spec
        # Beside a list of numbers, the choices are alternatives to it, and not items.
        if self.scalar_types and str not in list_classes(hint):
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
            if field.item_field is not None:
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
    # Arrays are duck-typed, because the front end does not import NumPy.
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
    if isinstance(value, tuple) and field.item_field is not None:
        item = next(x for x in value if not matches_hint(x, field.item_field.hint))
        return f"a tuple of {_explain_type(item, field.item_field)}"
    text = f"{expected}, not {type(value).__name__}"
    functions = value.values() if isinstance(value, dict) else [value]
    if field.name == "metrics" and any(map(callable, functions)):
        return f'{text}: pass it as `diamond.run(..., metrics={{"name": function}})`'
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


def format_type(hint: object) -> str:
    """Describes a type hint for error messages.

    Example:
        >>> format_type(int | None)
        'int or None'
        >>> format_type(tuple[str, ...])
        'a tuple of str'
    """
    names = [name for cls in list_classes(hint) for name in _list_class_names(cls)]
    item_type = find_item_type(hint)
    if item_type is not None:
        names.insert(0, f"a tuple of {format_type(item_type)}")
    return " or ".join(names)


def _list_class_names(cls: type) -> Iterable[str]:
    """Returns a class's name, or for a base class of terms, its subclasses' names."""
    if not (issubclass(cls, Term) and cls.__subclasses__()):
        return ["None" if cls is type(None) else cls.__name__]
    # `dataclass(slots=True)` recreates a class, and the original remains a subclass
    # until it is garbage collected, so remove duplicates.
    return dict.fromkeys(subclass.__name__ for subclass in cls.__subclasses__())
