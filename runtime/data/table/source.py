"""Presents the files of a table as one list of row blocks.

A block is the unit of reading, e.g. a Parquet row group. This layer hides the file
format from the rest of the table code, adds the columns that Hive-style directory names
imply, and detects files that change during a run.
"""

import contextlib
import datetime
import hashlib
import itertools
import os
import re
import urllib.parse
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath
from typing import NamedTuple, TypeVar

import numpy as np
import pyarrow as pa

from diamond.dsl.diagnostics.wording import join_words
from diamond.runtime.data.dataset import LogFn, no_log
from diamond.runtime.data.paths import find_files, stat_file
from diamond.runtime.data.sampling import Integers
from diamond.runtime.data.table.convert import (
    MAX_UNCACHED_BYTES,
    convert_to_arrow,
    parse_records,
)
from diamond.runtime.data.table.formats import (
    FORMATS,
    BlockReader,
    InMemoryReader,
    TextFormat,
)
from diamond.runtime.failures import DataError, as_data_error

T = TypeVar("T")
R = TypeVar("R")
READ_ERRORS = (OSError, ValueError, KeyError, MemoryError, pa.ArrowException)
# Hive-style partitioning: every row in `hospital=3/part-0.parquet` has `hospital` 3.
PARTITION_DIR = re.compile(r"([^=]+)=(.*)")
# Bytes hashed at each end of a file. The end of a Parquet file holds its metadata.
HASHED_BYTES = 64 * 2**10


class TableFile(NamedTuple):
    """An open table file, or one converted part of a large text file.

    Attributes:
        path: Path of the original file, which all its converted parts share.
        reader: Reader of the row blocks.
        constants: Column values implied by partition directories in the path.
        opened_stat: Size and mtime at opening, or None if `path` is not read again.
    """

    path: Path
    reader: BlockReader
    constants: dict[str, pa.Scalar]
    opened_stat: tuple[int, int] | None = None


class RowBlock(NamedTuple):
    """A handle to rows that are read together.

    Attributes:
        file: File that contains the block.
        position: Index of the block within `file.reader`.
        num_rows: Number of rows in the block.
        is_held_out: Whether the block comes from a file reserved for evaluation.
    """

    file: TableFile
    position: int
    num_rows: int
    is_held_out: bool

    def read(self, columns: Sequence[str]) -> pa.Table:
        """Reads the named columns, which may include partition columns.

        Raises:
            DataError: If the file is unreadable or has changed since it was opened.
        """
        path, reader, constants, opened_stat = self.file
        file_columns = [name for name in columns if name not in constants]
        with as_data_error(f"{path} cannot be read", READ_ERRORS):
            table = reader.read(self.position, file_columns)
            # Checksums cannot catch a change before a block's first read. Comparing
            # after the read also catches a write that happened during it.
            has_changed = opened_stat is not None and opened_stat != stat_file(path)
        if has_changed or table.num_rows != self.num_rows:
            raise DataError(
                f"{path} has changed since this run opened it: restore the original "
                "file"
            )
        for name in columns:
            if name in constants:
                values = pa.repeat(constants[name], self.num_rows)
                table = table.append_column(name, values)
        return table.select(list(columns))

    def read_column(self, name: str) -> pa.ChunkedArray:
        """Reads a single column."""
        return self.read([name])[name]

    @contextlib.contextmanager
    def wrap_errors(self, column: str) -> Iterator[None]:
        """Re-raises a `ValueError` as a `DataError` that names the file and column."""
        try:
            yield
        except DataError:  # already names the file
            raise
        except ValueError as error:
            raise DataError(f"{self.file.path}: column `{column}` {error}") from error


