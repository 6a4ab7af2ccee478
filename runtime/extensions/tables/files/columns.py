"""Looks up table columns and converts them from Arrow to NumPy.

The many Arrow types are reduced to a few `ColumnKind`s, which determine how a column
may be used. The `read_*` functions raise a `ValueError` with a sentence fragment, such
as "has missing values". `RowBlock.wrap_errors` adds the file and column name.
"""

import functools
import hashlib
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Literal, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from diamond.dsl.diagnostics.wording import did_you_mean, join_words, shorten
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.queries.roles import has_event_words, list_event_values
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.extensions.tables.files.cells import is_text
from diamond.runtime.extensions.tables.files.foreign import ForeignReader
from diamond.runtime.extensions.tables.files.formats import (
    SPARK_VECTOR_FIELDS,
    read_libsvm_width,
)
from diamond.runtime.extensions.tables.files.source import (
    RowBlock,
    TableFile,
    count_rows,
    replace_files,
)
from diamond.runtime.extensions.tables.files.translation import list_missing
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.failures import DataError

ColumnKind = Literal["numbers", "vectors", "text", "times", "other"]
Floats = NDArray[np.floating[Any]]
# This is the prefix of the index columns that pandas writes, which are never features.
PANDAS_INDEX = "__index_level_"
# An error message lists at most this many column names.
MAX_LISTED_COLUMNS = 12
# A column without a name gets one of these names when pandas or R saves it again.
UNNAMED = re.compile(r"|Unnamed: \d+(\.\d+)?|\.\.\.\d+")
LENGTH_MISMATCH = "has vectors of varying length, expected {}"
TEXT_ADVICE = "; for free text, use `text = COLUMN` with `model imported`"
DATE_ADVICE = (
    "for the days between two dates, write `target = days` and "
    "`follow_up = [START, END]`"
)
NANOSECONDS = {"s": 1e9, "ms": 1e6, "us": 1e3, "ns": 1.0}


def classify_type(dtype: pa.DataType) -> ColumnKind:
    """Returns the `ColumnKind` of an Arrow type.

    Example:
        >>> classify_type(pa.int8()), classify_type(pa.list_(pa.float32()))
        ('numbers', 'vectors')
    """
    types = pa.types
    if types.is_dictionary(dtype):
        return classify_type(dtype.value_type)
    numeric = (types.is_integer, types.is_floating, types.is_boolean, types.is_decimal)
    # A column with only missing values has the null type.
    if types.is_null(dtype) or any(is_type(dtype) for is_type in numeric):
        return "numbers"
    if is_text(dtype):
        return "text"
    if types.is_temporal(dtype):
        return "times"
    lists = (types.is_list, types.is_large_list, types.is_fixed_size_list)
    if any(is_type(dtype) for is_type in (*lists, types.is_list_view)):
        return "vectors" if classify_type(dtype.value_type) == "numbers" else "other"
    fields = [field.name for field in dtype] if types.is_struct(dtype) else []
    return "vectors" if fields == SPARK_VECTOR_FIELDS else "other"


def list_columns(blocks: Sequence[RowBlock]) -> dict[str, set[ColumnKind]]:
    """Maps the name of each column to the kinds that it has in the table's files.

    A column of text that will be parsed as numbers or times counts as that kind. A
    column has several kinds if the files disagree.
    """
    kinds: dict[str, set[ColumnKind]] = {}
    for file in list_files(blocks):
        for name in file.names:
            if name.startswith(PANDAS_INDEX):
                continue
            dtype, found = file.find_type(name), kinds.setdefault(name, set())
            kind = classify_type(dtype)
            read_as = file.types[name].kind if name in file.types else kind
            if read_as == "names" and kind in ("numbers", "times"):
                kind = "text"
            elif kind == "text" and read_as in ("numbers", "times"):
                kind = cast("ColumnKind", read_as)
            if dtype != pa.null():  # A column without values suits any kind.
                found.add(kind)
    return {name: found or {"numbers"} for name, found in kinds.items()}


