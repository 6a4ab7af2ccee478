"""Runtime type checks for the annotations of the vocabulary's dataclasses.

Only the forms that a `.diamond` file can express are supported: classes, unions,
homogeneous tuples (`tuple[T, ...]`), and `Scheduled[T]` for a value that changes during
training.
"""

import types
import typing

from diamond.dsl.vocabulary.phases import Scheduled

SCALAR_TYPES = (int, float, bool, str)


def list_classes(hint: object) -> tuple[type, ...]:
    """Returns the classes that a hint allows, omitting generics like `tuple[T, ...]`.

    Example:
        >>> list_classes(int | None)
        (<class 'int'>, <class 'NoneType'>)
    """
    return tuple(option for option in _split_union(hint) if isinstance(option, type))


def find_item_type(hint: object) -> type | None:
    """Returns `T` if the hint allows `tuple[T, ...]`, and None otherwise.

    Example:
        >>> find_item_type(tuple[str, ...]), find_item_type(str)
        (<class 'str'>, None)
        >>> find_item_type(str | tuple[float, ...] | None)
        <class 'float'>
    """
    for option in _split_union(hint):
        if not isinstance(option, type) and typing.get_origin(option) is tuple:
            return typing.cast(type, typing.get_args(option)[0])
    return None


def _split_union(hint: object) -> tuple[object, ...]:
    """Returns the options of a union, or `(hint,)` for any other hint."""
    # Every term that is built asks, and `typing.get_origin` is slow.
    if isinstance(hint, type):
        return (hint,)
    if isinstance(hint, types.UnionType):
        return hint.__args__
    # `A | B` evaluates to a `typing.Union` with a generic, e.g. `Scheduled[T]`.
    is_union = typing.get_origin(hint) is typing.Union
    return typing.get_args(hint) if is_union else (hint,)


def matches_hint(value: object, hint: object) -> bool:
    """Like `isinstance` for a type hint, except that an int also matches `float`.

    Tuples and schedules match if all of their elements do.

    Example:
        >>> matches_hint(1, float), matches_hint(None, int | None)
        (True, True)
        >>> matches_hint(True, int), matches_hint(("a", 1), tuple[str, ...])
        (False, False)
        >>> matches_hint(("a", "b"), tuple[str, ...])
        True
    """
    if isinstance(value, tuple):
        item_type = find_item_type(hint)
        if item_type is None:
            return False
        return all(matches_hint(item, item_type) for item in value)
    if isinstance(value, Scheduled):
        return all(matches_hint(phase_value, hint) for phase_value, _ in value.phases)
    classes = list_classes(hint)
    # `bool` subclasses `int`, but `steps=True` should be an error.
    if isinstance(value, bool):
        return bool in classes
    if isinstance(value, int) and float in classes:
        return True
    return isinstance(value, classes)
