"""Presents the files of a table as one list of row blocks.

A block is the unit of reading, e.g. a Parquet row group. This layer hides the file
format from the rest of the table code, adds the columns that Hive-style directory names
imply, and detects files that change during a run.
"""

import contextlib
import datetime
import itertools
import re
import urllib.parse
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.site_data import SiteColumn
from diamond.runtime.base.storage.caches.rule import Stamp, stamp_sources
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.core.data.paths import find_files, stat_file
from diamond.runtime.core.data.readers import streams
from diamond.runtime.core.data.rules import CURRENT, Rules
from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.extensions.tables.files import foreign, translation
from diamond.runtime.extensions.tables.files.cells import (
    ColumnType,
    is_text,
    widen_as_written,
)
from diamond.runtime.extensions.tables.files.convert import (
    MAX_UNCACHED_BYTES,
    open_text,
)
from diamond.runtime.extensions.tables.files.dialect import (
    Dialect,
    Hints,
    check_width,
    find_line,
)
from diamond.runtime.extensions.tables.files.follow_up import FollowUp
from diamond.runtime.extensions.tables.files.formats import (
    BlockReader,
    ParquetReader,
    open_arrow,
)
from diamond.runtime.extensions.tables.files.parts import PartReader
from diamond.runtime.extensions.tables.files.text import (
    Parser,
    parse_csv,
    parse_json_lines,
    parse_libsvm,
)
from diamond.runtime.failures import DataError, as_data_error

READ_ERRORS = (
    *streams.READ_ERRORS,
    ValueError,
    KeyError,
    MemoryError,
    pa.ArrowException,
)
COMPRESSIONS = ".gz", ".bz2", ".zst"
# Hive-style partitioning: every row in `hospital=3/part-0.parquet` has `hospital` 3.
PARTITION_DIR = re.compile(r"([^=]+)=(.*)")
# Spark writes this in a directory's name for a missing value.
HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"
TYPICAL_COMPRESSION = 8
# `READERS` has the binary formats and `PARSERS` the text formats, by file ending. A
# text file may also have one of the endings in `COMPRESSIONS`.
READERS: dict[str, Callable[[Path], BlockReader]] = {
    ".parquet": ParquetReader,
    ".arrow": open_arrow,
    ".feather": open_arrow,
}
PARSERS: dict[str, Parser] = {
    **dict.fromkeys((".csv", ".tsv", ".txt"), parse_csv),
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), parse_json_lines),
    **dict.fromkeys((".libsvm", ".svm"), parse_libsvm),
}
ENDINGS = (*READERS, *PARSERS, *foreign.ENDINGS)
# Hugging Face `datasets` saves these files beside the data files. They have no rows, so
# they are skipped.
METADATA_FILES = ("dataset_info.json", "dataset_dict.json", "state.json")
NO_HINTS = Hints()


