"""Matches column names to patterns, without importing pyarrow."""

import re
from collections.abc import Collection, Iterable


def select_columns(patterns: Iterable[str], names: Collection[str]) -> list[str]:
    """Returns the names that match any pattern, in another case if none else does."""
    matches = []
    for pattern in patterns:
        # Unlike `fnmatch`, this treats `?` and `[` in column names literally.
        expression = re.escape(pattern).replace(r"\*", ".*")
        for flags in (re.DOTALL, re.DOTALL | re.IGNORECASE):
            if matching := list(filter(re.compile(expression, flags).fullmatch, names)):
                break
        matches += matching
    return list(dict.fromkeys(matches))
