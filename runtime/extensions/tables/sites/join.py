"""Joins the tables of several parties by a key, for vertical federated learning.

Each *party* holds different columns of the same examples. The *key* is a column that
identifies an example at all parties, such as a patient ID. A party's files are opened
only by the processes that run that party. The join takes three rounds, in which a party
discloses:

1. its column names and a hash of each key,
2. any column that all parties need, such as the target, for the common keys,
3. the number of its input features and the digests of its files.

Input values are never sent. If the parties run in separate processes, their column
means and categories stay in a local file too. The result is an inner join, in the row
order of the party that holds the target.
"""

import contextlib
import dataclasses
import hashlib
import itertools
import json
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.vocabulary.base.arguments import Unlisted
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.queries.roles import PARTY, list_shared_columns
from diamond.runtime.base.storage.caches.rule import CACHE_DIR, make_cache_dir
from diamond.runtime.base.storage.caches.seals import make_cache_key
from diamond.runtime.base.storage.files import open_atomic
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import (
    Fingerprint,
    GatherResults,
    LogFn,
    merge_dicts,
    no_log,
)
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.sites.doubts import Told
from diamond.runtime.extensions.tables.files.columns import (
    classify_type,
    list_columns,
    match_columns,
    read_strings,
    read_times,
)
from diamond.runtime.extensions.tables.files.digests import hash_file_ends
from diamond.runtime.extensions.tables.files.formats import InMemoryReader
from diamond.runtime.extensions.tables.files.reading import Reading, open_table
from diamond.runtime.extensions.tables.files.slabs import choose_types
from diamond.runtime.extensions.tables.files.source import (
    RowBlock,
    TableFile,
    describe_row,
)
from diamond.runtime.extensions.tables.open import MAX_IN_MEMORY_BYTES, ScannedTable
from diamond.runtime.extensions.tables.rows.layout import (
    choose_columns,
    count_row_bytes,
    is_unnamed,
)
from diamond.runtime.extensions.tables.rows.roles import RoleReader
from diamond.runtime.extensions.tables.rows.stats import scan_rows
from diamond.runtime.failures import DataError, format_reason

# A key's hash has this many bytes. A million keys collide with a probability of about
# 1e-17.
KEY_HASH_BYTES = 12
MAX_LISTED_KEYS = 5  # The log lists at most this many skipped keys.


class Parties(NamedTuple):
    """The parties of a join, as one process sees them.

    Attributes:
        local: Indices of the parties that this process runs.
        num_parties: Total number of parties.
        gather_results: Runs a function in every process and returns all results.
    """

    local: Sequence[int]
    num_parties: int
    gather_results: GatherResults

    def run_round[T](
        self, function: Callable[[int], tuple[T, Any]], error_note: str = ""
    ) -> tuple[dict[int, T], list[Any]]:
        """Runs `function(party) -> (private, disclosed)` in each party's process.

        Returns:
            The private values of the local parties, and what every party disclosed.
        """
        private: dict[int, T] = {}

        def run_locally() -> list[tuple[int, Any]]:
            disclosed: dict[int, Any] = {}
            for party in self.local:
                try:
                    private[party], disclosed[party] = function(party)
                except (DataError, pa.ArrowException) as error:
                    raise DataError(f"party {party}{error_note}: {error}") from error
            return list(disclosed.items())

        gathered = dict(itertools.chain.from_iterable(self.gather_results(run_locally)))
        return private, [gathered[party] for party in range(self.num_parties)]


class PartyFiles(NamedTuple):
    """The open files of one party.

    Attributes:
        blocks: Row blocks of all files.
        keys: Join key of each row, as text.
        key_hashes: Hash of each key. Other parties see only these hashes.
        reading: How the files are read.
    """

    blocks: list[RowBlock]
    keys: list[str]
    key_hashes: list[str]
    reading: Reading

    def read(self, columns: Sequence[str], order: Sequence[str]) -> pa.Table:
        """Reads `columns` of the rows whose key hashes are listed in `order`."""
        _check_size(len(self.keys), len(columns))
        positions = {key_hash: row for row, key_hash in enumerate(self.key_hashes)}
        table = pa.concat_tables(
            [block.read(columns) for block in self.blocks], promote_options="permissive"
        )
        return table.take([positions[key_hash] for key_hash in order])

    def join(
        self, columns: Sequence[str], order: Sequence[str], shared: Mapping[str, Any]
    ) -> RowBlock:
        """Like `read`, but appends the `shared` columns and returns one block."""
        table = self.read(columns, order)
        for name, values in shared.items():
            table = table.append_column(name, pa.array(values))
        first, reader = self.blocks[0].file, InMemoryReader(table)
        file = TableFile(first.path, reader, {}, rules=first.rules)
        return RowBlock(file, position=0, num_rows=len(order), is_held_out=False)