def require_columns(blocks: Sequence[RowBlock], names: Collection[str]) -> None:
    """Checks that each file has each of these columns exactly once.

    A file of JSON Lines is allowed to lack a column, whose values then count as missing
    in that file.

    Raises:
        DataError: If a file lacks a column, or has it twice.
    """
    for file in list_files(blocks):
        own, counts = set(file.names), Counter(file.reader.schema.names)
        for name in names:
            if name not in own and (file.is_csv or not file.dialect):
                raise DataError(
                    f"{file.path} has no column `{name}`, which other files have"
                )
            if counts[file.aliases.get(name, name)] > 1:
                raise DataError(
                    f"{file.path} has several columns `{name}`: rename all but one"
                )


def list_files(blocks: Sequence[RowBlock]) -> Collection[TableFile]:
    """Returns the files that the blocks come from.

    A large text file is cached as several Arrow files, each of which counts as a file.
    """
    # The files are told apart by identity, because a `TableFile` is not hashable.
    return {id(block.file): block.file for block in blocks}.values()


def choose_labels(
    blocks: Sequence[RowBlock],
    uses: Mapping[str, str],
    config: Table,
    has_classes: bool,
    log: LogFn = no_log,
) -> list[RowBlock]:
    """Decides whether each labelled column is read as its labels or as its numbers.

    Stata, SPSS and SAS store a value as a number with a label, such as 1 for "male".
    `uses` says how the scheme uses each column. A column keeps its labels if it is used
    as names of categories, as free text, or as a target with classes. Other columns
    give the numbers.
    """
    naming = {"name", "text"}
    has_event_code = list_event_values(config) and not has_event_words(config)
    if has_classes and config.target_type != "numbers" and not has_event_code:
        naming.add("target")
    numbers = [name for name, use in uses.items() if use not in naming]

    def choose(file: TableFile) -> TableFile:
        if not isinstance(file.reader, ForeignReader):
            return file
        own = set(file.find_stored(numbers).values())
        missing = dict.fromkeys(file.reader.schema.names, config.missing_values)
        for name, stored in file.find_stored(file.described).items():
            term = file.described[name]
            missing[stored] = list_missing(term)
            # With `--site-data`, a site may map this column's values to those that the
            # scheme uses (`tables/description.py`), and the column must then be read as
            # the mapping spells them. If any of the site's own values there is a text,
            # the column is read as labels, and otherwise as numbers.
            if types := {type(x) for code in term.codes for x in code.own}:
                own = own - {stored} if str in types else own | {stored}
        # A described column that the scheme does not use is left alone, since a doubt
        # about its labels would tell its name to the other sites.
        used = file.find_stored(uses).items()
        own_names = {stored: name for name, stored in used if stored in own}
        return file._replace(reader=file.reader.use_numbers(own_names, missing, log))

    return replace_files(blocks, choose)


def match_columns(
    patterns: Iterable[str], names: Iterable[str], setting: str
) -> list[str]:
    """Returns the column names that match any pattern, in pattern order.

    Args:
        patterns: Column names, in which `*` is a wildcard.
        names: All column names of the table. Repeated names count once.
        setting: Name of the setting that holds the patterns, for error messages.

    Raises:
        DataError: If a pattern matches no column.

    Example:
        >>> match_columns(["x*"], ["x1", "y", "x2"], "inputs")
        ['x1', 'x2']
    """
    names = list(dict.fromkeys(names))
    matches = []
    for pattern in patterns:
        matching = select_columns([pattern], names)
        if not matching:
            suggestion = did_you_mean(pattern, names)
            listing = join_words(map(shorten, names[:MAX_LISTED_COLUMNS]), "and")
            suffix = ", among others" if len(names) > MAX_LISTED_COLUMNS else ""
            if any(re.fullmatch(r"-?[\d.]+", name) for name in names):
                suffix += "; without a header, set `header = 0` and write `c1`, `c2`"
            raise DataError(
                f"`{setting}` names `{pattern}`, but the table has no such column; "
                + (suggestion or f"it has {listing}{suffix}")
            )
        matches += matching
    return list(dict.fromkeys(matches))