class TableFile(NamedTuple):
    """An open table file, or one part of a large text file that is cached as Arrow.

    Attributes:
        path: Path of the original file. All cached parts of a text file have the same.
        reader: Reader of the row blocks.
        constants: Column values implied by partition directories in the path.
        opened_stat: Size and mtime at opening, or None if `path` is not read again.
        dialect: The encoding, separator, header and quotes of a text file.
        first_row: Number of rows in the earlier parts of the file.
        is_converted: Whether `reader` reads a cached part and not the original file.
        aliases: The file's own name of each column, by the scheme's name for it. If it
            is empty, the file's names are used as they are.
        types: How the columns in use are read.
        rules: The ways in which an older release read files, which a run keeps if it
            began under that release (`data/rules.py`).
        is_exact: Whether the file is read for learning by sums, which takes float64 and
            reads in slabs (`slabs.py`).
        sheet_rows: The number of each row in its sheet, if the file is a workbook.
        described: The columns that a site renames, recodes or converts to another unit,
            as its `--site-data` file says.
        follow_up: The column that is computed from two dates, if there is one.
        stamp: The stamp that `path` had before `reader` read from it.
        read_type: The type in which inputs are read and scaled.
        dtype: The type of the numbers in a batch.
    """

    path: Path
    reader: BlockReader
    constants: dict[str, pa.Scalar]
    opened_stat: tuple[int, int] | None = None
    dialect: Dialect | None = None
    first_row: int = 0
    is_converted: bool = False
    aliases: Mapping[str, str] = {}
    types: Mapping[str, ColumnType] = {}
    rules: Rules = CURRENT
    is_exact: bool = False
    sheet_rows: Sequence[int] = ()
    described: Mapping[str, SiteColumn] = {}
    follow_up: FollowUp = FollowUp()
    stamp: Stamp | None = None
    read_type: type[np.floating[Any]] = np.float32
    dtype: type[np.floating[Any]] = np.float32

    @property
    def has_cohort(self) -> bool:
        """Whether a row of weight n counts as n rows, with the rules that go with it.

        A row of weight 0 is then left out, and column means are weighted. A regression
        also leaves out a row whose category is missing (`rows/cohort.py`). This holds
        for learning by sums, except in a run that began under a release without these
        rules.
        """
        return self.is_exact and not self.rules.lacks_cohorts

    @property
    def is_csv(self) -> bool:
        """Whether the original file has all values as text."""
        return bool(self.dialect and self.dialect.separator)

    @property
    def names(self) -> list[str]:
        """The names of the columns, also of partition directories and a follow-up."""
        computed = filter(None, [self.follow_up.name])
        return [*(self.aliases or self.reader.schema.names), *self.constants, *computed]

    def list_missing(self, name: str, default: tuple[str, ...]) -> tuple[str, ...]:
        """Returns the texts that mean a missing value in a column.

        They are `default`, unless the site's `--site-data` file has an entry for the
        column, whose own list then applies. If that entry also translates codes, the
        result is empty, since the translation has already made the missing values null.
        A follow-up has none either, since 999 days between two dates are no such code.
        """
        if name == self.follow_up.name:
            return ()
        if (term := self.described.get(name)) is None:
            return default
        return () if term.codes else translation.list_missing(term)

    def find_stored(self, columns: Iterable[str]) -> dict[str, str]:
        """Returns the file's own spelling of those columns that it stores."""
        schema = self.reader.schema
        names = {n: self.aliases.get(n, n) for n in columns if n not in self.constants}
        return {n: own for n, own in names.items() if schema.get_field_index(own) >= 0}

    def has_numbers(self, name: str) -> bool:
        """Returns whether a column's text is known to be plain numbers (`parts.py`)."""
        if name in self.described or name in self.constants:
            return False
        own = self.aliases.get(name, name)
        return isinstance(self.reader, PartReader) and self.reader.has_numbers(own)

    def read_block(self, position: int, stored: Mapping[str, str]) -> pa.Table:
        """Reads the result of `find_stored`, with numbers that the cache has parsed."""
        plain = ColumnType("numbers", "point")
        names = (name for name in stored if self.types.get(name) == plain)
        parsed = [stored[name] for name in names if self.has_numbers(name)]
        if parsed and isinstance(self.reader, PartReader):
            return self.reader.read_parsed(position, list(stored.values()), parsed)
        return self.reader.read(position, list(stored.values()))

    def find_type(self, name: str, *, in_file: bool = False) -> pa.DataType:
        """Returns the type of a column before any text is parsed.

        A column that the file lacks has the null type. With `in_file`, a column that
        comes only from the name of a partition directory counts as lacking too.
        """
        if name == self.follow_up.name:
            return pa.float64()
        if (term := self.described.get(name)) and term.codes:
            return translation.find_coded_type(term)
        if name in self.constants and not in_file:
            return self.constants[name].type
        schema = self.reader.schema
        indices = schema.get_all_field_indices(self.aliases.get(name, name))
        dtype = schema.field(indices[0]).type if indices else pa.null()
        # An extension type counts as the plain type that stores it.
        return getattr(dtype, "storage_type", dtype)