class _EncodedParty(NamedTuple):
    """What a party tells the others in round 3, once it has encoded its features."""

    width: int
    file_digests: dict[str, str]
    # The preprocessing has the columns' means and categories. It is None if those must
    # stay with the party.
    preprocessing: Mapping[str, Any] | None
    doubts: list[tuple[str, str]]  # The kind and the column of each.


def join_tables(config: Table, options: ReadOptions, parties: Parties) -> ArrayDataset:
    """Joins the parties' tables into one in-memory dataset.

    Every process must call this, since it communicates with the others.

    Args:
        config: Table settings, in which `key` names the column to join by, and the
            pattern `files` has a `{party}` placeholder for the party's index.
        options: How to read the files. Its `log` receives a note on the rows whose key
            some party lacks, which are skipped.
        parties: The local parties, and the connection to the remote ones.

    Returns:
        A dataset whose `x` has shape `[rows, num_parties * width]`. Each party's
        features are zero-padded to `width`. Remote parties' features are all zero.

    Raises:
        DataError: If a file is unreadable or too large, a shared column is missing or
            ambiguous, or a key is missing or duplicated.
    """
    key, root, log = config.key, options.root, options.log
    assert key is not None

    # Round 1 finds the keys that all parties have.
    def open_party(party: int) -> tuple[PartyFiles, tuple[list[str], list[str]]]:
        pattern = config.files.replace(PARTY, str(party))
        own = dataclasses.replace(
            config, files=pattern, inputs=config.inputs or Unlisted()
        )
        files = _open_files(own, options, key)
        names = list(list_columns(files.blocks))
        if not files.blocks[0].file.rules.guesses_types:
            names = [name for name in names if not is_unnamed(name)]
        return files, (names, files.key_hashes)

    files, disclosed = parties.run_round(open_party)
    column_names, key_hashes = zip(*disclosed, strict=True)
    owners = _find_owners(config, column_names)
    common = set(key_hashes[0]).intersection(*key_hashes[1:])
    target_owner = owners[str(config.target)]
    order = [key_hash for key_hash in key_hashes[target_owner] if key_hash in common]
    if not order:
        raise DataError(
            f"no `{key}` is common to all parties: keys are compared as text, so `7` "
            "and `007` differ"
        )
    _log_skipped_rows(key, common, key_hashes, files, log)

    # In round 2, each column that all parties need, such as the target, is sent for the
    # common keys by the party that has it.
    def share_columns(party: int) -> tuple[None, dict[str, list[Any]]]:
        columns = [name for name, owner in owners.items() if owner == party]
        table = files[party].read(columns, order) if columns else {}
        return None, {name: _to_json_values(table[name]) for name in columns}

    _, disclosed = parties.run_round(share_columns)
    shared = merge_dicts(disclosed)

    # In round 3, each party encodes its features as if it had an ordinary table.
    def encode_party(party: int) -> tuple[ArrayDataset, _EncodedParty]:
        party_config, columns = _select_party_columns(
            config, column_names, party, shared
        )
        block = files[party].join(columns, order, shared)
        [block] = choose_types([block], config, None, options.precision)
        layout = choose_columns([block], party_config, options.loss)
        _check_size(len(order), layout.numeric_width)
        split, stats = scan_rows([block], party_config, layout)
        reading, roles = files[party].reading, RoleReader(party_config)
        own = dataclasses.replace(options, model=None)
        table = ScannedTable(
            party_config, own, [block], layout, split, stats, reading, roles
        )
        # Only one party logs, since all would list the same class names.
        data = table.open_in_memory(log if party == parties.local[0] else no_log)
        file_digests = hash_file_ends(files[party].blocks, root)
        # Means and categories reveal data, so they must not leave this process.
        is_private = stats.means or stats.categories
        may_share = len(parties.local) == parties.num_parties or not is_private
        preprocessing = data.fingerprint.preprocessing if may_share else None
        width = data.example_shapes()["x"].shape[1]
        doubts = [(kind, name) for _, kind, name in data.fingerprint.doubts]
        return data, _EncodedParty(width, file_digests, preprocessing, doubts)

    datasets, disclosed = parties.run_round(
        encode_party, " (rows numbered in target order)"
    )
    # Each `_EncodedParty` was sent as a JSON list, and is rebuilt from it.
    encoded = [_EncodedParty(*fields) for fields in disclosed]

    # A party whose means and categories must stay private saves them in a local file,
    # and the run records only that file's name. The hash in the name prevents a mix-up
    # with a file from other data or settings.
    file_digests = tuple(party.file_digests for party in encoded)
    identity = repr((dataclasses.replace(config, batch=1), file_digests, order))
    cache_key = make_cache_key(identity.encode())
    preprocessing = []
    for party, encoding in enumerate(encoded):
        file_name = f"party{party}-{cache_key}.json"
        preprocessing.append(encoding.preprocessing or file_name)
        if encoding.preprocessing is None and party in datasets:
            _save_preprocessing(datasets[party], root, file_name, log)
    doubts: list[Told] = [
        (party, kind, name)
        for party, encoding in enumerate(encoded)
        for kind, name in encoding.doubts
    ]
    # One party may well have far more rows than another, so the smallest decides.
    if 2 * len(common) < min(map(len, key_hashes)):
        doubts.append((None, "few_keys", key))
    data = _concat_features(datasets, encoded, preprocessing)
    fingerprint = dataclasses.replace(data.fingerprint, doubts=doubts)
    return dataclasses.replace(data, fingerprint=fingerprint)


