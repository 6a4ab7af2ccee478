"""Parses text tables as the first release did, for the runs that it began.

The directory of such a run has format 1. Its model was trained on the data as that
release read it, and other parsing could change the values. So the run keeps using these
parsers. In them, pyarrow guesses the type of each column separately for each file, or
for each part into which a large file is cut. Diamond's own conversion of text to
numbers and times is skipped. Later stages recognize such a run by its rule
`guesses_types`.
"""

import pyarrow as pa
import pyarrow.csv
import pyarrow.json

from diamond.runtime.extensions.tables.files import text
from diamond.runtime.extensions.tables.files.dialect import (
    SEPARATORS,
    Dialect,
    read_text,
)

FIRST_LINE = 2


def make_dialect(first_chunk: bytes) -> Dialect:
    """Returns a CSV dialect with the separator that is most common in the header."""
    header = first_chunk.partition(b"\n")[0].decode("utf-8", "replace")
    separator = max(SEPARATORS, key=header.count)
    return Dialect("utf-8", separator, 1, "double", first_line=FIRST_LINE)


def parse_typed_csv(part: text.Part) -> pa.Table:
    """Parses one part of a CSV file, and lets pyarrow guess the types.

    Only the first part includes the header, so the others get a copy of it.
    """
    header = b""
    if part.first_line > FIRST_LINE:
        header = next(read_text(part.path)).partition(b"\n")[0] + b"\n"
    return pyarrow.csv.read_csv(
        pa.BufferReader(header + part.data),
        pyarrow.csv.ReadOptions(use_threads=False),
        pyarrow.csv.ParseOptions(
            delimiter=part.dialect.separator, newlines_in_values=True
        ),
    )


def parse_typed_json(part: text.Part) -> pa.Table:
    """Parses JSON Lines, and lets pyarrow turn text that looks like a time into one."""
    options = pyarrow.json.ReadOptions(use_threads=False, block_size=len(part.data) + 1)
    return pyarrow.json.read_json(pa.BufferReader(part.data), options)


PARSERS: dict[text.Parser, text.Parser] = {
    text.parse_csv: parse_typed_csv,
    text.parse_json_lines: parse_typed_json,
}