class RowBlock(NamedTuple):
    """A handle to rows that are read together.

    Attributes:
        file: File that contains the block.
        position: Index of the block within `file.reader`.
        num_rows: Number of rows that `read` returns, which are those in `kept`.
        is_held_out: Whether the block comes from a file reserved for evaluation.
        kept: A mask of the stored rows that are in use, or None if all are.
    """

    file: TableFile
    position: int
    num_rows: int
    is_held_out: bool
    kept: pa.BooleanArray | None = None

    def keep(self, rows: Any) -> RowBlock:
        """Returns a block that reads only those stored rows that the mask marks."""
        kept = pa.array(rows)
        return self._replace(
            num_rows=kept.true_count, kept=kept if kept.false_count else None
        )

    def retype(self, types: Mapping[str, ColumnType]) -> RowBlock:
        """Returns a block that converts only the columns in `types`, to those types."""
        return self._replace(file=self.file._replace(types=types))

    def read(self, columns: Sequence[str]) -> pa.Table:
        """Reads the named columns, which may include partition columns.

        Raises:
            DataError: If the file is unreadable or has changed since it was opened.
        """
        path, _, constants, opened_stat, *_ = self.file
        stored = self.file.find_stored(columns)
        with as_data_error(f"{path} cannot be read", READ_ERRORS):
            table = self.file.read_block(self.position, stored)
            # A run notices changed data by a checksum of each block. That is taken at
            # the block's first read, and so misses a change between the opening of the
            # file and that read. The file's size and mtime reveal such a change. They
            # are compared after the read, to catch a write during it too.
            has_changed = opened_stat is not None and opened_stat != stat_file(path)
        num_stored = self.num_rows if self.kept is None else len(self.kept)
        if has_changed or table.num_rows != num_stored:
            raise DataError(
                f"{path} has changed since this run opened it: restore the original "
                "file"
            )
        arrays = {}
        for name in columns:
            if name in stored:
                column = table[stored[name]]
            else:
                # The file does not store this column. Either its value is in the name
                # of a partition directory, or it is a field that no line of this JSON
                # Lines file has, and is then null.
                value = constants.get(name, pa.scalar(None))
                column = pa.chunked_array([pa.repeat(value, num_stored)])
            if isinstance(column.type, pa.BaseExtensionType):
                column = pa.chunked_array([chunk.storage for chunk in column.chunks])
            # Arrow cannot filter string views, so they become plain strings.
            if column.type == pa.string_view():
                column = column.cast(pa.string())
            if self.kept is not None:
                column = column.filter(self.kept)
            if name == (follow_up := self.file.follow_up).name:
                dates = self.retype(follow_up.dates).read(list(follow_up.dates))
                column = follow_up.count_days(dates, self.locate)
            if term := self.file.described.get(name):
                column = translation.replace_codes(column, term, self.locate)
            column_type = self.file.types.get(name)
            if column_type and is_text(column.type):
                if column_type.kind == "values" and not self.file.is_csv:
                    column_type = column_type._replace(kind="names")
                column = column_type.convert(column)
            if column_type and column_type.missing_values:
                column = column_type.drop_missing_numbers(column)
            if column_type and term and term.changes_unit:
                if not self.file.rules.misreads_cells:
                    column = widen_as_written(column)
                column = translation.convert_unit(column, term)
            arrays[name] = column
        return pa.table(arrays)

    @property
    def first_row(self) -> int:
        """Index of the block's first row within its file."""
        return self.file.first_row + sum(self.file.reader.block_sizes[: self.position])

    def locate(self, row: int) -> str:
        """Returns the place of a row for a message, such as `a.csv, line 7`."""
        path, dialect = self.file.path, self.file.dialect
        if self.kept is not None:
            row = int(np.flatnonzero(self.kept)[row])
        row = self.first_row + int(row)
        if self.file.sheet_rows:
            return f"{path}, row {self.file.sheet_rows[row]:,}"
        # Finding the line means reading the file again. If that fails, as for a file
        # that has been removed, the message gives the number of the row.
        with contextlib.suppress(*READ_ERRORS):
            if dialect and (line := find_line(path, dialect, row)):
                return f"{path}, line {line:,}"
        return f"{path}, row {row + 1:,}"

    def read_column(self, name: str) -> pa.ChunkedArray:
        """Reads a single column."""
        return self.read([name])[name]

    @contextlib.contextmanager
    def wrap_errors(self, column: str) -> Iterator[None]:
        """Re-raises a `ValueError` as a `DataError` that names the file and column."""
        try:
            yield
        except DataError:  # That error already names the file.
            raise
        except ValueError as error:
            raise DataError(f"{self.file.path}: column `{column}` {error}") from error