def _concat_features(
    datasets: dict[int, ArrayDataset],
    encoded: list[_EncodedParty],
    preprocessing: list[Any],
) -> ArrayDataset:
    """Places the local parties' features side by side, with zeros for remote ones."""
    # Targets and the held-out split are the same for all parties.
    first = next(iter(datasets.values()))
    width = max(party.width for party in encoded)
    inputs = np.zeros((len(first.arrays["x"]), len(encoded), width), first.dtypes["x"])
    rows = np.arange(len(inputs))
    for party, data in datasets.items():
        inputs[:, party, : encoded[party].width] = data.arrays["x"][rows]
    own = first.fingerprint.preprocessing
    common = {"classes": own["classes"]} if "classes" in own else {}
    fingerprint = Fingerprint(
        merge_dicts(party.file_digests for party in encoded),
        files=merge_dicts(data.fingerprint.files for data in datasets.values()),
        preprocessing={"parties": preprocessing, "width": width, **common},
    )
    arrays = {**first.arrays, "x": inputs.reshape(len(inputs), -1)}
    return dataclasses.replace(first, arrays=arrays, fingerprint=fingerprint)


def _save_preprocessing(data: ArrayDataset, root: Path, name: str, log: LogFn) -> None:
    """Saves a party's means and categories in its local cache.

    They cannot go into the run directory, which all parties can read.
    """
    text = json.dumps(data.fingerprint.preprocessing)
    try:
        with open_atomic(path := make_cache_dir(root) / name) as file:
            with contextlib.suppress(OSError):  # Some file systems have no modes.
                os.fchmod(file.fileno(), 0o600)
            file.write(text.encode())
        if path.parent != root / CACHE_DIR:
            log(f"{root} cannot be written, so keep {path}, which predictions need")
    except OSError as error:
        path = root / CACHE_DIR / name
        log(f"cannot write {path}, which predictions need: {format_reason(error)}")


def _check_size(num_rows: int, num_columns: int) -> None:
    if num_rows * count_row_bytes(num_columns) > MAX_IN_MEMORY_BYTES:
        raise DataError(
            f"{num_rows:,} rows of {num_columns:,} values are too large to join: the "
            f"limit is {MAX_IN_MEMORY_BYTES // 2**20} MiB in fp32"
        )


