"""`@record`: a replacement for `@dataclass(frozen=True)` that is faster to import.

`dataclass(frozen=True)` generates and compiles six methods per class on every import.
For the front end's more than one hundred classes, that took ten times as long as
checking a file. Records use generic implementations of those methods instead, and still
work with `dataclasses.fields`, `dataclasses.replace` and `match`.
"""

import dataclasses
from dataclasses import MISSING, FrozenInstanceError
from inspect import Parameter, Signature
from typing import Any, NoReturn, dataclass_transform


@dataclass_transform(frozen_default=True)
def record[T](cls: type[T]) -> type[T]:
    """Turns a class into an immutable, hashable dataclass that compares by value.

    Defaults, field metadata, `__post_init__` and a custom `__repr__` are supported. For
    other options of `dataclasses.field`, such as `default_factory`, use `dataclass`.

    Example:
        >>> @record
        ... class Point:
        ...     x: int
        ...     y: int = 0
        >>> dataclasses.replace(Point(1), y=2)
        Point(x=1, y=2)
    """
    # With these options, `dataclass` collects the fields but generates no code.
    record_cls: Any = dataclasses.dataclass(init=False, repr=False, eq=False)(cls)
    defaults = {field.name: field.default for field in dataclasses.fields(record_cls)}
    required = {name for name, default in defaults.items() if default is MISSING}

    def init(self: Any, /, *args: Any, **kwargs: Any) -> None:
        values = dict(zip(defaults, args, strict=False))
        if kwargs or len(args) != len(defaults):
            values.update(kwargs)
            # The counts differ for surplus positional arguments and for duplicates.
            are_all_bound = len(values) == len(args) + len(kwargs)
            if not (are_all_bound and required <= values.keys() <= defaults.keys()):
                _raise_binding_error(record_cls, args, kwargs)
            # Restore field order, which `__hash__` and `__repr__` rely on.
            values = defaults | values
        object.__setattr__(self, "__dict__", values)  # Bypasses the frozen setter.
        if hasattr(self, "__post_init__"):
            self.__post_init__()

    record_cls.__init__ = init
    record_cls.__signature__ = _FieldSignature()
    record_cls.__eq__, record_cls.__hash__ = _are_equal, _hash_record
    record_cls.__setattr__ = record_cls.__delattr__ = _reject_assignment
    if "__repr__" not in vars(cls):
        record_cls.__repr__ = _format_record
    return cls


class _FieldSignature:
    """Descriptor that builds a record's `__signature__` lazily, e.g. for `help`."""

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


def _raise_binding_error(
    cls: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> None:
    """Raises a `TypeError` that explains why the arguments do not match the fields."""
    try:
        # Bind partially first, so that a misspelled keyword is reported as unexpected
        # rather than as a missing argument.
        cls.__signature__.bind_partial(*args, **kwargs)
        cls.__signature__.bind(*args, **kwargs)
    except TypeError as error:
        raise TypeError(f"{cls.__name__}(): {error}") from None


def _reject_assignment(self: object, name: str, value: object = None) -> NoReturn:
    raise FrozenInstanceError(f"cannot assign to field {name!r}")


def _are_equal(self: object, other: object) -> Any:
    return vars(self) == vars(other) if type(self) is type(other) else NotImplemented


def _hash_record(self: object) -> int:
    return hash(tuple(vars(self).values()))


def _format_record(self: object) -> str:
    values = ", ".join(f"{name}={value!r}" for name, value in vars(self).items())
    return f"{type(self).__qualname__}({values})"
