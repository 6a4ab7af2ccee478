"""Joins the tables of several parties by a key, for vertical federated learning.

Each *party* holds different columns of the same examples, and its files are opened only
by the processes that host it. The join takes three rounds, in which a party discloses:

1. its column names and a hash of each key,
2. any column that all parties need, such as the target, for the common keys,
3. a description of its input features and the digests of its files.

Input values are never sent, and column means and categories stay in a local file. The
result is an inner join, in the row order of the party that holds the target.
"""

import dataclasses
import hashlib
import json
from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality.parallelism.features import PARTY, list_shared_columns
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import Loss
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import Fingerprint, GatherResults, LogFn, no_log
from diamond.runtime.data.paths import (
    CACHE_DIR,
    digest_key,
    make_cache_dir,
    make_cache_key,
)
from diamond.runtime.data.table.columns import (
    classify_type,
    list_columns,
    match_columns,
    read_texts,
    read_times,
)
from diamond.runtime.data.table.formats import InMemoryReader
from diamond.runtime.data.table.open import MAX_IN_MEMORY, scan_blocks
from diamond.runtime.data.table.source import (
    RowBlock,
    TableFile,
    count_rows,
    digest_ends,
    open_blocks,
)
from diamond.runtime.failures import DataError, format_reason
from diamond.runtime.files import write_atomic

# Bytes per key hash. A million keys collide with a probability of about 1e-17.
DIGEST_SIZE = 12
MAX_LISTED_KEYS = 5  # skipped keys listed in the log


class PartyFiles(NamedTuple):
    """The open files of one party.

    Attributes:
        blocks: Row blocks of all files.
        keys: Join key of each row, as text.
        digests: Hash of each key. Other parties see only these hashes.
    """

    blocks: list[RowBlock]
    keys: list[str]
    digests: list[str]

    def read(self, columns: Sequence[str], order: Sequence[str]) -> pa.Table:
        """Reads `columns` of the rows whose key hashes are listed in `order`."""
        _check_size(len(self.keys), len(columns))
        positions = {digest: row for row, digest in enumerate(self.digests)}
        table = pa.concat_tables(
            [block.read(columns) for block in self.blocks], promote_options="permissive"
        )
        return table.take([positions[digest] for digest in order])


