"""Tables whose columns lie at several parties, joined by a key.

Each party opens its own files, and tells the others

1. the names of its columns, and a digest of each key;
2. the columns that all need, such as the targets, of the examples that all have;
3. which inputs it has, and digests of its files.

Its means and categories, which predictions need, stay in a file of its own.

The examples stand in the order of the party that has the targets. So the result is that
of its table with the columns of the others beside.
"""

import contextlib
import dataclasses
import hashlib
import json
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, Sequence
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
from diamond.runtime.data.paths import CACHE, make_cache, name_contents
from diamond.runtime.data.table.columns import (
    find_kind,
    list_columns,
    match_columns,
    read_texts,
    read_times,
)
from diamond.runtime.data.table.convert import ParsedBlocks
from diamond.runtime.data.table.open import MAX_IN_MEMORY, survey_blocks
from diamond.runtime.data.table.source import (
    Block,
    TableFile,
    count_rows,
    digest_ends,
    open_blocks,
)
from diamond.runtime.failures import DataError, format_reason
from diamond.runtime.files import write_atomic

# Bytes of a key's digest: two of a million keys are equal by chance once in 10^17 runs.
DIGEST_SIZE = 12
MAX_NAMED = 5  # keys in a note
JOINED = ", its rows in the order of the targets"


class PartyFiles(NamedTuple):
    """The opened files of a party.

    Attributes:
        blocks: Their rows.
        keys: The key of each row.
        digests: The digest of each key, which is what other parties see of it.
    """

    blocks: list[Block]
    keys: list[str]
    digests: list[str]

    def read(self, columns: Sequence[str], order: Sequence[str]) -> Any:
        """Returns some columns of the rows whose keys have certain digests.

        Raises:
            DataError: If the files cannot be read, or are too large to be joined.
        """
        _check_size(len(self.keys), len(columns))
        places = {digest: row for row, digest in enumerate(self.digests)}
        table = pa.concat_tables(
            [block.read(columns) for block in self.blocks], promote_options="permissive"
        )
        return table.take([places[digest] for digest in order])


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
    """Opens the tables of several parties, each with some columns of all examples.

    The inputs `x` of an example have an equal part for each party. Zeros fill the part
    of a party with fewer columns than others, and all of that of another process.

    Args:
        term: The files, and the use of their columns.
        root: The scheme's folder.
        seed: Seed of the order of examples.
        loss: The scheme's loss, which decides whether targets are classes.
        parties: The parties whose files this process opens.
        num_parties: The number of all parties.
        log: Reports rows that are left out.
        gather_results: See `GatherResults`.

    Raises:
        DataError: If a file cannot be read or is too large, a column is missing or at
            two parties, or a key names no example or several.
    """
    key = term.key
    assert key is not None

    def call_for_parties(function: Callable[[int], Any], rows: str = "") -> list[Any]:
        """Calls a function for each party, in the process that has its files.

        Args:
            function: Party -> JSON.
            rows: Says in messages which rows they speak of.
        """

        def call_here() -> list[Any]:
            results = []
            for party in parties:
                with _name_party(f"party {party}{rows}"):
                    results.append([party, function(party)])
            return results

        results = dict(pair for found in gather_results(call_here) for pair in found)
        return [results[party] for party in range(num_parties)]

    files: dict[int, PartyFiles] = {}

    def open_party(party: int) -> list[Any]:
        pattern = term.files.replace(PARTY, str(party))
        files[party] = _open_files(root, pattern, key, log)
        return [list(list_columns(files[party].blocks)), files[party].digests]

    names, digests = zip(*call_for_parties(open_party), strict=True)
    owners = _find_owners(term, names)
    common = set(digests[0]).intersection(*digests[1:])
    order = [digest for digest in digests[owners[term.target]] if digest in common]
    _note_left_out(key, order, digests, files, log)

    def share_columns(party: int) -> dict[str, list[Any]]:
        own = [name for name, owner in owners.items() if owner == party]
        if not own:
            return {}
        table = files[party].read(own, order)
        return {name: _list_values(table[name]) for name in own}

    shared = dict(ChainMap(*call_for_parties(share_columns)))
    notes = iter([log])  # the classes of all parties are the same
    parts: dict[int, ArrayDataset] = {}

    def open_examples(party: int) -> list[Any]:
        own_term, columns = _choose_own(term, names, party, shared)
        table = files[party].read(columns, order)
        for name, values in shared.items():
            table = table.append_column(name, pa.array(values))
        paths = list(dict.fromkeys(block.file.path for block in files[party].blocks))
        joined = TableFile(paths[0], ParsedBlocks(table), {})
        rows = [Block(joined, 0, len(order), is_held_out=False)]
        survey = survey_blocks(rows, own_term, root, seed, loss)
        _check_size(len(order), survey.layout.num_numbers)
        part = survey.open(log=next(notes, no_log))
        assert isinstance(part, ArrayDataset)
        parts[party] = part
        contents = {name_contents(path, root): digest_ends(path) for path in paths}
        is_private = survey.survey.means or survey.survey.categories
        may_tell = len(parties) == num_parties or not is_private
        preprocessing = part.fingerprint.preprocessing if may_tell else None
        return [part.arrays["x"].shape[1], contents, preprocessing]

    widths, contents, public = zip(
        *call_for_parties(open_examples, JOINED), strict=True
    )
    # In the name, so that the file of other data or settings is not taken for it.
    identity = repr((dataclasses.replace(term, batch=1), contents, order))
    digest = hashlib.sha256(identity.encode()).hexdigest()[:16]
    preprocessing = [
        each or f"party{party}-{digest}.json" for party, each in enumerate(public)
    ]
    inputs = np.zeros((len(order), num_parties, max(widths)), np.float32)
    for party, part in parts.items():
        inputs[:, party, : widths[party]] = part.arrays["x"]
        if public[party] is None:
            _save_preprocessing(part.fingerprint, root, preprocessing[party], log)
    first = parts[parties[0]]
    return dataclasses.replace(
        first,
        arrays={**first.arrays, "x": inputs.reshape(len(order), -1)},
        fingerprint=Fingerprint(
            dict(ChainMap(*contents)),
            files={
                name: file
                for part in parts.values()
                for name, file in part.fingerprint.files.items()
            },
            preprocessing={
                "parties": preprocessing,
                "width": max(widths),
                "classes": first.fingerprint.preprocessing["classes"],
            },
        ),
    )


