"""Converts columns of text to numbers, times or names.

A *name* is a text that labels something, such as a category or a class. Numbers and
times are parsed in one *form*, which is a way of writing them: with a decimal point or
comma, and with the day or the month first. A value that does not fit the form becomes
null. A missing value becomes null too, so a caller tells the two apart by looking at
the original text.
"""

import contextlib
import datetime
import functools
import io
import re
import unicodedata
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

# These words mean a missing value in a column of numbers or times. In a column of names
# they do not, since `NA` may well be Namibia.
MISSING_WORDS = (
    *pyarrow.csv.ConvertOptions().null_values,
    "None",
    "<NA>",
    "NaT",
    r"\N",
)
FORMS = {"numbers": ("point", "comma"), "times": ("day_first", "month_first")}
TIME = pa.timestamp("us")
DATE_AND_CLOCK = re.compile(r"(.+?)(?:,?[ T]+(\d\d?:\d\d.*))?")
NAMED_MONTHS = ("%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y", "%d %b %y")
DATE_FORMATS = {
    "day_first": ("%d %m %Y", "%d %m %y"),
    "month_first": ("%m %d %Y", "%m %d %y"),
}
CLOCK_FORMATS = ("%H:%M", "%H:%M:%S", "%I:%M %p", "%I:%M:%S %p")


class ColumnType(NamedTuple):
    """How the text of a column is read.

    Attributes:
        kind: `numbers`, `times`, `names`, `text` or `values`. `text` is free text for a
            tokenizer. `values` is for a column of names that another file of the table
            stores as numbers, booleans or times. Each text of such a column is parsed
            and then printed as the other file's value would be, so that the text `01`
            in this file and the number 1 in that one become the same name, `1`.
        form: One of the kind's `FORMS`, or "" if the kind has none.
        missing_values: Further texts that stand for a missing value.
    """

    kind: str
    form: str = ""
    missing_values: tuple[str, ...] = ()

    def strip(self, column: pa.ChunkedArray) -> pa.ChunkedArray:
        """Removes outer spaces, and makes missing values null."""
        column = pc.utf8_trim_whitespace(column.cast(pa.string()))
        words = MISSING_WORDS if self.kind in FORMS else ("",)
        is_missing = pc.is_in(column, pa.array([*words, *self.missing_values]))
        if pc.any(is_missing).as_py():
            return pc.if_else(is_missing, pa.scalar(None, pa.string()), column)
        return column

    def convert(self, column: pa.ChunkedArray) -> pa.ChunkedArray:
        """Converts a column of text.

        Example:
            >>> column = pa.chunked_array([["1.234,5", " 2 ", "n/a"]])
            >>> ColumnType("numbers", "comma").convert(column).to_pylist()
            [1234.5, 2.0, None]
        """
        if self.form == "point" and not self.missing_values:
            # Most columns hold plain numbers, which Arrow's own cast converts fastest.
            with contextlib.suppress(pa.ArrowException):
                # A trial cast of 100 rows fails quickly if the column has anything but
                # plain numbers, which saves trying the whole column.
                column[:100].cast(pa.float64())
                numbers = column.cast(pa.float64())
                if not pc.any(pc.is_nan(numbers)).as_py():
                    return numbers
        # Free text stays as it is written, since spaces and the encoding of accents
        # matter to a tokenizer.
        if self.kind == "text":
            column = column.cast(pa.string())
            is_missing = pc.is_in(column, pa.array(self.missing_values, pa.string()))
            return pc.if_else(is_missing, "", column)
        if self.kind == "names" and not self.missing_values and is_bare(column):
            return column
        column = self.strip(column)
        if self.kind == "numbers":
            return _parse_numbers(column, "," if self.form == "comma" else ".")
        if self.kind == "times":
            return _parse_times(column, self.form)
        if self.kind == "values":
            return _map_distinct(column, guess_name)
        if pc.all(pc.string_is_ascii(column), min_count=0).as_py():
            return column
        return _map_distinct(column, functools.partial(unicodedata.normalize, "NFC"))

    def drop_missing_numbers(self, column: pa.ChunkedArray) -> pa.ChunkedArray:
        """Makes the numbers in `missing_values` null, in a numeric column.

        They are compared by value, so `-99` also finds `-99.0`.
        """
        if not (pa.types.is_integer(column.type) or pa.types.is_floating(column.type)):
            return column
        texts = pa.chunked_array([self.missing_values], pa.string())
        numbers = ColumnType("numbers", self.form or "point").convert(texts).drop_null()
        dtype = pa.float32() if column.type == pa.float32() else pa.float64()
        is_missing = pc.is_in(column.cast(dtype, safe=False), numbers.cast(dtype))
        return pc.if_else(is_missing, pa.scalar(None, column.type), column)