def open_blocks(
    root: Path, pattern: str, log: LogFn = no_log, *, is_held_out: bool = False
) -> list[RowBlock]:
    """Returns the non-empty blocks of all matching files, ordered by file name.

    Text files are parsed or converted here. Binary files are read on demand.

    Args:
        root: Base directory for `pattern` and the cache.
        pattern: Glob pattern or directory name.
        log: Receives a message when a large text file is converted.
        is_held_out: Whether to mark the blocks as evaluation data.

    Raises:
        DataError: If no file matches or a file is unreadable.
    """
    paths = find_table_files(root, pattern)
    # The limit applies to the total size, because parsed text stays in memory.
    text_paths = [
        path for path in paths if isinstance(FORMATS[path.suffix], TextFormat)
    ]
    is_large = sum(path.stat().st_size for path in text_paths) > MAX_UNCACHED_BYTES

    def open_file(path: Path) -> list[TableFile]:
        file_format = FORMATS[path.suffix]
        matches = map(PARTITION_DIR.fullmatch, path.relative_to(root).parent.parts)
        constants = {match[1]: _parse_value(match[2]) for match in matches if match}
        with as_data_error(f"{path} cannot be read as {path.suffix[1:]}", READ_ERRORS):
            if not isinstance(file_format, TextFormat):
                opened_stat = stat_file(path)
                return [TableFile(path, file_format(path), constants, opened_stat)]
            # A text file is not read again, so later changes to it do not matter.
            if is_large:
                readers = convert_to_arrow(path, file_format, root, log)
                return [TableFile(path, reader, constants) for reader in readers]
            table = parse_records(path, file_format, path.read_bytes())
            return [TableFile(path, InMemoryReader(table), constants)]

    files = itertools.chain.from_iterable(map_in_threads(open_file, paths))
    return [
        RowBlock(file, position, num_rows, is_held_out)
        for file in files
        for position, num_rows in enumerate(file.reader.block_sizes)
        if num_rows  # Spark writes a file for an empty partition, too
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
        return any(name.startswith(("_", ".")) for name in names)

    paths = [path for path in paths if not is_hidden(path)]
    if not paths:
        raise DataError(f"`{pattern}` matches no data files in {root.absolute()}")
    for path in paths:
        if path.suffix not in FORMATS:
            raise DataError(
                f"{path} is not a supported table: expected "
                f"{join_words(FORMATS, 'or')} files"
            )
    return paths


def hash_file_ends(path: Path) -> str:
    """Returns the SHA-256 of a file's size and its first and last bytes.

    This identifies a large file cheaply. Changes in the middle are detected later, by
    the checksums of the blocks.
    """
    with path.open("rb") as file:
        num_bytes = os.fstat(file.fileno()).st_size
        digest = hashlib.sha256(f"{num_bytes}\0".encode())
        digest.update(file.read(HASHED_BYTES))
        file.seek(max(0, num_bytes - HASHED_BYTES))
        digest.update(file.read(HASHED_BYTES))
    return digest.hexdigest()


def _parse_value(text: str) -> pa.Scalar:
    """Parses the value of a partition directory as an integer, a date or a string.

    Example:
        >>> _parse_value("3").type, _parse_value("2024-05-01").type
        (DataType(int64), DataType(date32[day]))
    """
    text = urllib.parse.unquote(text)
    for parse in (int, datetime.date.fromisoformat):
        # Require an exact round trip, so that an ID such as `007` stays a string.
        with contextlib.suppress(ValueError):
            if str(parse(text)) == text:
                return pa.scalar(parse(text))
    return pa.scalar(text)


def count_rows(blocks: Sequence[RowBlock]) -> Integers:
    """Returns the number of rows in each block."""
    return np.array([block.num_rows for block in blocks], np.int64)


def list_paths(blocks: Sequence[RowBlock]) -> list[Path]:
    """Returns the distinct files that the blocks come from, in order."""
    return list(dict.fromkeys(block.file.path for block in blocks))


def map_in_threads(function: Callable[[T], R], values: Iterable[T]) -> Iterator[R]:
    """Like `map`, but in parallel. It preserves the order."""
    with ThreadPoolExecutor() as pool:
        yield from pool.map(function, values)