def _save_preprocessing(own: Fingerprint, root: Path, name: str, log: LogFn) -> None:
    """Writes a party's means and categories beside its scheme: all read the run."""
    try:
        write_atomic(make_cache(root), name, json.dumps(own.preprocessing).encode())
    except OSError as error:
        path = root / CACHE / name
        log(
            f"{path}, which predictions need, cannot be written: {format_reason(error)}"
        )


@contextlib.contextmanager
def _name_party(name: str) -> Iterator[None]:
    try:
        yield
    except (DataError, pa.ArrowException) as error:
        raise DataError(f"{name}: {error}") from error


def _check_size(num_rows: int, num_columns: int) -> None:
    if 4 * num_rows * (num_columns + 1) > MAX_IN_MEMORY:
        raise DataError(
            f"{num_rows:,} rows of {num_columns:,} numbers are too many to be joined: "
            f"they may take {MAX_IN_MEMORY // 2**20} MiB in fp32"
        )


def _open_files(root: Path, pattern: str, key: str, log: LogFn) -> PartyFiles:
    """Opens the files of a party, and reads the key of each row.

    Raises:
        DataError: If a row has none, or that of another row. The message names rows and
            no keys, since the other parties get it, too.
    """
    blocks = open_blocks(root, pattern, log)
    if not blocks:
        raise DataError(f"the files of `{pattern}` have no rows")
    match_columns([key], list_columns(blocks), "key")
    rows: dict[str, int] = {}
    for block in blocks:
        for value in read_texts(block.read([key])[key]).to_pylist():
            row = len(rows)  # those before have different keys
            if value is None:
                raise DataError(f"{_name_row(blocks, row)} has no `{key}`")
            if value in rows:
                raise DataError(
                    f"{_name_row(blocks, rows[value])} and {_name_row(blocks, row)} "
                    f"have the same `{key}`, but a party has one row of an example"
                )
            rows[value] = row
    digests = [
        hashlib.blake2b(value.encode(), digest_size=DIGEST_SIZE).hexdigest()
        for value in rows
    ]
    return PartyFiles(blocks, list(rows), digests)


