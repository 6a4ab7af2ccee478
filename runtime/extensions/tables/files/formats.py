"""Reads the binary table formats, Parquet and Arrow.

These allow random access, so each has a `BlockReader` that reads one block of rows at a
time. Text formats only have a parser, in `text.py`. To add a format, write a reader or
a parser and list it in `source.py`.
"""

import functools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Protocol

import pyarrow as pa
import pyarrow.parquet as pq

from diamond.runtime.base.storage.caches.rule import Stamp, stamp_file
from diamond.runtime.extensions.tables.files.dialect import MAX_COLUMNS

# Parquet footers with many row groups are large, so only recent ones are cached.
FOOTER_CACHE_SIZE = 32
# A footer lists the fields and the row groups, and each takes 3 kB to parse. So a list
# of twice the limit on columns is refused before it is parsed.
MAX_FOOTER_ITEMS = 2 * MAX_COLUMNS
# Each column gets a buffer of this size when a row group is read in slabs.
BUFFER_BYTES = 2**16
# The schema's metadata has the vector length of parsed libsvm data under this key.
WIDTH_KEY = b"width"
# These are the fields of Spark's `VectorUDT`, a struct that holds a dense or a sparse
# vector.
SPARK_VECTOR_FIELDS = ["type", "size", "indices", "values"]


class BlockReader(Protocol):
    """Random access to the row blocks of one file."""

    @property
    def schema(self) -> pa.Schema:
        """Column names and types."""

    @property
    def block_sizes(self) -> tuple[int, ...]:
        """The number of rows in each block."""

    def read(self, block_index: int, columns: Sequence[str]) -> pa.Table:
        """Reads the named columns of one block."""


class InMemoryReader:
    """A `BlockReader` that presents an in-memory table as a single block."""

    def __init__(self, table: pa.Table) -> None:
        self._table = table
        self.schema = table.schema
        self.block_sizes = (table.num_rows,)

    def read(self, block_index: int, columns: Sequence[str]) -> pa.Table:
        """Selects columns without copying them."""
        return self._table.select(list(columns))


class ParquetReader:
    """A `BlockReader` whose blocks are the row groups of a Parquet file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            file = pq.ParquetFile(path, thrift_container_size_limit=MAX_FOOTER_ITEMS)
        except OSError as error:
            if "Exceeded size limit" not in str(error):
                raise
            raise ValueError(
                f"it has more than {MAX_COLUMNS:,} columns or {MAX_FOOTER_ITEMS:,} row "
                "groups: write it again with fewer"
            ) from error
        with file:
            footer = file.metadata
            self.schema = file.schema_arrow
        groups = range(footer.num_row_groups)
        self.block_sizes = tuple(footer.row_group(group).num_rows for group in groups)

    def read(self, block_index: int, columns: Sequence[str]) -> pa.Table:
        """Reads the named columns of one row group."""
        footer = _read_footer(self._path, stamp_file(self._path))
        with pq.ParquetFile(self._path, metadata=footer) as file:
            # Arrow's own threads are turned off, since callers already read several
            # blocks in parallel.
            return file.read_row_group(
                block_index, columns=list(columns), use_threads=False
            )

    def iter_slabs(
        self, block_index: int, columns: Sequence[str], num_rows: int
    ) -> Iterator[pa.Table]:
        """Reads one row group in slabs of `num_rows`, which bounds the memory."""
        footer = _read_footer(self._path, stamp_file(self._path))
        with pq.ParquetFile(
            self._path, metadata=footer, buffer_size=BUFFER_BYTES, pre_buffer=False
        ) as file:
            for batch in file.iter_batches(
                num_rows, [block_index], list(columns), use_threads=False
            ):
                yield pa.Table.from_batches([batch])


@functools.lru_cache(FOOTER_CACHE_SIZE)
def _read_footer(path: Path, stamp: Stamp) -> pq.FileMetaData:
    # The stamp is not used here. It is an argument only so that it becomes
    # part of the cache's key, and a rewritten file is read again.
    del stamp
    return pq.read_metadata(path)


class ArrowReader:
    """A `BlockReader` over the record batches of an Arrow IPC (Feather) file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        # The file is not memory-mapped, since truncating a mapped file would kill the
        # process.
        with pa.OSFile(str(path)) as file:
            self.schema = pa.ipc.open_file(file).schema
            # The footer has no row counts, so a single column is read to get them.
            options = pa.ipc.IpcReadOptions(included_fields=[0])
            reader = pa.ipc.open_file(file, options=options)
            batches = range(reader.num_record_batches)
            self.block_sizes = tuple(reader.get_batch(i).num_rows for i in batches)

    def read(self, block_index: int, columns: Sequence[str]) -> pa.Table:
        """Reads the named columns of one record batch."""
        fields = [self.schema.get_field_index(name) for name in columns]
        options = pa.ipc.IpcReadOptions(included_fields=fields, use_threads=False)
        with pa.OSFile(str(self._path)) as file:
            reader = pa.ipc.open_file(file, options=options)
            return pa.Table.from_batches([reader.get_batch(block_index)])


class ArrowStreamReader:
    """A `BlockReader` over an Arrow IPC stream, as Hugging Face `datasets` saves."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with pa.OSFile(str(path)) as file:
            reader = pa.ipc.open_stream(file)
            self.schema = reader.schema
            # A stream has no footer, so one pass finds where its batches start.
            self._offsets = [file.tell()]
            sizes = []
            for batch in reader:
                sizes.append(batch.num_rows)
                self._offsets.append(file.tell())
            self._has_dictionaries = reader.stats.num_dictionary_batches > 0
        self.block_sizes = tuple(sizes)

    def read(self, block_index: int, columns: Sequence[str]) -> pa.Table:
        """Reads the named columns of one record batch."""
        with pa.OSFile(str(self._path)) as file:
            reader = pa.ipc.open_stream(file)
            # A dictionary-encoded column stores indices into a list of values, and the
            # stream may change that list between batches. If the stream has such a
            # column, all earlier batches must therefore be read first. Otherwise the
            # reader jumps straight to the batch.
            if self._has_dictionaries:
                for _ in range(block_index):
                    reader.read_next_batch()
            else:
                file.seek(self._offsets[block_index])
            return pa.Table.from_batches([reader.read_next_batch().select(columns)])


def open_arrow(path: Path) -> BlockReader:
    """Opens an Arrow file or stream, whichever its first bytes show it to be."""
    with path.open("rb") as file:
        is_stream = file.read(4) == b"\xff" * 4
    return ArrowStreamReader(path) if is_stream else ArrowReader(path)


def read_libsvm_width(schema: pa.Schema) -> int:
    """Returns the vector length that `parse_libsvm` recorded, or 0 for other tables."""
    return int(schema.metadata.get(WIDTH_KEY, 0)) if schema.metadata else 0