def _open_files(config: Table, options: ReadOptions, key: str) -> PartyFiles:
    """Opens a party's files and checks that every row has a unique key."""
    blocks, reading = open_table(config, options)
    match_columns([key], list_columns(blocks), "key")
    row_of_key: dict[str, int] = {}
    for block in blocks:
        for value in read_strings(block.read_column(key)).to_pylist():
            row = len(row_of_key)
            # Other parties see these errors, so they name rows and never key values.
            if value is None:
                raise DataError(f"{describe_row(blocks, row)} has no `{key}`")
            if value in row_of_key:
                raise DataError(
                    f"{describe_row(blocks, row_of_key[value])} and "
                    f"{describe_row(blocks, row)} have the same `{key}`, but keys "
                    "must be unique within a party"
                )
            row_of_key[value] = row
    key_hashes = [
        hashlib.blake2b(value.encode(), digest_size=KEY_HASH_BYTES).hexdigest()
        for value in row_of_key
    ]
    return PartyFiles(blocks, list(row_of_key), key_hashes, reading)


def _find_owners(
    config: Table, column_names: Sequence[Sequence[str]]
) -> dict[str, int]:
    """Maps each column that all parties need to the one party that has it."""
    owners = {}
    for role, name in list_shared_columns(config).items():
        match_columns([name], itertools.chain(*column_names), role)
        candidates = [
            party for party, columns in enumerate(column_names) if name in columns
        ]
        if len(candidates) > 1:
            raise DataError(
                f"parties {' and '.join(map(str, candidates))} have a column "
                f"`{name}`, so `{role}` is ambiguous: rename all but one"
            )
        owners[name] = candidates[0]
    return owners


def _log_skipped_rows(
    key: str,
    common: set[str],
    key_hashes: Sequence[Sequence[str]],
    files: Mapping[int, PartyFiles],
    log: LogFn,
) -> None:
    """Logs the rows that the join drops, because their key hash is not `common`."""
    for party, party_hashes in enumerate(key_hashes):
        num_missing = len(party_hashes) - len(common)
        if not num_missing:
            continue
        listing = ""
        if party in files:
            pairs = zip(files[party].keys, party_hashes, strict=True)
            missing = [value for value, key_hash in pairs if key_hash not in common]
            suffix = " and others" if num_missing > MAX_LISTED_KEYS else ""
            listing = f": {', '.join(missing[:MAX_LISTED_KEYS])}{suffix}"
        log(
            f"party {party} skips {format_count(num_missing, 'row')} of "
            f"{len(party_hashes):,}, whose `{key}` is not common to all "
            f"parties{listing}"
        )


def _select_party_columns(
    config: Table,
    column_names: Sequence[Sequence[str]],
    party: int,
    shared: Mapping[str, Any],
) -> tuple[Table, list[str]]:
    """Restricts the settings to one party and lists that party's input columns."""

    def match_local(patterns: Sequence[str], setting: str) -> tuple[str, ...]:
        matches = match_columns(patterns, itertools.chain(*column_names), setting)
        return tuple(name for name in matches if name in column_names[party])

    inputs = match_local(config.inputs, "inputs")
    categories = match_local(config.categories, "categories")
    # If the scheme lists no inputs, a party uses all its columns. The test is on
    # `config.inputs` and not on the local `inputs`, which is also empty if the scheme
    # lists only other parties' columns. The party must not use all of its own in that
    # case.
    selection = {*inputs, *categories} if config.inputs else set(column_names[party])
    selection -= {config.key, *shared}
    columns = [name for name in column_names[party] if name in selection]
    if not columns:
        raise DataError("no input columns; each party needs at least one")
    return dataclasses.replace(
        config, inputs=inputs or Unlisted(), categories=categories
    ), columns


def _to_json_values(column: pa.ChunkedArray) -> list[Any]:
    """Converts a column to a JSON-serializable list, with times as numbers."""
    if classify_type(column.type) == "times":
        return list(read_times(column).tolist())
    if pa.types.is_decimal(column.type):
        column = column.cast(pa.float64())
    return list(column.to_pylist())
