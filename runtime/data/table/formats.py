"""Readers for the supported table file formats.

Binary formats (Parquet, Arrow) allow random access, so each has a `BlockReader` that
reads one block of rows at a time. Text formats (CSV, JSON Lines, libsvm) only provide a
parser, and the `convert` module turns its output into blocks. To add a format, write a
reader or a parser and list it in `FORMATS`.
"""

import functools
import io
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.json
import pyarrow.parquet as pq

# Parquet footers with many row groups are large, so only recent ones are cached.
FOOTER_CACHE_SIZE = 32
CSV_DELIMITERS = ",;\t|"
# Schema metadata key for the vector length of parsed libsvm data.
WIDTH_KEY = b"width"
# Fields of Spark's `VectorUDT`, a struct that holds a dense or a sparse vector.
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


class TextFormat(NamedTuple):
    """A line-based file format.

    Attributes:
        parse: Parses a buffer of complete records, preceded by the header if any.
        has_header: Whether the first line holds the column names.
        has_quotes: Whether a double-quoted value may contain newlines.
    """

    parse: Callable[[bytes], pa.Table]
    has_header: bool = False
    has_quotes: bool = False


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
        with pq.ParquetFile(path) as file:
            footer = file.metadata
            self.schema = file.schema_arrow
        groups = range(footer.num_row_groups)
        self.block_sizes = tuple(footer.row_group(group).num_rows for group in groups)

    def read(self, block_index: int, columns: Sequence[str]) -> pa.Table:
        """Reads the named columns of one row group."""
        footer = _read_footer(self._path, self._path.stat().st_mtime_ns)
        with pq.ParquetFile(self._path, metadata=footer) as file:
            # Callers already read several blocks in parallel.
            return file.read_row_group(
                block_index, columns=list(columns), use_threads=False
            )


@functools.lru_cache(FOOTER_CACHE_SIZE)
def _read_footer(path: Path, mtime_ns: int) -> pq.FileMetaData:
    del mtime_ns  # only part of the cache key, so that a rewritten file is reread
    return pq.read_metadata(path)


class ArrowReader:
    """A `BlockReader` over the record batches of an Arrow IPC (Feather) file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        # Avoid `pa.memory_map`: truncating a mapped file would kill the process.
        with pa.OSFile(str(path)) as file:
            self.schema = pa.ipc.open_file(file).schema
            # The footer has no row counts, so read a single column to get them.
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


def parse_csv(data: bytes) -> pa.Table:
    r"""Parses CSV, using the delimiter that occurs most often in the header.

    Example:
        >>> parse_csv(b"a;b\n1;x\n").to_pylist()
        [{'a': 1, 'b': 'x'}]
    """
    header = data[: data.find(b"\n")].decode("utf-8", "replace")
    return pyarrow.csv.read_csv(
        pa.BufferReader(data),
        read_options=pyarrow.csv.ReadOptions(use_threads=False),
        parse_options=pyarrow.csv.ParseOptions(
            delimiter=max(CSV_DELIMITERS, key=header.count), newlines_in_values=True
        ),
    )


def parse_json_lines(data: bytes) -> pa.Table:
    r"""Parses one JSON object per line.

    Example:
        >>> parse_json_lines(b'{"a": 1}\n{"a": 2}\n').to_pylist()
        [{'a': 1}, {'a': 2}]
    """
    # Parse in a single chunk, so that types are inferred from all rows.
    options = pyarrow.json.ReadOptions(use_threads=False, block_size=len(data) + 1)
    return pyarrow.json.read_json(pa.BufferReader(data), read_options=options)


def parse_libsvm(data: bytes) -> pa.Table:
    r"""Parses lines of the form `label index:value ...`, with one-based indices.

    Returns:
        The columns `label` and `features` (sparse vectors), as in Spark. The schema
        metadata holds the largest index under `WIDTH_KEY`.

    Example:
        >>> table = parse_libsvm(b"1 2:0.5\n")
        >>> table["features"].to_pylist()
        [{'type': 0, 'size': 2, 'indices': [1], 'values': [0.5]}]
    """
    from sklearn.datasets import load_svmlight_file  # slow to import

    matrix, labels = load_svmlight_file(io.BytesIO(data), zero_based=False)
    num_rows, width = matrix.shape
    offsets = pa.array(matrix.indptr.astype(np.int32))
    indices = pa.array(matrix.indices.astype(np.int32))
    features = pa.StructArray.from_arrays(
        [
            pa.array(np.zeros(num_rows, np.int8)),  # type 0 means sparse
            pa.array(np.full(num_rows, width, np.int32)),
            pa.ListArray.from_arrays(offsets, indices),
            pa.ListArray.from_arrays(offsets, pa.array(matrix.data)),
        ],
        names=SPARK_VECTOR_FIELDS,
    )
    table = pa.table({"label": labels, "features": features})
    return table.replace_schema_metadata({WIDTH_KEY: str(width)})


def read_libsvm_width(schema: pa.Schema) -> int:
    """Returns the vector length that `parse_libsvm` recorded, or 0 for other tables."""
    return int(schema.metadata.get(WIDTH_KEY, 0)) if schema.metadata else 0


CSV = TextFormat(parse_csv, has_header=True, has_quotes=True)
JSON_LINES = TextFormat(parse_json_lines)
LIBSVM = TextFormat(parse_libsvm)
# Keyed by file extension.
FORMATS: dict[str, Callable[[Path], BlockReader] | TextFormat] = {
    ".parquet": ParquetReader,
    ".arrow": ArrowReader,
    ".feather": ArrowReader,
    ".csv": CSV,
    ".tsv": CSV,
    ".jsonl": JSON_LINES,
    ".ndjson": JSON_LINES,
    ".libsvm": LIBSVM,
    ".svm": LIBSVM,
}