def join_tables(
    term: Table,
    root: Path,
    seed: int,
    loss: Loss,
    parties: Sequence[int],
    num_parties: int,
    log: LogFn,
    gather_results: GatherResults,
) -> ArrayDataset:
    """Joins the parties' tables into one in-memory dataset.

    Every process must call this, since it communicates through `gather_results`.

    Args:
        term: Table settings, with a `key` and a `{party}` placeholder in `files`.
        root: Base directory for the files and the cache.
        seed: Shuffling seed.
        loss: Training loss, which determines whether targets are classes.
        parties: Indices of the parties that this process hosts.
        num_parties: Total number of parties.
        log: Receives messages about skipped rows and class names.
        gather_results: Runs a function in every process and returns all results.

    Returns:
        A dataset whose `x` has shape `[rows, num_parties * width]`. Each party's
        features are zero-padded to `width`. Remote parties' features are all zero.

    Raises:
        DataError: If a file is unreadable or too large, a shared column is missing or
            ambiguous, or a key is missing or duplicated.
    """
    key = term.key
    assert key is not None

    def map_parties(function: Callable[[int], Any], context: str = "") -> list[Any]:
        """Runs `function` for each party in its process and gathers the results."""

        def map_local() -> list[Any]:
            results = []
            for party in parties:
                try:
                    results.append([party, function(party)])
                except (DataError, pa.ArrowException) as error:
                    raise DataError(f"party {party}{context}: {error}") from error
            return results

        results = dict(pair for pairs in gather_results(map_local) for pair in pairs)
        return [results[party] for party in range(num_parties)]

    # Round 1: find the keys that all parties have.
    files: dict[int, PartyFiles] = {}

    def open_party(party: int) -> list[Any]:
        pattern = term.files.replace(PARTY, str(party))
        files[party] = _open_files(root, pattern, key, log)
        return [list(list_columns(files[party].blocks)), files[party].digests]

    names, digests = zip(*map_parties(open_party), strict=True)
    owners = _find_owners(term, names)
    common = set(digests[0]).intersection(*digests[1:])
    order = [digest for digest in digests[owners[term.target]] if digest in common]
    _log_skipped_rows(key, order, digests, files, log)

    # Round 2: the owner of each shared column sends its values for those keys.
    def share_columns(party: int) -> dict[str, list[Any]]:
        columns = [name for name, owner in owners.items() if owner == party]
        table = files[party].read(columns, order) if columns else {}
        return {name: _to_json_values(table[name]) for name in columns}

    shared = dict(ChainMap(*map_parties(share_columns)))
    logs = iter([log])  # all parties have the same classes, so only one logs them
    parts: dict[int, ArrayDataset] = {}

    # Round 3: each party encodes its features as if it had an ordinary table.
    def encode_party(party: int) -> list[Any]:
        party_term, columns = _select_party_columns(term, names, party, shared)
        table = files[party].read(columns, order)
        for name, values in shared.items():
            table = table.append_column(name, pa.array(values))
        paths = list(dict.fromkeys(block.file.path for block in files[party].blocks))
        joined = TableFile(paths[0], InMemoryReader(table), {})
        rows = [RowBlock(joined, 0, len(order), is_held_out=False)]
        scan = scan_blocks(rows, party_term, root, seed, loss)
        _check_size(len(order), scan.layout.numeric_width)
        part = scan.open(log=next(logs, no_log))
        assert isinstance(part, ArrayDataset)
        parts[party] = part
        file_digests = {digest_key(path, root): digest_ends(path) for path in paths}
        # Means and categories reveal data, so they must not leave this process.
        is_private = scan.stats.means or scan.stats.categories
        may_share = len(parties) == num_parties or not is_private
        preprocessing = part.fingerprint.preprocessing if may_share else None
        return [part.arrays["x"].shape[1], file_digests, preprocessing]

    results = map_parties(encode_party, ", its rows in the order of the targets")
    widths, file_digests, public = zip(*results, strict=True)
    # Private preprocessing is replaced by a file name. The hash in the name prevents a
    # mix-up with a file from other data or settings.
    identity = repr((dataclasses.replace(term, batch=1), file_digests, order))
    digest = make_cache_key(identity.encode())
    preprocessing = [
        value or f"party{party}-{digest}.json" for party, value in enumerate(public)
    ]

    inputs = np.zeros((len(order), num_parties, max(widths)), np.float32)
    for party, part in parts.items():
        inputs[:, party, : widths[party]] = part.arrays["x"]
        if public[party] is None:
            _save_preprocessing(part, root, preprocessing[party], log)
    # Targets and the held-out split are the same for all parties.
    first = parts[parties[0]]
    fingerprint = Fingerprint(
        dict(ChainMap(*file_digests)),
        files={k: v for p in parts.values() for k, v in p.fingerprint.files.items()},
        preprocessing={
            "parties": preprocessing,
            "width": max(widths),
            "classes": first.fingerprint.preprocessing["classes"],
        },
    )
    arrays = {**first.arrays, "x": inputs.reshape(len(order), -1)}
    return dataclasses.replace(first, arrays=arrays, fingerprint=fingerprint)


def _save_preprocessing(data: ArrayDataset, root: Path, name: str, log: LogFn) -> None:
    """Saves private statistics to the cache, since all parties can read the run."""
    text = json.dumps(data.fingerprint.preprocessing)
    try:
        write_atomic(make_cache_dir(root), name, text.encode())
    except OSError as error:
        path = root / CACHE_DIR / name
        log(
            f"{path}, which predictions need, cannot be written: {format_reason(error)}"
        )


def _check_size(num_rows: int, num_columns: int) -> None:
    if 4 * num_rows * (num_columns + 1) > MAX_IN_MEMORY:
        raise DataError(
            f"{num_rows:,} rows of {num_columns:,} numbers are too many to be joined: "
            f"they may take {MAX_IN_MEMORY // 2**20} MiB in fp32"
        )


