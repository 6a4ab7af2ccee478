"""Tokenizes each shard of a corpus once, and keeps the tokens on disk.

A *shard* is one large file, or several small ones. Threads work on different shards,
and so do all hosts that share the directory, since each claims a shard before it
begins. A shard leaves these files in the folder `tokens/` of a cache:

    CONTENT-N.tokens   Its tokens, in pieces that are each written atomically.
    CONTENT.json       The `Record` of the pieces so far, from which a start that was
                       interrupted goes on.
    STAMPS.json        The complete record, which a later start finds without reading
                       the shard.
    STAMPS.origin      Which files it had, by which stale tokens are recognized.

`CONTENT` is a digest of the shard's bytes and of the encoder's settings. `STAMPS` has
the files' names and stamps in place of their bytes. A shard that was copied or
renamed is thus read again to find its `CONTENT`, but is not tokenized again. For that
reason, stale tokens are deleted only when the user asks for it.
"""

import contextlib
import dataclasses
import functools
import itertools
import os
import stat
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np

from diamond.compiler.backend.cores import count_cores
from diamond.dsl.diagnostics.wording import format_bytes, format_count
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.bucket_paths import is_copy
from diamond.runtime.base.storage.caches import inventory, marks, rule, seals
from diamond.runtime.base.system.background import (
    map_in_background,
    repeat_in_background,
)
from diamond.runtime.base.system.notes import FIRST_RUN
from diamond.runtime.core.data.corpus.sequence import (
    Summary,
    Tokens,
    TokenSequence,
    TokenSpan,
    join_summaries,
    summarize,
)
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.paths import digest_file
from diamond.runtime.core.data.readers.records import get_suffix
from diamond.runtime.failures import DataError, as_data_error

# This number is part of every key. Raise it whenever the store's files change their
# layout, so that old ones are not used.
FORMAT = 1
SHARD_BYTES = 2**24  # Smaller files are grouped into shards of at least this size.
BATCHES_PER_PIECE = 64
REPORT_SECONDS = 10.0
MIN_REPORTED_BYTES = 2**16

# For each kind of thing that an encoder counts, such as records without text, a tally
# has the count and the first case: the index of its file, and a text such as `line 3`.
Tally = dict[str, tuple[int, int, str]]


class Encoded(NamedTuple):
    """The tokens of a batch of documents, and what the encoder has noticed in it.

    `lengths` has the number of tokens in each document, and `keys` has hashes of their
    contents, if the encoder's user needs these.
    """

    tokens: Tokens
    tally: Tally
    lengths: Sequence[int] = ()
    keys: Sequence[int] = ()


class Encoder(Protocol):
    """Turns files into tokens. Several threads may use it at once.

    Attributes:
        key: A text that changes whenever the same files would give other batches.
        dtype: The type of the tokens.
    """

    key: str
    dtype: np.dtype[Any]

    def encode_files(self, paths: Sequence[Path], skip: int) -> Generator[Encoded]:
        """Yields the files' batches, except for the first `skip`."""


@dataclasses.dataclass
class Record:
    """What the store knows of a shard.

    Attributes:
        digests: A digest of each file.
        pieces: For each piece, the fields of its `Summary`, and the time at which its
            file had last changed when that summary was known to be right.
        tally: What the encoder has counted.
        lengths: The lengths of the documents, if the encoder tells them.
        is_complete: Whether no further piece follows.
        keys: The hashes of the documents, if the encoder tells them.
    """

    digests: list[str]
    pieces: list[list[int]] = dataclasses.field(default_factory=list)
    tally: Tally = dataclasses.field(default_factory=dict)
    lengths: list[int] = dataclasses.field(default_factory=list)
    is_complete: bool = False
    keys: list[int] = dataclasses.field(default_factory=list)

    @property
    def summary(self) -> Summary:
        """The summary of all pieces."""
        return join_summaries(Summary(*piece[:-1]) for piece in self.pieces)


