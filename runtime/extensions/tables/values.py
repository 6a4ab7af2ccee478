"""Matches the values that a scheme states with the texts in a table's column.

The values of a categorical column are read as texts, which this package calls *names*.
A scheme may state such a value as a number, a boolean or a date, and a file may spell
it in several ways: the number 2 may be `2`, `02` or `2.0`.
"""

import re
import unicodedata
from collections.abc import Iterable

from diamond.runtime.core.data.dataset import fold_name

Value = str | float | bool
# This pattern takes a point or a comma as the decimal mark. It does not match `1,000`,
# which may mean one or a thousand, so that name is not taken as any number.
NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+|\d+,(?!\d{3}$)\d+)(e[+-]?\d+)?")
MIDNIGHT = re.compile(r" 00:00:00(\.0+)?$")


def parse_number(name: str) -> float | None:
    """Returns the number that a name spells, if any.

    Example:
        >>> [parse_number(name) for name in ("02", "2,5", "TRUE", "nan")]
        [2.0, 2.5, 1.0, None]
    """
    text = name.lower()
    if NUMBER.fullmatch(text):
        return float(text.replace(",", "."))
    return {"false": 0.0, "true": 1.0}.get(text)


def make_sort_key(name: str) -> tuple[bool, float, str, str]:
    """Returns a key that sorts numbers by value, and then other names by alphabet."""
    number = parse_number(name)
    return number is None, number or 0.0, fold_name(name), name


def list_meanings(name: str) -> set[Value | None]:
    """Returns what a name can stand for: itself, a number, or a date at midnight."""
    return {name, parse_number(name), MIDNIGHT.sub("", name)}


def normalize_value(value: Value) -> Value:
    """Converts a text to Unicode's composed form (NFC).

    The names in columns are read in that form, so an `é` matches however it was typed.
    """
    return unicodedata.normalize("NFC", value) if isinstance(value, str) else value


def select_names(values: Iterable[Value], names: Iterable[str]) -> list[str]:
    """Returns the names that stand for one of `values`.

    A number matches all of its spellings, and a text matches only itself.

    Example:
        >>> select_names([2], ["02", "2.0", "3"]), select_names(["02"], ["02", "2.0"])
        (['02', '2.0'], ['02'])
    """
    wanted = set(map(normalize_value, values))
    return [name for name in names if list_meanings(name) & wanted]
