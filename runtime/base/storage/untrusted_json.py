"""Parses and validates JSON from run directories, downloads and sockets, and writes it.

Malformed input raises only `ValueError` or `TypeError`, which callers turn into a
message that names its source.
"""

import json
from typing import Any


def parse_json(data: bytes) -> Any:
    """Parses untrusted JSON.

    Raises:
        ValueError: If `data` is malformed or exceeds Python's recursion limit.
    """
    try:
        return json.loads(data)
    except RecursionError as error:
        raise ValueError("nested too deeply") from error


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


def to_json_line(data: Any) -> str:
    """Serializes `data` as one line of strict JSON, with null for non-finite floats.

    Example:
        >>> to_json_line({"loss": float("nan"), "step": 3})
        '{"loss": null, "step": 3}'
    """
    # Only the decoder has a hook for NaN and the infinities.
    return json.dumps(json.loads(json.dumps(data), parse_constant=lambda _: None))


def check_count(value: Any) -> int:
    """Returns `value` after checking that it is a count that a float holds exactly.

    Raises:
        TypeError: If it is no integer.
        ValueError: If it is negative or too large.
    """
    if not 0 <= check_type(int, value) <= 2**53:
        raise ValueError("a count is out of range")
    return int(value)