class Shard(NamedTuple):
    """Some files, with their tokens and the store's record of them."""

    paths: Sequence[Path]
    tokens: TokenSequence
    record: Record


def add_case(tally: Tally, kind: str, file: int, place: str, count: int = 1) -> None:
    """Counts cases of a kind, and keeps the place of the first."""
    before, file, place = tally.get(kind, (0, file, place))
    tally[kind] = before + count, file, place


def merge_tallies(shards: Iterable[Shard]) -> dict[str, tuple[int, Path, str]]:
    """Returns each kind's count in all shards, and the file and place of its first."""
    merged: dict[str, tuple[int, Path, str]] = {}
    for shard in shards:
        for kind, (count, file, place) in shard.record.tally.items():
            before, path, place = merged.get(kind, (0, shard.paths[file], place))
            merged[kind] = before + count, path, place
    return merged


def load_shards(
    inputs: Sequence[Path | TokenSpan],
    encoder: Encoder,
    root: Path,
    log: LogFn,
    announce: Callable[[dict[Path, int]], None] = lambda sizes: None,
) -> list[Shard]:
    """Returns the tokens of some files in their order, and encodes what is not stored.

    Args:
        inputs: Files to encode, and the tokens of files that need no encoding. The
            latter stay where they are, and are read once for their summary.
        encoder: Turns files into tokens.
        root: The directory of the data, in which the store lies.
        log: Receives the progress.
        announce: Is told the size of each file to be encoded, before that begins.

    Raises:
        DataError: If a file cannot be read or encoded, or the store not written.
    """
    folders = [place / "tokens" for place in rule.list_places(root)]
    with as_data_error("the data cannot be read"):
        stamps = rule.stamp_sources(
            x if isinstance(x, Path) else x.path for x in inputs
        )
        # A file of tokens counts as large, so that it is alone in its shard.
        sizes = (stamps[x].size if isinstance(x, Path) else SHARD_BYTES for x in inputs)
        groups = group_files(zip(inputs, sizes, strict=True))
        jobs = [Job(group, encoder, root, stamps) for group in groups]
    sources = [item for item in inputs if isinstance(item, Path)]
    pending = jobs
    for folder in filter(os.path.isdir, folders):
        rule.restrict_access(folder, sources)
        if pending:
            marks.mark_in_use(folder)
            pending = [job for job in pending if not job.find(folder)]
    if pending:
        unread = {path for job in pending for path in job.paths}
        announce({path: stamps[path].size for path in sources if path in unread})
        with as_data_error("the tokens cannot be cached", hint=rule.WRITE_HINT):
            folder = rule.make_entry(root, folders, sources)
        with as_data_error(f"{folder} cannot be written", hint=rule.WRITE_HINT):
            try:
                _run_jobs(pending, folder, log)
            finally:
                # This comes last, as the work may find that files were only renamed.
                inventory.warn_of_stale(folder.parent, log)
    return [job.shard for job in jobs]


def group_files[T](sizes: Iterable[tuple[T, int]]) -> Iterator[list[T]]:
    """Yields the files of each shard, given each file with its size in bytes."""
    group, group_bytes = list[T](), 0
    for item, size in sizes:
        # A large file gets a shard of its own, which new files beside it leave valid.
        if group and max(size, group_bytes) >= SHARD_BYTES:
            yield group
            group, group_bytes = [], 0
        group.append(item)
        group_bytes += size
    if group:
        yield group


