"""Gives random access to text tables (CSV, JSON Lines, libsvm).

Small files are parsed into memory on every start. Large files are split at record
boundaries and converted to Arrow once, in parallel:

    .diamond/                    cache directory
      3f2a8c61b0d9e574/          hash of the file's path, size and mtime
        0-16777201.arrow         records in this byte range

Parts are written atomically, so an interrupted conversion can be resumed.
"""

import collections
import io
import os
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO

import pyarrow as pa

from diamond.runtime import files
from diamond.runtime.data.dataset import LogFn
from diamond.runtime.data.paths import (
    CACHE_DIR,
    make_cache_dir,
    make_cache_key,
    stat_file,
)
from diamond.runtime.data.table.formats import (
    ArrowReader,
    BlockReader,
    TextFormat,
    read_libsvm_width,
)
from diamond.runtime.failures import DataError, as_data_error

# Text up to this many bytes parses in about a second, so it is not cached.
MAX_UNCACHED_BYTES = 64 * 2**20
# Approximate bytes of text per Arrow file.
PART_BYTES = 16 * 2**20
# Upper bounds on a record batch, the unit in which training reads the table.
ROWS_PER_BLOCK = 2**16
VALUES_PER_BLOCK = 2**23


def convert_to_arrow(
    path: Path, text_format: TextFormat, root: Path, log: LogFn
) -> list[BlockReader]:
    """Converts a text file unless it is cached, and returns a reader for each part.

    Args:
        path: File to open.
        text_format: Parser and record syntax of the file.
        root: Parent of the cache directory.
        log: Receives a message when a conversion starts.

    Raises:
        DataError: If parsing fails or the cache is not writable.
    """
    num_bytes, mtime_ns = stat_file(path)
    identity = f"{path.absolute()}\0{num_bytes}\0{mtime_ns}"
    parts_dir = root / CACHE_DIR / make_cache_key(os.fsencode(identity))
    hint = (
        "large text files are cached there: free up space, or convert the file to "
        "Parquet"
    )
    with as_data_error(f"{path} cannot be converted in {parts_dir}", hint=hint):
        make_cache_dir(root)
        files.make_directory(parts_dir)
        with files.lock_directory(parts_dir):
            parts = _convert_parts(path, text_format, parts_dir, log)
            return [ArrowReader(part) for part in parts]


def _find_intact_parts(parts_dir: Path) -> dict[int, Path]:
    """Returns the cached parts by start offset. Deletes corrupt ones, to be redone."""
    parts = {}
    for part in parts_dir.glob("*-*.arrow"):
        try:
            ArrowReader(part)
            parts[_parse_byte_range(part).start] = part
        except pa.ArrowException:
            part.unlink()
    return parts


def _convert_parts(
    path: Path, text_format: TextFormat, parts_dir: Path, log: LogFn
) -> list[Path]:
    """Converts any parts that are not cached yet and returns the paths of all parts."""
    cached_parts = _find_intact_parts(parts_dir)
    parts: list[Path] = []
    num_threads = os.cpu_count() or 1
    pending: collections.deque[Future[None]] = collections.deque()

    def write_part(data: bytes, start: int, part: Path) -> None:
        table = parse_records(path, text_format, data, start)
        files.write_atomic(parts_dir, part.name, _serialize_table(table))

    with path.open("rb") as file, ThreadPoolExecutor(num_threads) as pool:
        header = file.readline() if text_format.has_header else b""
        start, num_bytes = 0, path.stat().st_size
        while start < num_bytes:
            if part := cached_parts.get(start):
                parts.append(part)
                start = _parse_byte_range(part).stop
                continue
            if not pending:
                log(
                    f"converting {(num_bytes - start) / 1e6:,.0f} MB of {path.name} to "
                    "Arrow (first run only)"
                )
            file.seek(start)
            records = _read_records(file, text_format.has_quotes)
            part = parts_dir / f"{start}-{start + len(records)}.arrow"
            if len(pending) > num_threads:  # bounds the parts held in memory
                pending.popleft().result()
            # Every part needs the header, and the first part already contains it.
            data = header + records if start else records
            pending.append(pool.submit(write_part, data, start, part))
            parts.append(part)
            start += len(records)
        # Propagate any error from the remaining threads.
        for future in pending:
            future.result()
    return parts


def _parse_byte_range(part: Path) -> range:
    """Returns the range of the original file that a cached part covers."""
    start, stop = part.stem.split("-")[:2]
    return range(int(start), int(stop))


def _read_records(file: BinaryIO, has_quotes: bool) -> bytes:
    """Reads about `PART_BYTES`, ending at a record boundary or at end of file."""
    data = b""
    while chunk := file.read(PART_BYTES):
        data += chunk
        end = data.rfind(b"\n") + 1
        # After an odd number of quotes, a newline belongs to a quoted value.
        while has_quotes and end and data.count(b'"', 0, end) % 2:
            end = data.rfind(b"\n", 0, end - 1) + 1
        if end and len(chunk) == PART_BYTES:
            return data[:end]
    return data


def parse_records(
    path: Path, text_format: TextFormat, data: bytes, start: int = 0
) -> pa.Table:
    """Parses records. Their byte offset `start` is used in error messages."""
    try:
        # pyarrow would silently accept a last value that is truncated inside quotes.
        if text_format.has_quotes and not data.endswith(b"\n") and data.count(b'"') % 2:
            raise ValueError("unterminated quote; the file may be truncated")
        return text_format.parse(data)
    except (ValueError, pa.ArrowException) as error:
        location = f" from byte {start:,} on" if start else ""
        raise DataError(f"{path} cannot be parsed{location}: {error}") from error


def _serialize_table(table: pa.Table) -> bytes:
    """Serializes a table as an Arrow IPC file with bounded record batches."""
    # Sparse libsvm vectors are densified when read, so wide ones need smaller blocks.
    width = max(read_libsvm_width(table.schema), 1)
    num_rows = max(1, min(ROWS_PER_BLOCK, VALUES_PER_BLOCK // width))
    data = io.BytesIO()
    with pa.ipc.new_file(data, table.schema) as writer:
        writer.write_table(table.combine_chunks(), max_chunksize=num_rows)
    return data.getvalue()
