"""Parses and validates JSON from run directories, downloads and sockets, and writes it.

Malformed input raises only `ValueError` or `TypeError`, which callers turn into a
message that names its source.
"""

import json
from typing import Annotated, Any

import msgspec

MAX_COUNT = 2**53  # A float holds every count up to this one exactly.
Count = Annotated[int, msgspec.Meta(ge=0, le=MAX_COUNT)]


class StoredRecord(msgspec.Struct, forbid_unknown_fields=True):
    """The base of what is read, changed and written back, such as a privacy budget.

    An unknown key is an error, since a damaged key would otherwise reset its field.
    """


def parse_json(data: bytes) -> Any:
    """Parses untrusted JSON.

    Raises:
        ValueError: If `data` is malformed or exceeds Python's recursion limit.
    """
    try:
        return json.loads(data)
    except RecursionError as error:
        raise ValueError("nested too deeply") from error


def from_json(value: Any, hint: Any) -> Any:
    """Returns parsed JSON as the type `hint`, such as a dataclass or a list of tuples.

    Only a `StoredRecord` refuses keys that it does not declare. A boolean is no number.

    Raises:
        ValueError: If a value does not fit. The text names its place, and quotes
            no value.

    Example:
        >>> from_json({"a": [2, 0.5]}, dict[str, tuple[Count, float]])
        {'a': (2, 0.5)}
        >>> from_json([2, True], list[Count])
        Traceback (most recent call last):
        msgspec.ValidationError: Expected `int`, got `bool` - at `$[1]`
    """
    return msgspec.convert(value, hint, str_keys=True)


def check_type[T](cls: type[T], value: Any) -> T:
    """Returns `value` after checking that its type is exactly `cls`.

    Raises:
        TypeError: If it has any other type, including a subclass of `cls`.

    Example:
        >>> check_type(int, 3)
        3
        >>> check_type(int, True)
        Traceback (most recent call last):
        TypeError: bool, not int
    """
    if type(value) is not cls:
        raise TypeError(f"{type(value).__name__}, not {cls.__name__}")
    return value


def to_json(value: Any, indent: int | None = None) -> str:
    """Serializes a value that may hold a `StoredRecord`."""
    return json.dumps(value, indent=indent, default=msgspec.structs.asdict)


def to_json_line(data: Any) -> str:
    """Serializes `data` as one line of strict JSON, with null for non-finite floats.

    Example:
        >>> to_json_line({"loss": float("nan"), "step": 3})
        '{"loss": null, "step": 3}'
    """
    # Only the decoder has a hook for NaN and the infinities.
    return json.dumps(json.loads(json.dumps(data), parse_constant=lambda _: None))


def check_count(value: Any) -> int:
    """Returns `value` if it is a `Count`, or raises `ValueError`."""
    return msgspec.convert(value, Count)
