"""The files of a table as one sequence of blocks of rows."""

import contextlib
import datetime
import hashlib
import os
import re
import urllib.parse
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from diamond.dsl.diagnostics.wording import join_words
from diamond.runtime.data.dataset import LogFn, no_log
from diamond.runtime.data.paths import find_files
from diamond.runtime.data.table.contract import Blocks, TextFormat
from diamond.runtime.data.table.convert import MAX_PARSED, open_text_blocks
from diamond.runtime.data.table.formats import FORMATS
from diamond.runtime.failures import DataError, format_reason

READ_ERRORS = (OSError, ValueError, KeyError, MemoryError, pa.ArrowException)
# Spark and Hive write `hospital=3/part-0.parquet`, where each row has `hospital` 3.
FOLDER_COLUMN = re.compile(r"([^=]+)=(.*)")
# Bytes from each end of a file that its digest covers. Parquet's footer is at the end.
DIGEST_SIZE = 64 * 2**10


class TableFile(NamedTuple):
    """A part of a table.

    Attributes:
        path: The file, as the user knows it.
        blocks: Its rows; several parts of a converted file have the same path.
        constants: Columns that its path gives, each a `pyarrow.Scalar`.
        state: Size and time of change when it was opened, if blocks are read from it.
    """

    path: Path
    blocks: Blocks
    constants: dict[str, Any]
    state: tuple[int, int] | None = None


class Block(NamedTuple):
    """Rows that are read at once.

    Attributes:
        file: The file.
        place: The place of the block in it.
        num_rows: Its rows.
        is_held_out: Whether all of them are held out.
    """

    file: TableFile
    place: int
    num_rows: int
    is_held_out: bool

    def read(self, columns: Sequence[str]) -> Any:
        """Returns some columns as a `pyarrow.Table`.

        Raises:
            DataError: If it cannot be read any more.
        """
        path, blocks, constants, state = self.file
        stored = [name for name in columns if name not in constants]
        try:
            table = blocks.read(self.place, stored)
            # Looked up after reading. A block that is read for the first time has no
            # checksum yet that would tell.
            has_changed = state is not None and state != find_state(path)
        except READ_ERRORS as error:
            raise DataError(f"{path} cannot be read: {format_reason(error)}") from error
        if has_changed or table.num_rows != self.num_rows:
            raise DataError(
                f"{path} has changed since this run opened it: bring it back as it was"
            )
        for name in columns:
            if name in constants:
                values = pa.repeat(constants[name], self.num_rows)
                table = table.append_column(name, values)
        return table.select(list(columns))


def open_blocks(
    root: Path, pattern: str, log: LogFn = no_log, *, is_held_out: bool = False
) -> list[Block]:
    """Opens the files that a pattern matches, in the order of their names.

    Of large files only the footers are read.

    Raises:
        DataError: If there is none, or one cannot be read.
    """
    paths = find_table_files(root, pattern)
    text_size = sum(
        path.stat().st_size
        for path in paths
        if isinstance(FORMATS[path.suffix], TextFormat)
    )

    def open_one(path: Path) -> list[TableFile]:
        reader = FORMATS[path.suffix]
        constants = _read_folder_columns(path.relative_to(root))
        try:
            if isinstance(reader, TextFormat):
                is_large = text_size > MAX_PARSED
                parts = open_text_blocks(path, reader, root, log, is_large=is_large)
                state = None  # read whole already
            else:
                state = find_state(path)
                parts = [reader(path)]
        except DataError:
            raise
        except READ_ERRORS as error:
            raise DataError(
                f"{path} cannot be read as {path.suffix[1:]}: {format_reason(error)}"
            ) from error
        return [TableFile(path, blocks, constants, state) for blocks in parts]

    with ThreadPoolExecutor() as pool:
        files = [file for part in pool.map(open_one, paths) for file in part]
    return [
        Block(file, place, num_rows, is_held_out)
        for file in files
        for place, num_rows in enumerate(file.blocks.rows)
        if num_rows  # Spark writes a file for an empty partition, too
    ]


def find_table_files(root: Path, pattern: str) -> list[Path]:
    """Returns the files of a table: those of a folder, or that a pattern matches.

    Files and folders whose names begin with `_` or `.`, which Spark writes beside its
    parts, are left out unless the pattern names them.

    Raises:
        DataError: If there is none, or the format of one is not supported.
    """
    is_folder = not {"*", "?", "["} & set(pattern) and (root / pattern).is_dir()
    paths = find_files(root, f"{pattern}/**/*" if is_folder else pattern)
    named = PurePosixPath(pattern).parts
    paths = [
        path
        for path in paths
        if not any(
            part[0] in "_." and part not in named
            for part in path.relative_to(root).parts
        )
    ]
    if not paths:
        raise DataError(f"`{pattern}` has no files of data in {root.absolute()}")
    for path in paths:
        if path.suffix not in FORMATS:
            raise DataError(
                f"{path} is no table: a table is made of "
                f"{join_words(FORMATS, 'or')} files"
            )
    return paths


def find_state(path: Path) -> tuple[int, int]:
    """Returns the size of a file, and when it last changed."""
    status = path.stat()
    return status.st_size, status.st_mtime_ns


def digest_ends(path: Path) -> str:
    """Returns a digest of a file's size, beginning and end.

    It tells files apart without reading them whole. Changes in between are noticed when
    a block is read.
    """
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        digest = hashlib.sha256(f"{size}\0".encode())
        digest.update(file.read(DIGEST_SIZE))
        file.seek(max(0, size - DIGEST_SIZE))
        digest.update(file.read(DIGEST_SIZE))
    return digest.hexdigest()


def _read_folder_columns(path: Path) -> dict[str, Any]:
    matches = (FOLDER_COLUMN.fullmatch(part) for part in path.parts[:-1])
    return {match[1]: _parse_value(match[2]) for match in matches if match}


def _parse_value(text: str) -> Any:
    """Returns a value in a folder's name as a whole number, a date or text.

    Example:
        >>> _parse_value("3").type, _parse_value("2024-05-01").type
        (DataType(int64), DataType(date32[day]))
    """
    text = urllib.parse.unquote(text)
    for parse in (int, datetime.date.fromisoformat):
        # Only what is written in the usual way: `007` may be a name.
        with contextlib.suppress(ValueError):
            if str(parse(text)) == text:
                return pa.scalar(parse(text))
    return pa.scalar(text)


def count_rows(blocks: Sequence[Block]) -> np.ndarray[Any, np.dtype[np.int64]]:
    """Returns the number of rows in each block."""
    return np.array([block.num_rows for block in blocks], np.int64)
