"""Finds likely mistakes in a table that can nevertheless be read.

Examples are a column of row numbers among the inputs, a last row that holds totals, and
two spellings of one category. Each could also be intended, so these functions only
yield a warning, as a `Doubt` that also reaches the report (`data/sites/doubts.py`).
That module says which of them refuse a new run unless its scheme allows them. A closing
row that calls itself a mean or the like, below numbers, is always refused.
"""

import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

import numpy as np

from diamond.dsl.diagnostics.wording import join_words, shorten
from diamond.dsl.vocabulary.data import Table
from diamond.runtime.core.data.dataset import fold_name
from diamond.runtime.core.data.sites.doubts import Doubt, as_doubt
from diamond.runtime.core.data.sites.flow import Flow
from diamond.runtime.extensions.tables.files.cells import (
    MISSING_WORDS,
    ColumnType,
    is_text,
)
from diamond.runtime.extensions.tables.files.columns import read_numbers
from diamond.runtime.extensions.tables.files.source import RowBlock
from diamond.runtime.extensions.tables.scans import ColumnLayout, TableStats
from diamond.runtime.extensions.tables.values import parse_number
from diamond.runtime.failures import DataError

ROW_NUMBER_NAMES = ("index", "level_0", "X", "_c0", "id", "Id", "ID")
# A last row of totals is recognized by adding up the rows above it, which means reading
# a whole column. A total is normally larger than its summands, so that is done only if
# the column's last value is the largest of the last `NUM_LAST_ROWS`. Only the first
# `NUM_FIRST_COLUMNS` numeric columns are tried.
NUM_LAST_ROWS, NUM_FIRST_COLUMNS = 1000, 8
MIN_SUMMANDS = 3
# Rows of means, deviations, minima and so on are sought among this many last rows.
MAX_CLOSING_ROWS = 10
# A longer file is hardly a spreadsheet with a row of means, and is not averaged.
MAX_AVERAGED_ROWS = 100_000
# These words mark a closing row that begins with one of them. Shorter words such as
# `SD` and `Max` are not listed, since they are often the names of a state or a person.
SUMMARY_WORD = re.compile(
    r"(means?|average|avg|median|st(andar)?d\.? ?dev(iation)?|mittelwert|durchschnitt"
    r"|standardabweichung|moyenne|promedio|gemiddelde|(grand )?totals?|summe|gesamt)"
    r"( ?[(±].*)?[.:]?",
    re.IGNORECASE,
)


def list_row_doubts(
    blocks: Sequence[RowBlock], layout: ColumnLayout, *, has_chosen_inputs: bool
) -> Iterator[Doubt]:
    """Yields a warning for an input that numbers the rows, and for a row of totals.

    Raises:
        DataError: If one of a file's last rows has a word like `Mean` below numbers.
    """
    widths = zip(layout.numbers, layout.widths, strict=True)
    scalars = [name for name, width in widths if not width]
    for name in () if has_chosen_inputs else scalars:
        if name in ROW_NUMBER_NAMES:
            with blocks[0].wrap_errors(name):
                steps = np.diff(read_numbers(blocks[0].read_column(name)))
            if len(steps) > 1 and (steps == 1).all():
                message = f"the input `{name}` seems to number the rows: set `inputs`"
                yield as_doubt("row_numbers", name, message)
    summed = scalars
    if layout.target and not layout.has_classes:
        summed = [layout.target, *scalars]
    from_csv = (block for block in blocks if block.file.is_csv)
    for _, group in itertools.groupby(from_csv, lambda block: block.file.path):
        own = list(group)
        if found := next(_find_closing_rows(own, summed[:NUM_FIRST_COLUMNS]), None):
            row, sign = found
            advice = "delete this row if it holds totals or means"
            yield as_doubt(
                "summary_row", "", f"{own[-1].locate(row)}: {sign}: {advice}"
            )
            return


