"""How a run of format 1 parses tables. See `runtime/data/old_formats.py`.

pyarrow guesses the type of each column in each file or part, and nothing is converted
afterwards. The later stages ask `Rules.guesses_types`.
"""

import pyarrow as pa
import pyarrow.csv
import pyarrow.json

from diamond.runtime.tables.files import text
from diamond.runtime.tables.files.dialect import SEPARATORS, Dialect, read_text

FIRST_LINE = 2


def make_dialect(first_chunk: bytes) -> Dialect:
    """Returns the dialect of CSV, with the separator that its first line has most."""
    header = first_chunk.partition(b"\n")[0].decode("utf-8", "replace")
    separator = max(SEPARATORS, key=header.count)
    return Dialect("utf-8", separator, 1, "double", first_line=FIRST_LINE)


def parse_typed_csv(part: text.Part) -> pa.Table:
    """Parses a part, of which only the first includes the header."""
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
    """Parses JSON Lines, in which text that looks like a time becomes one."""
    options = pyarrow.json.ReadOptions(use_threads=False, block_size=len(part.data) + 1)
    return pyarrow.json.read_json(pa.BufferReader(part.data), options)


PARSERS: dict[text.Parser, text.Parser] = {
    text.parse_csv: parse_typed_csv,
    text.parse_json_lines: parse_typed_json,
}