def _open_files(root: Path, pattern: str, key: str, log: LogFn) -> PartyFiles:
    """Opens a party's files and checks that every row has a unique key."""
    blocks = open_blocks(root, pattern, log)
    if not blocks:
        raise DataError(f"the files of `{pattern}` have no rows")
    match_columns([key], list_columns(blocks), "key")
    rows: dict[str, int] = {}
    for block in blocks:
        for value in read_texts(block.read_column(key)).to_pylist():
            row = len(rows)
            # Other parties see these errors, so they name rows and never key values.
            if value is None:
                raise DataError(f"{_describe_row(blocks, row)} has no `{key}`")
            if value in rows:
                raise DataError(
                    f"{_describe_row(blocks, rows[value])} and "
                    f"{_describe_row(blocks, row)} have the same `{key}`, but a party "
                    "has one row of an example"
                )
            rows[value] = row
    digests = [
        hashlib.blake2b(value.encode(), digest_size=DIGEST_SIZE).hexdigest()
        for value in rows
    ]
    return PartyFiles(blocks, list(rows), digests)


def _describe_row(blocks: Sequence[RowBlock], row: int) -> str:
    """Formats a table-wide row index as a file name and a one-based row number."""
    block = int(np.searchsorted(np.cumsum(count_rows(blocks)), row, "right"))
    path = blocks[block].file.path
    file_start = sum(b.num_rows for b in blocks[:block] if b.file.path != path)
    return f"row {row - file_start + 1:,} of {path}"


def _find_owners(term: Table, names: Sequence[Sequence[str]]) -> dict[str, int]:
    """Maps each shared column to its only owner, given each party's column names."""
    owners = {}
    for role, name in list_shared_columns(term).items():
        match_columns([name], _union_columns(names), role)
        holders = [party for party, columns in enumerate(names) if name in columns]
        if len(holders) > 1:
            raise DataError(
                f"parties {' and '.join(map(str, holders))} have a column "
                f"`{name}`, and `{role}` needs one of them: rename the others"
            )
        owners[name] = holders[0]
    return owners


def _union_columns(names: Sequence[Sequence[str]]) -> list[str]:
    return list(dict.fromkeys(name for columns in names for name in columns))


def _log_skipped_rows(
    key: str,
    order: Sequence[str],
    digests: Sequence[Sequence[str]],
    files: Mapping[int, PartyFiles],
    log: LogFn,
) -> None:
    """Logs the rows that the join drops, and raises `DataError` if none remain."""
    if not order:
        raise DataError(
            f"no `{key}` is at all parties: keys are compared as text, in which `7` "
            "and `007` differ"
        )
    common = set(order)
    for party, party_digests in enumerate(digests):
        num_missing = len(party_digests) - len(order)
        if not num_missing:
            continue
        listing = ""
        if party in files:
            pairs = zip(files[party].keys, party_digests, strict=True)
            missing = [value for value, digest in pairs if digest not in common]
            suffix = " and others" if num_missing > MAX_LISTED_KEYS else ""
            listing = f": {', '.join(missing[:MAX_LISTED_KEYS])}{suffix}"
        log(
            f"party {party} leaves out {format_count(num_missing, 'row')} of "
            f"{len(party_digests):,}, whose `{key}` is not at all parties{listing}"
        )


def _select_party_columns(
    term: Table, names: Sequence[Sequence[str]], party: int, shared: Mapping[str, Any]
) -> tuple[Table, list[str]]:
    """Restricts the settings to one party and lists that party's input columns."""

    def match_local(setting: str) -> tuple[str, ...]:
        matches = match_columns(getattr(term, setting), _union_columns(names), setting)
        return tuple(name for name in matches if name in names[party])

    inputs, categories = match_local("inputs"), match_local("categories")
    # Test `term.inputs`, not `inputs`: if the patterns match only other parties'
    # columns, this party must not fall back to using all of its columns.
    selection = {*inputs, *categories} if term.inputs else set(names[party])
    selection = selection - {term.key, *shared}
    columns = [name for name in names[party] if name in selection]
    if not columns:
        raise DataError("it has no column for the inputs, and each party needs one")
    return dataclasses.replace(term, inputs=inputs, categories=categories), columns


def _to_json_values(column: pa.ChunkedArray) -> list[Any]:
    """Converts a column to a JSON-serializable list, with times as numbers."""
    if classify_type(column.type) == "times":
        return list(read_times(column).tolist())
    if pa.types.is_decimal(column.type):
        column = column.cast(pa.float64())
    return list(column.to_pylist())