def open_blocks(
    root: Path,
    pattern: str,
    log: LogFn = no_log,
    hints: Hints = NO_HINTS,
    *,
    is_held_out: bool = False,
) -> list[RowBlock]:
    """Returns the non-empty blocks of all matching files, ordered by file name.

    Text files are parsed or converted here. Binary files are read on demand.

    Args:
        root: Base directory for `pattern` and the cache.
        pattern: Glob pattern or directory name.
        log: Receives a message when a large text file is cached as Arrow.
        hints: What the scheme says of how the files are written.
        is_held_out: Whether to mark the blocks as evaluation data.

    Raises:
        DataError: If no file matches or a file is unreadable.
    """
    paths = find_table_files(root, pattern)
    stamps = stamp_sources(paths)
    # Parsed text stays in memory unless it is cached on disk as Arrow. Many small files
    # fill the memory as one large file does, so all are cached if their total size
    # exceeds `MAX_UNCACHED_BYTES`.
    text_bytes = sum(
        path.stat().st_size
        * (TYPICAL_COMPRESSION if path.suffix.lower() in COMPRESSIONS else 1)
        for path in paths
        if _find_ending(path) in PARSERS
    )
    is_large = text_bytes > MAX_UNCACHED_BYTES

    def open_file(path: Path) -> list[TableFile]:
        ending = _find_ending(path)
        matches = map(PARTITION_DIR.fullmatch, path.relative_to(root).parent.parts)
        constants = {match[1]: _parse_value(match[2]) for match in matches if match}
        for name, value in constants.items():
            if value.as_py() == HIVE_NULL and not hints.rules.guesses_types:
                constants[name] = pa.scalar(None)
        with as_data_error(f"{path} cannot be read as {ending[1:]}", READ_ERRORS):
            if ending == ".xls" and foreign.is_plain_text(path):
                ending = ".csv"
            if ending in READERS:
                opened_stat = stat_file(path)
                return [TableFile(path, READERS[ending](path), constants, opened_stat)]
            if ending in foreign.ENDINGS:
                reader, form, rows = foreign.open_file(path, hints, log)
                return [TableFile(path, reader, constants, None, form, sheet_rows=rows)]
            # A text file is not read again, so later changes to it do not matter.
            cache_root = root if is_large else None
            dialect, readers = open_text(path, PARSERS[ending], hints, cache_root, log)
        sizes = [sum(reader.block_sizes) for reader in readers]
        if not any(sizes):
            log(f"{path} has no rows")
        return [
            TableFile(path, reader, constants, None, dialect, first_row, is_large)
            for reader, first_row in zip(
                readers, itertools.accumulate([0, *sizes]), strict=False
            )
        ]

    opened = [*itertools.chain.from_iterable(map_in_threads(open_file, paths))]
    for file in opened:
        check_width(file.path, len(file.reader.schema))
    files = (x._replace(rules=hints.rules, stamp=stamps[x.path]) for x in opened)
    return [
        RowBlock(file, position, num_rows, is_held_out)
        for file in files
        for position, num_rows in enumerate(file.reader.block_sizes)
        if num_rows  # Spark writes files without rows, which are skipped.
    ]