def _run_jobs(jobs: Sequence[Job], folder: Path, log: LogFn) -> None:
    """Completes the shards on all cores, together with any other hosts."""
    by_key, stop = {job.key: job for job in jobs}, threading.Event()
    if (total_bytes := sum(job.num_bytes for job in jobs)) >= MIN_REPORTED_BYTES:
        count = format_count(sum(len(job.paths) for job in jobs), "file")
        size = format_bytes(total_bytes)
        # A note would show a bucket's local copy as its URL, where nothing is written.
        place = "this host's cache" if is_copy(folder) else folder
        log(f"preparing the tokens of {count}, {size}, in {place} {FIRST_RUN}")

    def report() -> None:
        done = format_bytes(sum(job.num_bytes for job in jobs if job.is_done))
        count = sum(job.num_tokens for job in jobs)
        log(f"{count:,} tokens so far; files of {done} are complete")

    def work(key: str, waits: bool) -> None:
        try:
            # Another host may have finished the shard, also while this one waited.
            if not by_key[key].find(folder):
                with files.hold_claim(folder, key, waits=waits):
                    if not by_key[key].find(folder):
                        by_key[key].prepare(folder, stop)
        except BlockingIOError, _StoppedError:
            pass
        except BaseException:
            stop.set()
            raise

    with repeat_in_background(report, REPORT_SECONDS, ignore=OSError):
        try:
            # The first pass leaves out the shards that another host has claimed. The
            # second waits for them, and takes over from a host that has died.
            for waits in (False, True):
                keys = [key for key, job in by_key.items() if not job.is_done]
                action = functools.partial(work, waits=waits)
                map_in_background(action, keys, count_cores())
        finally:
            stop.set()  # The threads must not go on after Ctrl-C.


class _StoppedError(Exception):
    """Ends a thread's work on a shard, because that on another shard has failed."""


