"""Matches column names to the patterns of a scheme, in which `*` is a wildcard.

The module does not import pyarrow, so code that has no table to read can use it.
"""

import re
from collections.abc import Collection, Iterable

from diamond.dsl.vocabulary import Among, Table, Within


def select_columns(patterns: Iterable[str], names: Collection[str]) -> list[str]:
    """Returns the names that match any pattern, in the order of the patterns.

    Case matters at first. A pattern that then matches no name is tried again regardless
    of case.
    """
    matches = []
    for pattern in patterns:
        # Unlike `fnmatch`, this expression treats `?` and `[` in a pattern literally.
        expression = re.escape(pattern).replace(r"\*", ".*")
        for flags in (re.DOTALL, re.DOTALL | re.IGNORECASE):
            if matching := list(filter(re.compile(expression, flags).fullmatch, names)):
                break
        matches += matching
    return list(dict.fromkeys(matches))


def find_known[T: (Within, Among)](config: Table, name: str, kind: type[T]) -> T | None:
    """Returns the range or the list of values that the scheme states for a column."""
    terms = (each for each in config.known if isinstance(each, kind))
    return next((x for x in terms if select_columns([x.column], [name])), None)
