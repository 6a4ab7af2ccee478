"""Finds likely mistakes in a table that can nevertheless be read.

Examples are a column of row numbers among the inputs, a last row that holds totals, and
two spellings of one category. Each could also be intended, so these functions only
yield the text of a warning.
"""

import itertools
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence

import numpy as np

from diamond.dsl.diagnostics.wording import join_words, shorten
from diamond.runtime.data.dataset import fold_name
from diamond.runtime.tables.files.cells import MISSING_WORDS, is_text
from diamond.runtime.tables.files.columns import read_numbers
from diamond.runtime.tables.files.source import RowBlock
from diamond.runtime.tables.scans import ColumnLayout, TableStats

ROW_NUMBER_NAMES = ("index", "level_0", "X", "_c0", "id", "Id", "ID")
# A last row of totals is recognized by adding up the rows above it, which means reading
# a whole column. A total is normally larger than its summands, so that is done only if
# the column's last value is the largest of the last `NUM_LAST_ROWS`. Only the first
# `NUM_FIRST_COLUMNS` numeric columns are tried.
NUM_LAST_ROWS, NUM_FIRST_COLUMNS = 1000, 8
MIN_SUMMANDS = 3


def list_row_doubts(
    blocks: Sequence[RowBlock], layout: ColumnLayout, *, has_chosen_inputs: bool
) -> Iterator[str]:
    """Yields a warning for an input that numbers the rows, and for a row of totals."""
    widths = zip(layout.numbers, layout.widths, strict=True)
    scalars = [name for name, width in widths if not width]
    for name in () if has_chosen_inputs else scalars:
        if name in ROW_NUMBER_NAMES:
            with blocks[0].wrap_errors(name):
                steps = np.diff(read_numbers(blocks[0].read_column(name)))
            if len(steps) > 1 and (steps == 1).all():
                yield f"the input `{name}` seems to number the rows: set `inputs`"
    summed = scalars
    if layout.target and not layout.has_classes:
        summed = [layout.target, *scalars]
    from_csv = (block for block in blocks if block.file.is_csv)
    for _, group in itertools.groupby(from_csv, lambda block: block.file.path):
        own = list(group)
        for name in summed[:NUM_FIRST_COLUMNS]:
            if _ends_in_sum(own, name):
                yield (
                    f"{own[-1].locate(own[-1].num_rows - 1)}: `{name}` is the sum of "
                    "the rows above: delete this row if it holds totals"
                )
                return


def _ends_in_sum(blocks: Sequence[RowBlock], name: str) -> bool:
    """Returns whether a column's last value is its largest, and the sum of the rest."""
    file = blocks[-1].file
    last = blocks[-1] if name in file.described else blocks[-1].retype({})
    column = last.read_column(name)[-NUM_LAST_ROWS:]
    if is_text(column.type):
        column = file.types[name].convert(column)
    sizes = np.abs(np.nan_to_num(read_numbers(column)))
    # The last value of an ordinary file is rarely the largest, so most files need not
    # be read any further.
    if sizes[-1] <= sizes[:-1].max(initial=0):
        return False
    total, num_summands, num_largest = 0.0, -1, 0
    for block in blocks:
        values = np.nan_to_num(read_numbers(block.read_column(name)))
        total += values.sum(dtype=np.float64)
        num_summands += int(np.count_nonzero(values))
        num_largest += int(np.count_nonzero(np.abs(values) >= sizes[-1]))
    # The comparison has a tolerance, since a spreadsheet computes its total from
    # unrounded values but exports rounded ones.
    is_sum = np.isclose(total - values[-1], values[-1], rtol=1e-3, atol=0)
    return bool(is_sum) and num_largest == 1 and num_summands >= MIN_SUMMANDS


def list_name_doubts(stats: TableStats, layout: ColumnLayout) -> Iterator[str]:
    """Yields warnings about the values of categories and classes.

    A warning is given for values that look alike, for a word such as `NA` that is read
    as an ordinary value and not as a missing one, and for a class that only held-out
    rows have.
    """
    vocabularies = dict(zip(layout.categories, stats.categories, strict=True))
    if layout.has_text_target:
        vocabularies[layout.target] = tuple(value for value, _ in stats.target_counts)
    for name, values in vocabularies.items():
        spellings = defaultdict(list)
        for value in values:
            spellings[re.sub(r"\s|\.0*$", "", fold_name(value))].append(shorten(value))
        if alike := next((each for each in spellings.values() if len(each) > 1), None):
            yield (
                f"column `{name}` has {join_words(alike[:3], 'and')}, which look alike "
                "but count as different: if they are the same, write them in one way"
            )
        if words := [each for each in values if each and each in (*MISSING_WORDS, "?")]:
            yield (
                f"`{words[0]}` in column `{name}` counts as a name: if it means "
                "missing, list it in `missing_values`"
            )
    untrained = [value for value, count in stats.target_counts if not count]
    is_whole = layout.has_text_target or not any(value % 1 for value in untrained)
    # Targets with fractions are probabilities and not classes, so they get no warning.
    if untrained and is_whole:
        names = [shorten(str(value).removesuffix(".0")) for value in untrained[:3]]
        yield (
            f"`{layout.target}` has {join_words(names, 'and')} only in held-out rows, "
            "and cannot be learned: check the spelling, or hold out other rows"
        )
