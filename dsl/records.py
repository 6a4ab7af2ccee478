"""Frozen dataclasses that are cheap to define.

`dataclass(frozen=True)` writes six methods for each class as text, and compiles them at
every start of Python. For the language's classes, more than a hundred, that took ten
times as long as checking a scheme. Records share their methods instead.
"""

import dataclasses
from dataclasses import MISSING, FrozenInstanceError
from inspect import Parameter, Signature
from typing import Any, NoReturn, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def record(cls: type[T]) -> type[T]:
    """Makes a class a frozen dataclass.

    Its fields may have a default and metadata. For the other options of
    `dataclasses.field`, use `dataclass`.

    Example:
        >>> @record
        ... class Point:
        ...     x: int
        ...     y: int = 0
        >>> dataclasses.replace(Point(1), y=2)
        Point(x=1, y=2)
    """
    declared: Any = dataclasses.dataclass(init=False, repr=False, eq=False)(cls)
    defaults = {field.name: field.default for field in dataclasses.fields(declared)}
    required = {name for name, default in defaults.items() if default is MISSING}

    def init(self: Any, /, *args: Any, **kwargs: Any) -> None:
        values = dict(zip(defaults, args, strict=False), **kwargs)
        is_each_used = len(values) == len(args) + len(kwargs)
        if not (is_each_used and required <= values.keys() <= defaults.keys()):
            _refuse_arguments(declared, args, kwargs)
        vars(self).update(defaults | values)  # in the order of the fields
        if hasattr(self, "__post_init__"):
            self.__post_init__()

    declared.__init__ = init
    declared.__signature__ = _FieldSignature()
    declared.__eq__, declared.__hash__ = _are_equal, _hash_record
    declared.__setattr__ = declared.__delattr__ = _refuse_change
    if "__repr__" not in vars(cls):
        declared.__repr__ = _format_record
    return cls


class _FieldSignature:
    """The signature of a record, built when `help` or `inspect` asks for it."""

    def __get__(self, instance: object, cls: Any) -> Signature:
        parameters = [
            Parameter(
                field.name,
                Parameter.POSITIONAL_OR_KEYWORD,
                default=Parameter.empty if field.default is MISSING else field.default,
                annotation=field.type,
            )
            for field in dataclasses.fields(cls)
        ]
        return Signature(parameters)


def _refuse_arguments(cls: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    try:
        # A misspelled name is reported as such, and not as a missing argument.
        cls.__signature__.bind_partial(*args, **kwargs)
        cls.__signature__.bind(*args, **kwargs)
    except TypeError as error:
        raise TypeError(f"{cls.__name__}(): {error}") from None


def _refuse_change(self: object, name: str, value: object = None) -> NoReturn:
    raise FrozenInstanceError(f"cannot assign to field {name!r}")


def _are_equal(self: object, other: object) -> Any:
    return vars(self) == vars(other) if type(self) is type(other) else NotImplemented


def _hash_record(self: object) -> int:
    return hash(tuple(vars(self).values()))


def _format_record(self: object) -> str:
    values = ", ".join(f"{name}={value!r}" for name, value in vars(self).items())
    return f"{type(self).__qualname__}({values})"