def find_width(blocks: Sequence[RowBlock], name: str) -> int:
    """Returns the vector length of column `name`, from metadata or its first value."""
    widths = [read_libsvm_width(block.file.reader.schema) for block in blocks]
    # A large libsvm file is parsed in parts. Each part knows only the largest feature
    # index that occurs in it, so the width is the maximum over the parts.
    if any(widths):
        return max(widths)
    vectors = blocks[0].read_column(name).drop_null()
    if not len(vectors):
        raise DataError(f"{blocks[0].file.path}: column `{name}` contains no vectors")
    vector = vectors[0].as_py()
    if isinstance(vector, dict):
        # Spark stores `size` only for sparse vectors.
        return int(vector["size"] or len(vector["values"]))
    return len(vector)


def read_numbers(column: pa.ChunkedArray, dtype: Any = np.float32) -> Floats:
    """Converts a numeric column to `dtype[rows]`, with NaN for missing values.

    Raises:
        ValueError: If the column is not numeric.

    Example:
        >>> read_numbers(pa.chunked_array([[1, None, 3]])).tolist()
        [1.0, nan, 3.0]
    """
    if classify_type(column.type) != "numbers":
        raise ValueError(f"has type {column.type}, expected numbers")
    if pa.types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    if not (pa.types.is_integer(column.type) or pa.types.is_floating(column.type)):
        column = column.cast(pa.float64())
    # A value that overflows becomes infinite, and the callers refuse it.
    with np.errstate(over="ignore"):
        return np.asarray(column.to_numpy(zero_copy_only=False), dtype)


def read_vectors(
    column: pa.ChunkedArray, width: int, dtype: Any = np.float32
) -> Floats:
    """Converts a column of lists or Spark vectors to dense `dtype[rows, width]`.

    Raises:
        ValueError: If a vector is missing or has a different length.

    Example:
        >>> read_vectors(pa.chunked_array([[[1, 2], [3, 4]]]), 2).tolist()
        [[1.0, 2.0], [3.0, 4.0]]
    """
    if column.null_count:
        raise ValueError("has a row without a vector")
    if pa.types.is_struct(column.type):
        matrices = [_densify_spark_vectors(x, width, dtype) for x in column.chunks]
        return np.concatenate([np.empty((0, width), dtype), *matrices])
    if (pc.list_value_length(column).to_numpy() != width).any():
        raise ValueError(LENGTH_MISMATCH.format(width))
    return read_numbers(pc.list_flatten(column), dtype).reshape(-1, width)


def _densify_spark_vectors(column: pa.Array, width: int, dtype: Any) -> Floats:
    # A Spark column may mix sparse (type 0) and dense vectors. Every stored value gets
    # a row and a position, so that one assignment scatters them all.
    is_sparse = column.field("type").to_numpy(zero_copy_only=False) == 0
    values = column.field("values")
    lengths = pc.list_value_length(values).to_numpy(zero_copy_only=False)
    if not is_sparse.any() and (lengths == width).all():
        return read_numbers(values.flatten(), dtype).reshape(-1, width)
    rows = np.repeat(np.arange(len(column)), lengths)
    # Dense vectors count 0, 1, 2, ... and sparse vectors use their stored indices.
    positions = np.arange(len(rows)) - np.repeat(np.cumsum(lengths) - lengths, lengths)
    indices = column.field("indices").flatten().to_numpy(zero_copy_only=False)
    positions[np.repeat(is_sparse, lengths)] = indices
    if (lengths[~is_sparse] != width).any() or (positions >= width).any():
        raise ValueError(LENGTH_MISMATCH.format(width))
    dense = np.zeros((len(column), width), dtype)
    dense[rows, positions] = read_numbers(values.flatten(), dtype)
    return dense