def find_table_files(root: Path, pattern: str) -> list[Path]:
    """Returns the data files that match a glob pattern or are in a directory.

    Names that start with `_` or `.`, such as Spark's `_SUCCESS`, are skipped unless the
    pattern spells them out.

    Raises:
        DataError: If there are no files or one has an unsupported extension.
    """
    has_wildcard = any(character in pattern for character in "*?[")
    is_directory = not has_wildcard and (root / pattern).is_dir()
    paths = find_files(root, f"{pattern}/**/*" if is_directory else pattern)

    def is_hidden(path: Path) -> bool:
        names = set(path.relative_to(root).parts) - set(PurePosixPath(pattern).parts)
        return path.suffix == foreign.CATALOG or any(
            name.startswith(("_", ".", "~$")) or name in METADATA_FILES
            for name in names
        )

    paths = [path for path in paths if not is_hidden(path)]
    if not paths:
        raise DataError(f"`{pattern}` matches no data files in {root.absolute()}")
    for path in paths:
        if _find_ending(path) not in ENDINGS:
            raise DataError(
                f"{path} is not a supported table: expected "
                f"{join_words(ENDINGS, 'or')} files"
            )
    return paths


def _find_ending(path: Path) -> str:
    """Returns the ending that gives the format, e.g. `.csv` for `A.CSV.gz`."""
    inner, outer = Path(path.stem).suffix.lower(), path.suffix.lower()
    return inner if outer in COMPRESSIONS and inner in PARSERS else outer


def _parse_value(text: str) -> pa.Scalar:
    """Parses the value of a partition directory as an integer, a date or a string.

    Example:
        >>> _parse_value("3").type, _parse_value("2024-05-01").type
        (DataType(int64), DataType(date32[day]))
    """
    text = urllib.parse.unquote(text)
    for parse in (int, datetime.date.fromisoformat):
        # The value must print as it was written, so that an ID such as `007` stays a
        # string.
        with contextlib.suppress(ValueError):
            if str(parse(text)) == text:
                return pa.scalar(parse(text))
    return pa.scalar(text)


def count_rows(blocks: Sequence[RowBlock]) -> Integers:
    """Returns the number of rows in each block."""
    return np.array([block.num_rows for block in blocks], np.int64)


def describe_row(blocks: Sequence[RowBlock], row: int) -> str:
    """Formats a table-wide row index as a file name and a one-based row number."""
    starts = np.cumsum([0, *count_rows(blocks)])
    index = int(np.searchsorted(starts, row, "right")) - 1
    block = blocks[index]
    return f"row {block.first_row + row - starts[index] + 1:,} of {block.file.path}"


def replace_files(
    blocks: Sequence[RowBlock], change: Callable[[TableFile], TableFile]
) -> list[RowBlock]:
    """Returns the blocks with changed files. `change` is called once for each file."""
    # The files are told apart by identity, because a `TableFile` is not hashable.
    files = {id(block.file): block.file for block in blocks}
    changed = {key: change(file) for key, file in files.items()}
    return [block._replace(file=changed[id(block.file)]) for block in blocks]


def list_paths(blocks: Sequence[RowBlock]) -> list[Path]:
    """Returns the distinct files that the blocks come from, in order."""
    return list(dict.fromkeys(block.file.path for block in blocks))


def map_in_threads[T, R](
    function: Callable[[T], R], values: Iterable[T]
) -> Iterator[R]:
    """Works like `map` and keeps its order, but calls the function in threads."""
    with ThreadPoolExecutor() as pool:
        yield from pool.map(function, values)
