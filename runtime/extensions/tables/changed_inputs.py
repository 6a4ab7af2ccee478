"""Finds the columns that changed data would present to a trained model in a new way."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from diamond.dsl.vocabulary.data import Table
from diamond.runtime.extensions.tables.scans import (
    ColumnLayout,
    TableStats,
    lists_to_tuples,
)

# Further rows of the same kind move a scaled value by less than this.
MAX_SHIFT = 0.1


def iter_changed_columns(
    config: Table, old: Mapping[str, Any], new: Mapping[str, Any]
) -> Iterator[str]:
    """Yields a phrase for each such column, given two `inputs.json` of one table."""
    if not all("survey" in inputs for inputs in (old, new)):
        return
    was, layout = (ColumnLayout(*lists_to_tuples(x["layout"])) for x in (old, new))
    before, now = (TableStats(*lists_to_tuples(x["survey"])) for x in (old, new))
    values = dict(zip(was.categories, before.categories, strict=True))
    for name, own in zip(layout.categories, now.categories, strict=True):
        if values.get(name, own) != own:
            yield f"`{name}` has other categories"
    if config.scale != "standard" or was.numbers != layout.numbers:
        return
    if len(before.means) == len(now.means):
        # This is how far a value moves that was one standard deviation from the mean.
        shifts = np.abs(np.subtract(now.means, before.means))
        shifts += np.abs(now.stddevs - before.stddevs)
        moved = np.flatnonzero(shifts > MAX_SHIFT * now.stddevs)
        for name in dict.fromkeys(layout.find_column(int(index)) for index in moved):
            yield f"`{name}` has another mean or spread"
