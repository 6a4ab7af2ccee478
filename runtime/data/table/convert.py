"""Text as blocks of rows: little text is parsed in memory, much is converted once.

    .diamond/                    in the scheme's folder
      3f2a8c61b0d9e574/          by path, size and time of change of the text
        0-16777201.arrow         the records in these bytes

A conversion that was cut short goes on with the parts that are missing.
"""

import collections
import hashlib
import io
import os
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, BinaryIO

import pyarrow as pa

from diamond.runtime import files
from diamond.runtime.data.dataset import LogFn
from diamond.runtime.data.paths import CACHE, make_cache
from diamond.runtime.data.table.arrow import ArrowBlocks
from diamond.runtime.data.table.contract import Blocks, TextFormat
from diamond.runtime.data.table.libsvm import WIDTH
from diamond.runtime.failures import DataError, format_reason

# Text up to this size is parsed at each start, which takes a second at most.
MAX_PARSED = 64 * 2**20
# Bytes that are parsed at once.
PART_SIZE = 16 * 2**20
# The largest blocks that are written.
ROWS_PER_BLOCK = 2**16
VALUES_PER_BLOCK = 2**23


class ParsedBlocks:
    """See `contract.Blocks`; a single block in memory."""

    def __init__(self, table: Any) -> None:
        self._table = table
        self.schema = table.schema
        self.rows = (table.num_rows,)

    def read(self, block: int, columns: Sequence[str]) -> Any:
        """See `contract.Blocks`."""
        return self._table.select(list(columns))


def open_text_blocks(
    path: Path, text: TextFormat, root: Path, log: LogFn, *, is_large: bool
) -> list[Blocks]:
    """Opens a text file, after converting it if it is large.

    Args:
        path: The file.
        text: Its format.
        root: The scheme's folder, under which converted text is kept.
        log: Reports that it is converted.
        is_large: Whether to convert it.

    Raises:
        DataError: If it cannot be parsed, or there is no room for what is converted.
    """
    if not is_large:
        return [ParsedBlocks(_parse(path, text, path.read_bytes(), 0))]
    status = path.stat()
    identity = f"{path.absolute()}\0{status.st_size}\0{status.st_mtime_ns}"
    folder = root / CACHE / hashlib.sha256(os.fsencode(identity)).hexdigest()[:16]
    try:
        make_cache(root)
        files.make_folder(folder)
        with files.lock_folder(folder):
            for part in _convert(path, text, folder, log):
                try:
                    ArrowBlocks(part)
                except pa.ArrowException:
                    part.unlink()  # damaged since it was written: it is made anew
            return [ArrowBlocks(part) for part in _convert(path, text, folder, log)]
    except OSError as error:
        raise DataError(
            f"{path} cannot be converted in {folder}: {format_reason(error)}; large "
            "text is converted once: make room there, or convert it to Parquet yourself"
        ) from error


def _convert(path: Path, text: TextFormat, folder: Path, log: LogFn) -> list[Path]:
    """Returns the converted parts of a file, after writing those that are missing."""
    saved = {int(part.stem.split("-")[0]): part for part in folder.glob("*-*.arrow")}
    parts: list[Path] = []
    num_threads = os.cpu_count() or 1
    pending: collections.deque[Future[None]] = collections.deque()

    def write(records: bytes, start: int, part: Path) -> None:
        data = header + records if start else records
        table = _parse(path, text, data, start)
        files.write_atomic(folder, part.name, _to_arrow(table))

    with path.open("rb") as file, ThreadPoolExecutor(num_threads) as pool:
        header = file.readline() if text.has_header else b""
        start, size = 0, path.stat().st_size
        while start < size:
            part = saved.get(start)
            if part is None:
                if not pending:
                    left = (size - start) / 1e6
                    log(f"converting {left:,.0f} MB of {path.name} to Arrow, once")
                file.seek(start)
                records = _read_records(file, text.has_quotes)
                part = folder / f"{start}-{start + len(records)}.arrow"
                if len(pending) > num_threads:  # so that few parts are in memory
                    pending.popleft().result()
                pending.append(pool.submit(write, records, start, part))
            parts.append(part)
            start = int(part.stem.split("-")[1])
        for future in pending:
            future.result()
    return parts


def _read_records(file: BinaryIO, has_quotes: bool) -> bytes:
    """Reads whole records, of about `PART_SIZE` bytes."""
    data = b""
    while more := file.read(PART_SIZE):
        data += more
        end = data.rfind(b"\n") + 1
        # Within quotes, the end of a line is not that of a record.
        while has_quotes and end and data.count(b'"', 0, end) % 2:
            end = data.rfind(b"\n", 0, end - 1) + 1
        if end and len(more) == PART_SIZE:
            return data[:end]
    return data


def _parse(path: Path, text: TextFormat, data: bytes, start: int) -> Any:
    try:
        # pyarrow would take what is there for the last value.
        if text.has_quotes and not data.endswith(b"\n") and data.count(b'"') % 2:
            raise ValueError("it ends within quotes, as a file does that was cut short")
        return text.parse(data)
    except (ValueError, pa.ArrowException) as error:
        place = f" from byte {start:,} on" if start else ""
        raise DataError(f"{path} cannot be parsed{place}: {error}") from error


def _to_arrow(table: Any) -> bytes:
    # Vectors of libsvm may have millions of places, all of which a block in memory has.
    width = int((table.schema.metadata or {}).get(WIDTH, 1))
    num_rows = max(1, min(ROWS_PER_BLOCK, VALUES_PER_BLOCK // max(width, 1)))
    data = io.BytesIO()
    with pa.ipc.new_file(data, table.schema) as writer:
        writer.write_table(table.combine_chunks(), max_chunksize=num_rows)
    return data.getvalue()