class Job:
    """Finds or makes the tokens of one shard, which it then has as `shard`."""

    shard: Shard

    def __init__(
        self,
        group: list[Any],
        encoder: Encoder,
        root: Path,
        stamps: dict[Path, rule.Stamp],
    ) -> None:
        """Takes a `group` of paths, or of the one `TokenSpan` in a file of tokens."""
        self._encoder, self.num_tokens, self.is_done = encoder, 0, False
        if isinstance(first := group[0], TokenSpan):
            self.paths, self._own = [first.path], [first]
            self._settings: object = first.dtype.str, first.offset
        else:
            self.paths, self._own = group, []
            self._settings = encoder.key, [*map(get_suffix, group)]
        self._stamps = {path: stamps[path] for path in self.paths}
        self.num_bytes = sum(stamps[path].size for path in self.paths)
        names = [os.path.relpath(path, root) for path in self.paths]
        self.key = self._make_key(names, [*map(tuple, self._stamps.values())])

    def find(self, folder: Path) -> bool:
        """Takes the shard from the store if it is there, without reading any tokens."""
        if record := _read_record(folder, self.key):
            pieces = zip(self.list_pieces(folder, record), record.pieces, strict=True)
            if self._own or all(_stat_piece(x) == facts[-1] for x, facts in pieces):
                self._finish(folder, record)
        return self.is_done

    def prepare(self, folder: Path, stop: threading.Event) -> None:
        """Reads the shard, and encodes the pieces that the store lacks."""
        if self._own:
            blocks = self._watch(TokenSequence(self._own).iter_blocks(), stop)
            summary = join_summaries(map(summarize, blocks))
            record = Record([f"{summary.checksum:016x}"], [[*summary, 0]])
        else:
            record = self._resume(folder)
            content = self._make_key(record.digests)
            rule.write_origin(folder / f"{self.key}.origin", content, self._stamps)
            skip = BATCHES_PER_PIECE * len(record.pieces)
            with contextlib.closing(
                self._encoder.encode_files(self.paths, skip)
            ) as rest:
                while not record.is_complete:
                    self._add_piece(folder, record, rest, stop)
        self._write(folder, self.key, record)
        self._finish(folder, record)

    def _resume(self, folder: Path) -> Record:
        """Returns the record of the pieces so far, or an empty one after damage."""
        empty = Record([*map(digest_file, self.paths)])
        record = _read_record(folder, self._make_key(empty.digests)) or empty
        pieces = self.list_pieces(folder, record)
        for piece, facts in zip(pieces, record.pieces, strict=True):
            if (ctime_ns := _stat_piece(piece)) != facts[-1]:
                # The store may only have been copied, so the tokens decide.
                blocks = TokenSequence([piece] if ctime_ns else []).iter_blocks()
                if (
                    not ctime_ns
                    or [*join_summaries(map(summarize, blocks))] != facts[:-1]
                ):
                    return empty
                facts[-1] = ctime_ns
        self.num_tokens = record.summary.size
        return record

    def _add_piece(
        self,
        folder: Path,
        record: Record,
        rest: Iterator[Encoded],
        stop: threading.Event,
    ) -> None:
        """Stores the next batches as a piece, and adds it to the record."""

        def take_tokens() -> Iterator[Tokens]:
            for batch in itertools.islice(rest, BATCHES_PER_PIECE):
                record.lengths += batch.lengths
                record.keys += batch.keys
                for kind, (count, file, place) in batch.tally.items():
                    add_case(record.tally, kind, file, place, count)
                yield batch.tokens

        key, summaries = self._make_key(record.digests), []
        path = folder / f"{key}-{len(record.pieces)}.tokens"
        with files.open_atomic(path) as file:
            for tokens in self._watch(take_tokens(), stop):
                file.write(tokens.astype(self._encoder.dtype).tobytes())
                summaries.append(summarize(tokens))
            self._check_unchanged()
        record.pieces.append([*join_summaries(summaries), path.stat().st_ctime_ns])
        record.is_complete = len(summaries) < BATCHES_PER_PIECE
        self._write(folder, key, record)

    def _watch(
        self, blocks: Iterable[Tokens], stop: threading.Event
    ) -> Iterator[Tokens]:
        """Passes on blocks of tokens and counts them, unless the work is to stop."""
        for tokens in blocks:
            if stop.is_set():
                raise _StoppedError
            self.num_tokens += len(tokens)
            yield tokens

    def _write(self, folder: Path, key: str, record: Record) -> None:
        self._check_unchanged()
        seals.write_sealed_json(folder / f"{key}.json", vars(record))

    def _finish(self, folder: Path, record: Record) -> None:
        tokens = TokenSequence(self.list_pieces(folder, record))
        self.shard = Shard(self.paths, tokens, record)
        self.num_tokens, self.is_done = len(tokens), True

    def list_pieces(self, folder: Path, record: Record) -> list[TokenSpan]:
        """Returns the pieces that a record describes, including empty ones."""
        key, dtype = self._make_key(record.digests), self._encoder.dtype
        return self._own or [
            TokenSpan(folder / f"{key}-{index}.tokens", dtype, 0, facts[0])
            for index, facts in enumerate(record.pieces)
        ]

    def _make_key(self, *parts: object) -> str:
        return seals.make_cache_key(ascii([FORMAT, self._settings, parts]).encode())

    def _check_unchanged(self) -> None:
        with as_data_error("the data cannot be read"):
            stamps = {path: rule.stamp_file(path) for path in self.paths}
        for path, now in stamps.items():
            # A new mode or hard link moves the time of change, and does no harm.
            if now != self._stamps[path]._replace(ctime_ns=now.ctime_ns):
                raise DataError(f"{path} has changed while it was read: start again")


def _stat_piece(piece: TokenSpan) -> int | None:
    """Returns when a stored piece last changed, or None if it is missing or cut."""
    with contextlib.suppress(OSError):
        status = piece.path.lstat()
        is_whole = status.st_size == piece.size * piece.dtype.itemsize
        if is_whole and stat.S_ISREG(status.st_mode):
            return status.st_ctime_ns
    return None


def _read_record(folder: Path, key: str) -> Record | None:
    with contextlib.suppress(*rule.READ_ERRORS):
        return Record(**seals.read_sealed_json(folder / f"{key}.json"))
    return None