def read_strings(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Casts a column to strings, so that `3` and `"3"` compare equal across files."""
    if pa.types.is_nested(column.type):
        raise ValueError(f"has type {column.type}, expected one value in each row")
    return column.cast(pa.string())


def read_times(
    column: pa.ChunkedArray, *, has_unit: bool = True
) -> NDArray[np.float64]:
    """Converts a column of numbers or times to float64.

    Times become nanoseconds. If `has_unit` is False, they stay in the unit in which the
    file stores them. The first release read them in that way, and a run that it began
    must keep seeing the same values.

    Raises:
        ValueError: If the column has another type or has missing values.
    """
    if pa.types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    kind, unit = classify_type(column.type), 1.0
    if kind == "times":
        if has_unit and pa.types.is_date(column.type):
            column = column.cast(pa.timestamp("ms"))
        unit = NANOSECONDS[column.type.unit] if has_unit else 1.0
        # Arrow casts a temporal type only to the integer type of the same width.
        column = column.cast(pa.int32() if column.type.bit_width == 32 else pa.int64())
    elif kind != "numbers":
        raise ValueError(f"has type {column.type}, expected times or numbers")
    times = np.asarray(column.to_numpy(), np.float64) * unit
    if np.isnan(times).any():
        raise ValueError("has missing values")
    return times


def hash_values(column: pa.ChunkedArray) -> NDArray[np.float64]:
    """Hashes each value to a float, identically in every process and run.

    Example:
        >>> one, other, same = hash_values(pa.chunked_array([["a", "b", "a"]])).tolist()
        >>> one == same, one == other
        (True, False)
    """
    # Each distinct value is hashed once. A 48-bit hash is exact in float64.
    texts = read_strings(column).combine_chunks()
    codes = texts.dictionary_encode(null_encoding="encode")
    digests = (
        hashlib.blake2b(str(value).encode(), digest_size=6).digest()
        for value in codes.dictionary.to_pylist()
    )
    hashes = np.array([int.from_bytes(digest) for digest in digests], np.float64)
    indices: NDArray[np.int32] = codes.indices.to_numpy(zero_copy_only=False)
    return hashes[indices]


def make_row_reader(blocks: Sequence[RowBlock]) -> Callable[[int], str]:
    """Returns a function from a row's index in the table to a hash of its values.

    A site's policy may demand that each sum which leaves the site covers a minimum
    number of rows. The policy counts distinct hashes, so that copies of one person's
    row do not pass for many people. The hash covers unused columns too, since two
    people may agree in all that are used. It omits columns of row numbers, and columns
    that come from the names of directories such as `year=2024`. Copies of a row may
    differ in those, and would count as distinct if they were hashed.
    """
    starts = np.cumsum([0, *count_rows(blocks)])

    @functools.lru_cache(1)
    def read_block(index: int) -> list[pa.ChunkedArray]:
        file = blocks[index].file
        names = sorted(
            name
            for name in {*file.names} - {*file.constants}
            if not (name.startswith(PANDAS_INDEX) or UNNAMED.fullmatch(name))
        )
        return list(blocks[index].read(names).columns)

    def read_row(row: int) -> str:
        index = int(np.searchsorted(starts, row, "right")) - 1
        cells = (column[int(row - starts[index])] for column in read_block(index))
        # Times are hashed as Arrow's integers. Converting them to Python's `datetime`
        # would lose nanoseconds, and would fail for a time zone that Python does not
        # know.
        values = (x.value if pa.types.is_temporal(x.type) else x.as_py() for x in cells)
        return hashlib.sha256(ascii(list(map(str, values))).encode()).hexdigest()

    return read_row