def _find_closing_rows(
    blocks: Sequence[RowBlock], names: Sequence[str]
) -> Iterator[tuple[int, str]]:
    """Yields each row of a file's last block that seems to summarize the rows above.

    A row comes with a phrase that says why. `names` are numeric columns in use.
    """
    block = blocks[-1]
    rows = range(max(block.num_rows - MAX_CLOSING_ROWS, MIN_SUMMANDS), block.num_rows)
    # The first release let pyarrow parse the columns, so they are not text.
    if not block.file.rules.guesses_types:
        yield from _find_closing_words(block, rows)
    for name in names:
        if _ends_in_sum(blocks, name):
            yield block.num_rows - 1, f"`{name}` is the sum of the rows above"
    if len(blocks) > 1 or block.num_rows > MAX_AVERAGED_ROWS or not names:
        return
    x = np.stack([read_numbers(block.read_column(name), float) for name in names])
    values = np.ma.masked_invalid(x)
    means = values.filled(0).cumsum(1) / np.isfinite(x).cumsum(1).clip(1)
    # An ordinary row comes this close to the mean of every column about once in 10,000
    # rows. In columns of a few whole numbers that is more likely, so the row must also
    # have a value that no row above has. In skewed or correlated columns it is far more
    # likely, so each value must also be the mean itself, rounded to some decimal place.
    tolerance = 1e-4 ** (1 / len(x)) * values.std(1).filled(0)
    for row in rows:
        mean = means[:, row - 1]
        is_rounded = np.isclose(x[:, row], [mean.round(n) for n in range(9)]).any(0)
        is_near = is_rounded & (abs(x[:, row] - mean) <= tolerance)
        if is_near.all() and (x[:, :row] != x[:, [row]]).all(1).any():
            yield row, f"`{names[0]}` is the mean of the rows above"


def _find_closing_words(block: RowBlock, rows: range) -> Iterator[tuple[int, str]]:
    """Yields those of `rows` that begin with a word below numbers, or refuses them.

    The numbers are typically those of the patients, in a column that is not in use.
    """
    file, counts = block.file, Counter(block.file.reader.schema.names)
    names = [name for name in counts if counts[name] == 1][:NUM_FIRST_COLUMNS]
    table, used = file.reader.read(block.position, names), file.find_stored(file.types)
    for row in rows:
        cells = ((name, table[name][row].as_py()) for name in names)
        name, cell = next((x for x in cells if x[1] not in (None, "")), ("", None))
        if not isinstance(cell, str) or cell in MISSING_WORDS:
            continue
        word, column = shorten(cell.strip()), table[name]
        # A word that occurs again in its column is probably an ordinary value.
        is_summary = SUMMARY_WORD.fullmatch(word) and column.to_pylist().count(cell) < 2
        if re.search(r"\d", cell) and not is_summary:
            continue
        above = ColumnType("numbers").strip(column[:row][-NUM_LAST_ROWS:])
        texts = above.drop_null().to_pylist()
        # Among names, the word may be one too, as the surname Means is. It is refused
        # only below numbers, or below identifiers such as `P017`.
        is_certain = all(re.search(r"\d", text) for text in texts)
        if is_summary and is_certain and not file.rules.misreads_cells:
            raise DataError(
                f"{block.locate(row)}: `{word}` begins a row that summarizes the "
                "others: delete all such rows, or move it up if it is an example"
            )
        is_numeric = all(parse_number(text) is not None for text in texts)
        if is_summary:
            yield row, f"`{word}` begins one of the last rows"
        elif is_numeric and len(texts) >= MIN_SUMMANDS and name not in used.values():
            yield row, f"`{word}` ends a column of numbers"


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


def list_event_doubts(config: Table, flow: Flow) -> Iterator[Doubt]:
    """Yields a warning if no row of survival data has the event, or all have it."""
    name, subject = config.event, f"row of `{config.files}` has the event"
    if name and flow["events"] == 0:
        yield as_doubt("no_events", name, f"no {subject}: check the codes of `{name}`")
    if name and flow["events"] == flow["used"]:
        advice = "check its codes, and that censored rows have a time and a value there"
        message = f"every {subject} in `{name}`: {advice}"
        yield as_doubt("only_events", name, message)


def list_name_doubts(stats: TableStats, layout: ColumnLayout) -> Iterator[Doubt]:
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
            message = (
                f"column `{name}` has {join_words(alike[:3], 'and')}, which look alike "
                "but count as different: if they are the same, write them in one way"
            )
            yield as_doubt("alike", name, message)
        if words := [each for each in values if each and each in (*MISSING_WORDS, "?")]:
            message = (
                f"`{words[0]}` in column `{name}` counts as a name: if it means "
                "missing, list it in `missing_values`"
            )
            yield as_doubt("missing_word", name, message)
    untrained = [value for value, count in stats.target_counts if not count]
    is_whole = layout.has_text_target or not any(value % 1 for value in untrained)
    # Targets with fractions are probabilities and not classes, so they get no warning.
    if untrained and is_whole:
        names = [shorten(str(value).removesuffix(".0")) for value in untrained[:3]]
        message = (
            f"`{layout.target}` has {join_words(names, 'and')} only in held-out rows, "
            "and cannot be learned: check the spelling, or hold out other rows"
        )
        yield as_doubt("untrained", layout.target, message)