def parse_plain_numbers(column: pa.ChunkedArray) -> pa.ChunkedArray | None:
    """Parses a column whose values are all missing or numbers such as `-1.5e3`.

    The result is that of `ColumnType("numbers", "point")`, or None for other columns.

    Example:
        >>> parse_plain_numbers(pa.chunked_array([["1.5", " NA"]])).to_pylist()
        [1.5, None]
    """
    # The first rows rule out most other columns, and show whether any need stripping.
    with contextlib.suppress(pa.ArrowInvalid):
        column[:100].cast(pa.float64())
        if not pc.any(pc.is_nan(numbers := column.cast(pa.float64()))).as_py():
            return numbers
    with contextlib.suppress(pa.ArrowInvalid):
        strip = ColumnType("numbers").strip
        strip(column[:100]).cast(pa.float64())
        return strip(column).cast(pa.float64())
    return None


def is_text(dtype: pa.DataType) -> bool:
    """Returns whether an Arrow type holds strings."""
    if pa.types.is_dictionary(dtype):
        return is_text(dtype.value_type)
    return dtype in (pa.string(), pa.large_string(), pa.string_view())


def widen_as_written(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Converts single precision to double, by way of each number's shortest spelling.

    Stata stores 0.7 as 0.699999988 by default, which a plain cast would keep. A column
    of any other type is returned unchanged.

    Example:
        >>> widen_as_written(pa.chunked_array([[0.7]], pa.float32())).to_pylist()
        [0.7]
    """
    is_narrow = column.type == pa.float32()
    return column.cast(pa.string()).cast(pa.float64()) if is_narrow else column


def guess_name(text: str) -> str | None:
    """Returns a text as pyarrow would print it after guessing its type.

    Example:
        >>> [guess_name(text) for text in ("01", "2.0", "True", "a", "NA")]
        ['1', '2', 'true', 'a', None]
    """
    is_typed = text in MISSING_WORDS or text.lower() in ("true", "false")
    if re.fullmatch(r"[^\W\d].*|[1-9]\d*", text) and not is_typed:
        return text
    file = io.BytesIO()
    pyarrow.csv.write_csv(pa.table({"name": [text]}), file)
    table = pyarrow.csv.read_csv(
        pa.BufferReader(file.getvalue()),
        pyarrow.csv.ReadOptions(use_threads=False, block_size=file.tell() + 1),
    )
    name: str | None = table["name"].cast(pa.string())[0].as_py()
    return name


def may_contain(column: pa.ChunkedArray, characters: bytes) -> bool:
    """Returns False if a text column certainly has none of some characters.

    The search runs over the column's raw memory, which is fast. A slice shares that
    memory with other rows, so True may be a false alarm.
    """
    buffers = (chunk.buffers()[2] for chunk in column.cast(pa.string()).chunks)
    texts = (buffer.to_pybytes() for buffer in buffers if buffer)
    return any(character in text for text in texts for character in characters)


def is_bare(column: pa.ChunkedArray) -> bool:
    """Returns whether each text has one or more ASCII characters, and none is a space.

    Such a column needs neither trimming nor normalizing. The check runs over its raw
    memory, which takes a tenth of the time of those passes. A control character counts
    as a space, and a null usually counts as an empty text.

    Example:
        >>> [is_bare(pa.chunked_array([["a", text]])) for text in ("b", "b ", "", "é")]
        [True, False, False, False]
    """
    if column.type != pa.string():
        return False
    for chunk in filter(len, column.chunks):
        _, offsets, characters = chunk.buffers()
        bounds = np.frombuffer(offsets, np.int32, len(chunk) + 1, 4 * chunk.offset)
        if (bounds[1:] == bounds[:-1]).any():
            return False
        # As signed numbers, the bytes of characters beyond ASCII are negative.
        if np.frombuffer(characters, np.int8)[bounds[0] : bounds[-1]].min() <= ord(" "):
            return False
    return True


def _map_distinct(
    column: pa.ChunkedArray, function: Callable[[str], Any], dtype: Any = None
) -> pa.ChunkedArray:
    """Maps a Python function over a column, calling it once for each distinct value."""
    distinct = column.unique().drop_null()
    results = pa.array(map(function, distinct.to_pylist()), dtype or pa.string())
    return pc.take(results, pc.index_in(column, distinct))


def _parse_numbers(column: pa.ChunkedArray, mark: str) -> pa.ChunkedArray:
    """Parses numbers with the decimal mark `mark`, and gives null for other text.

    Booleans, currency signs, percentages and separators of thousands are accepted.
    """
    if mark == "." or not pc.any(pc.match_substring(column, ".")).as_py():
        with contextlib.suppress(pa.ArrowInvalid):
            plain = column if mark == "." else pc.replace_substring(column, ",", ".")
            return plain.cast(pa.float64())
    column = pc.utf8_lower(pc.replace_substring(column, "\u2212", "-"))
    for pattern, replacement in (
        ("^true$", "1"),
        ("^false$", "0"),
        (r"^([+-]?)[$€£¥]\pZ?|\pZ?[$€£¥]$", r"\1"),
    ):
        column = pc.replace_substring_regex(column, pattern, replacement)
    gap = rf"[{',' if mark == '.' else '.'}'\x{{2019}}\pZ]"
    whole = rf"(\d+|[1-9]\d{{0,2}}({gap}\d{{3}})+)"
    number = rf"({whole}([{mark}]\d*)?|[{mark}]\d+)(e[+-]?\d+)?"
    fits = pc.match_substring_regex(column, rf"^[+-]?({number}(\pZ?%)?|inf|infinity)$")
    divisors = pc.if_else(pc.ends_with(column, "%"), 100.0, 1.0)
    column = pc.if_else(fits, column, pa.scalar(None, pa.string()))
    column = pc.replace_substring_regex(column, rf"{gap}|%|^\+", "")
    return pc.divide(
        pc.replace_substring(column, ",", ".").cast(pa.float64()), divisors
    )


def _parse_times(column: pa.ChunkedArray, order: str) -> pa.ChunkedArray:
    """Parses times, with the day and the month in the given `order`."""
    # Arrow itself parses ISO 8601, with or without a time zone.
    for dtype in (TIME, pa.timestamp("us", "UTC")):
        with contextlib.suppress(pa.ArrowInvalid):
            return column.cast(dtype).cast(TIME)
    return _map_distinct(column, functools.partial(_parse_time, order=order), TIME)


def _parse_time(text: str, order: str) -> datetime.datetime | None:
    """Parses a date, a time of day or both, or returns None.

    A time of day alone is placed on 1 January 1970. Any time zone is kept, and pyarrow
    later converts it to UTC.
    """
    with contextlib.suppress(ValueError):
        return datetime.datetime.fromisoformat(text)
    match = DATE_AND_CLOCK.fullmatch(text)
    if match is None or (clock := _parse_clock(match[2] or "00:00")) is None:
        return None
    if re.match(r"\d\d?:", text) and (alone := _parse_clock(text)):
        return datetime.datetime.combine(datetime.date(1970, 1, 1), alone)
    # A date with dots, such as `03.04.2024`, has the day first by convention, so it
    # does not fit the form with the month first.
    if order == "month_first" and re.fullmatch(r"\d\d?\.\d\d?\.\d+", match[1]):
        return None
    formats = ("%Y %m %d", "%Y %m", *NAMED_MONTHS, *DATE_FORMATS[order])
    date = _try_formats(re.sub(r"[-/., ]+", " ", match[1]), formats)
    return date and datetime.datetime.combine(date, clock)


def _parse_clock(text: str) -> datetime.time | None:
    with contextlib.suppress(ValueError):
        return datetime.time.fromisoformat(text.replace(" UTC", "Z"))
    moment = _try_formats(text, CLOCK_FORMATS)
    return moment.time() if moment else None


@functools.lru_cache(2**16)
def _try_formats(text: str, formats: tuple[str, ...]) -> datetime.datetime | None:
    for each in formats:
        with contextlib.suppress(ValueError):
            return datetime.datetime.strptime(text, each)
    return None
