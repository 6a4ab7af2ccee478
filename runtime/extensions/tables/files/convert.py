"""Gives random access to text tables (CSV, JSON Lines, libsvm).

Small files are parsed into memory on every start. Large files are split at record
boundaries and converted to Arrow once, in parallel:

    table-PURPOSE-VERSION/     the file's entry in a cache (`storage/caches/`)
      0-16777201-9c1e.arrow    records in this byte range, read in one dialect
      0-16777201-9c1e.numbers  their columns of plain numbers (`parts.py`)
      51d0a7c2e4b8f063.json    the dialect and the parts, written last

A *part* is the Arrow file for one range of the text's bytes. A *dialect* is how the
text is written, such as its encoding and separator. Parts are written atomically, so an
interrupted conversion can be resumed. A part whose name ends in `-compact` has some
columns only as numbers (`measurements.py`).
"""

import os
from codecs import BOM_UTF8
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa

from diamond.runtime.base.storage.caches import rule, seals
from diamond.runtime.base.storage.caches.entries import load_entry
from diamond.runtime.base.system.notes import FIRST_RUN
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.extensions.tables.files.cells import is_text
from diamond.runtime.extensions.tables.files.dialect import (
    Dialect,
    Hints,
    detect_dialect,
    detect_encoding,
    read_text,
)
from diamond.runtime.extensions.tables.files.formats import BlockReader, InMemoryReader
from diamond.runtime.extensions.tables.files.measurements import (
    find_measurements,
    parse_measured,
)
from diamond.runtime.extensions.tables.files.parts import PartReader, write_part
from diamond.runtime.extensions.tables.files.text import (
    Parser,
    Part,
    parse_csv,
    parse_part,
    split_records,
)
from diamond.runtime.failures import as_data_error
from diamond.runtime.upgrade import table_parsers

# Text up to this many bytes parses in about a second, so it is not cached.
MAX_UNCACHED_BYTES = 64 * 2**20
# Each Arrow file holds about this many bytes of the text.
PART_BYTES = 16 * 2**20
COMPACT = "-compact"


def open_text(
    path: Path, parse: Parser, hints: Hints, cache_root: Path | None, log: LogFn
) -> tuple[Dialect, list[BlockReader]]:
    """Returns the dialect of a text file, and a reader for each of its parts.

    Args:
        path: File to open.
        parse: Parser of its format.
        hints: What the scheme says of how the file is written.
        cache_root: The folder of the data, or None to parse into memory.
        log: Receives a message when a conversion starts.

    Raises:
        DataError: If parsing fails or the cache is not writable.
    """
    if hints.rules.guesses_types:
        parse = table_parsers.PARSERS.get(parse, parse)
    if cache_root is None:
        dialect = _detect(path, parse, hints)
        data = b"".join(read_text(path, dialect.encoding))[dialect.start :]
        part = Part(path, dialect, data.removeprefix(BOM_UTF8), dialect.first_line)
        return dialect, [InMemoryReader(parse_part(parse, part))]
    index = f"{seals.make_cache_key(repr(hints).encode())}.json"

    def read(entry: Path) -> tuple[Dialect, list[BlockReader]]:
        fields, names = seals.read_sealed_json(entry / index)
        return Dialect(*fields), [PartReader(entry / Path(name).name) for name in names]

    def write(entry: Path) -> None:
        dialect = _detect(path, parse, hints)
        parts = _convert_parts(path, parse, dialect, hints, entry, log)
        seals.write_sealed_json(entry / index, [dialect, [part.name for part in parts]])

    # The entry depends only on the text file, and not on the scheme. So a scheme with
    # other settings reuses the parts, as long as it reads the file in the same dialect.
    name = os.path.relpath(path, cache_root)
    hint = f"{rule.WRITE_HINT}; Parquet needs no cache"
    with as_data_error(f"{path} cannot be converted", hint=hint):
        stamps = rule.stamp_sources([path])
        return load_entry(cache_root, "table", name, stamps, read, write, log)


def _detect(path: Path, parse: Parser, hints: Hints) -> Dialect:
    """Detects how a file is written. Only CSV has more to detect than an encoding."""
    if parse is table_parsers.parse_typed_csv:
        return table_parsers.make_dialect(next(read_text(path), b""))
    encoding = detect_encoding(path, hints.encoding or hints.rules.encoding)
    if parse is parse_csv:
        return detect_dialect(path, encoding, hints)
    return Dialect(encoding)


def _convert_parts(
    path: Path,
    parse: Parser,
    dialect: Dialect,
    hints: Hints,
    parts_dir: Path,
    log: LogFn,
) -> list[Path]:
    """Converts any parts that are not cached yet and returns the paths of all parts."""
    megabytes = path.stat().st_size / 1e6
    log(f"converting {megabytes:,.0f} MB of {path.name} to Arrow {FIRST_RUN}")
    num_threads = os.cpu_count() or 1
    futures: list[Future[Path]] = []
    measurements: set[str] = set()
    key = seals.make_cache_key(repr((dialect, parse.__name__)).encode())
    splits = split_records(path, dialect, read_text(path, dialect.encoding), PART_BYTES)
    with ThreadPoolExecutor(num_threads) as pool:
        following = next(splits, None)
        while following:
            (span, records), following = following, next(splits, None)
            part = parts_dir / f"{span.start}-{span.stop}-{key}.arrow"
            # The last part keeps all its text, in which closing rows are sought.
            columns = measurements if following else set()
            futures.append(pool.submit(_convert_part, records, parse, columns, part))
            if len(futures) == 1:
                # The first part shows which columns of the others are measurements.
                if following and futures[0].result().exists():
                    measurements = find_measurements(PartReader(part), hints)
            elif len(futures) > num_threads + 1:
                # Waiting for an earlier part limits how many are in memory at once. If
                # it needed all its text, later ones probably would be parsed twice too.
                earlier = futures[-num_threads - 1].result()
                if not earlier.stem.endswith(COMPACT):
                    measurements = set()
    # Asking for the results raises any error of the remaining threads.
    parts = [future.result() for future in futures]
    return [part for part in parts if part.exists()]


def _convert_part(
    records: Part, parse: Parser, measurements: set[str], part: Path
) -> Path:
    """Returns the file with some records, and writes it unless it is cached already.

    The file is `part`, or a compact one without the text of the measurements. If a
    scheme needs text that the compact file lacks, `part` is written too, and serves all
    later schemes. Blank records get no file.
    """
    if _read_schema(part) is not None:
        return part
    compact = part.with_stem(part.stem + COMPACT)
    if (schema := _read_schema(compact)) is not None:
        if all(is_text(field.type) or field.name in measurements for field in schema):
            return compact
    elif measurements and (table := parse_measured(records, measurements)) is not None:
        write_part(compact, table, is_csv=True)
        return compact
    if (table := parse_part(parse, records)).num_columns:
        write_part(part, table, is_csv=parse is parse_csv)
    return part


def _read_schema(part: Path) -> pa.Schema | None:
    """Returns the columns of a cached part, or None if it is missing or damaged."""
    try:
        return PartReader(part).schema
    except rule.READ_ERRORS:
        return None