def _name_row(blocks: Sequence[Block], row: int) -> str:
    """Returns the file of a row, and its number there, from 1."""
    block = int(np.searchsorted(np.cumsum(count_rows(blocks)), row, "right"))
    path = blocks[block].file.path
    before = sum(b.num_rows for b in blocks[:block] if b.file.path != path)
    return f"row {row - before + 1:,} of {path}"


def _find_owners(term: Table, names: Sequence[Sequence[str]]) -> dict[str, int]:
    """Returns the party that has each column which all need.

    Raises:
        DataError: If none has it, or several.
    """
    owners = {}
    for use, name in list_shared_columns(term).items():
        match_columns([name], _list_all(names), use)
        having = [party for party, columns in enumerate(names) if name in columns]
        if len(having) > 1:
            raise DataError(
                f"parties {' and '.join(map(str, having))} have a column "
                f"`{name}`, and `{use}` needs one of them: rename the others"
            )
        owners[name] = having[0]
    return owners


def _list_all(names: Sequence[Sequence[str]]) -> list[str]:
    return list(dict.fromkeys(name for columns in names for name in columns))


def _note_left_out(
    key: str,
    order: Sequence[str],
    digests: Sequence[Sequence[str]],
    files: Mapping[int, PartyFiles],
    log: LogFn,
) -> None:
    """Reports rows that other parties do not have; of the files here, with their keys.

    Raises:
        DataError: If no row is left.
    """
    if not order:
        raise DataError(
            f"no `{key}` is at all parties: keys are compared as text, in which `7` "
            "and `007` differ"
        )
    common = set(order)
    for party, of_party in enumerate(digests):
        num_missing = len(of_party) - len(order)
        if not num_missing:
            continue
        named = ""
        if party in files:
            pairs = zip(files[party].keys, of_party, strict=True)
            missing = [value for value, digest in pairs if digest not in common]
            more = " and others" if num_missing > MAX_NAMED else ""
            named = f": {', '.join(missing[:MAX_NAMED])}{more}"
        log(
            f"party {party} leaves out {format_count(num_missing, 'row')} of "
            f"{len(of_party):,}, whose `{key}` is not at all parties{named}"
        )


def _choose_own(
    term: Table, names: Sequence[Sequence[str]], party: int, shared: Mapping[str, Any]
) -> tuple[Table, list[str]]:
    """Returns the use of the columns that a party has, and which of them it reads.

    Raises:
        DataError: If it has none.
    """
    inputs, categories = (
        tuple(
            name
            for name in match_columns(getattr(term, use), _list_all(names), use)
            if name in names[party]
        )
        for use in ("inputs", "categories")
    )
    # Where `inputs` only names columns of others, this party must not take all it has.
    wanted = {*inputs, *categories} if term.inputs else names[party]
    columns = [n for n in names[party] if n in wanted and n not in {term.key, *shared}]
    if not columns:
        raise DataError("it has no column for the inputs, and each party needs one")
    return dataclasses.replace(term, inputs=inputs, categories=categories), columns


def _list_values(column: Any) -> list[Any]:
    """Returns a column as values of JSON: times as numbers, others as they are."""
    if find_kind(column.type) == "times":
        return list(read_times(column).tolist())
    if pa.types.is_decimal(column.type):
        column = column.cast(pa.float64())
    return list(column.to_pylist())
