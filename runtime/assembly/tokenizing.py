"""Tokenizes a corpus ahead of training, to a folder or bucket (`diamondc tokenize`).

Each source gets a *store* of tokens (`corpus/store_index.py`). A shard is fetched,
tokenized by a job of `corpus/store.py` in this host's cache, written to the store, and
deleted from the cache. The state of the work lies beside the store:

    NAME.shards/KEY     The *receipt* of a shard, which is written after its pieces.
    NAME.shards/files   The files of each shard, as of the last complete index.

Machines need no locks between them. Each takes every n-th shard, and whichever finds
all receipts at its end writes the index. Two that write the same name write the same
tokens, since a piece is named by its text and by the encoder's settings.
"""

import contextlib
import json
import shutil
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.wording import format_bytes, format_count
from diamond.dsl.vocabulary import Scheme, Text
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.bucket_paths import find_copies
from diamond.runtime.base.storage.caches import marks, rule, seals
from diamond.runtime.base.system.background import (
    map_in_background,
    repeat_in_background,
)
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.core.data.corpus import store, store_index
from diamond.runtime.core.data.corpus.cases import report_cases
from diamond.runtime.core.data.corpus.encoder import TextEncoder, read_vocabulary
from diamond.runtime.core.data.corpus.markup import check_markup
from diamond.runtime.core.data.corpus.sources import find_corpora, make_encoder
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import stat_file
from diamond.runtime.extensions.buckets.bucket import NUM_THREADS, Entry
from diamond.runtime.extensions.buckets.data_cache import list_named
from diamond.runtime.extensions.buckets.folders import Folder
from diamond.runtime.failures import SetupError, as_data_error, wrap_os_errors

# A tokenizer uses all cores by itself. With a second shard, they have work while the
# first is on the network.
SHARDS_AT_ONCE = 2


def write_stores(
    config: Text, root: Folder, out: Folder, part: slice, ending: str, log: NoteFn
) -> Iterator[dict[str, Any]]:
    """Tokenizes a part of each source's shards, and yields a report on each store.

    Args:
        config: Names the text and the tokenizer.
        root: The folder from which those names start.
        out: The folder of the stores.
        part: Selects this machine's shards.
        ending: Is appended to each store's name.
        log: Receives the progress, and the warnings that a run would give.

    Raises:
        DataError: If a run would refuse the text, or `out` has other tokens.
        SetupError: If a folder cannot be read or written.
    """
    # The same command finds the same folder, with the pieces of an unfinished shard.
    work = find_copies() / f"data-{_make_key(out.path, part, ending)}"
    with wrap_os_errors(f"{out.name} or {find_copies()} cannot be written"):
        work.mkdir(mode=0o700, parents=True, exist_ok=True)
        marks.mark_in_use(work, may_lock=False)
        with files.lock_directory(work):
            writer = _Writer(config, root, out, work, log)
            sources, held_out = find_corpora(config, writer.options)
            named = {name or "train": each for name, each in sources.items()}
            # No source's name has a hyphen, so these differ from all others.
            named |= {f"held-out-{k}".rstrip("-"): v for k, v in held_out.items()}
            for name, (paths, field) in named.items():
                if tokens := [
                    x for x in paths if x.suffix in store_index.TOKEN_SUFFIXES
                ]:
                    fact = f"`{name}` gets no store, since {tokens[0]} has tokens"
                    advice = "give any text a source of its own"
                    if tokens[0].suffix == store_index.SUFFIX:
                        advice = "to add to it, name the text again, as with `--set`"
                    log(as_warning(f"{fact}: {advice}"))
                else:
                    report = writer.write_store(name + ending, paths, field, part)
                    yield {"source": name, **report}
            writer.finish()


class _Writer:
    """Fills the stores of one scheme, with `work` as its room on the local disk.

    Attributes:
        options: Their root has the scheme's files. For a bucket, these are empty until
            they are fetched, which lets the same code as in a run choose among them.
    """

    def __init__(
        self, config: Text, root: Folder, out: Folder, work: Path, log: NoteFn
    ) -> None:
        self._config, self._bucket, self._out, self._work = (
            config,
            root.bucket,
            out,
            work,
        )
        self._root = work / root.path if root.bucket else root.path
        self.options = ReadOptions(self._root, log=log)
        self._entries: dict[Path, Entry] = {}
        if root.bucket:
            shutil.rmtree(self._root, ignore_errors=True)
            for name, entry in list_named(
                root.bucket, Scheme("s", data=config)
            ).items():
                self._entries[path := self._root / name] = entry
                path.parent.mkdir(parents=True, exist_ok=True)
                path.touch()
        self._fetch(name := config.tokenizer or "")
        self._vocabulary = read_vocabulary(self._root, name or None, config.separator)
        # Stores outside the root become the root of a run, which needs the tokenizer.
        if name and not out.path.is_relative_to(root.path):
            if out.read(name) not in (b"", data := (self._root / name).read_bytes()):
                raise SetupError(f"{out.name} has another {name}: choose another --out")
            out.write(name, data)

    def write_store(
        self, name: str, paths: list[Path], field: str | None, part: slice
    ) -> dict[str, Any]:
        """Adds this machine's shards to a store, and completes it if they were last."""
        out, index = self._out, name + store_index.SUFFIX
        encoder = make_encoder(self._vocabulary, self._config, field)
        if data := out.read(index):
            # A complete index stays in use until the next one is complete.
            store_index.parse_index(data, f"{out.name}/{index}", encoder)
        else:
            out.write(index, store_index.format_index(encoder, None))
        # A key leaves out `invalid`, so that no work is lost if a broken record near
        # the end makes the user set it.
        shards = {
            _make_key(encoder.settings, field, [(x, self._stat(x)[0]) for x in y]): y
            for y in self._group_files(name, paths)
        }
        receipts = self._read_receipts(name, shards)
        # Another machine may have copies with other times, so each judges its own part.
        pending = {
            key: names
            for key, names in [*shards.items()][part]
            if receipts.get(key, {}).get("stamp") != _make_key(*map(self._stat, names))
        }
        self._write_shards(name, pending, encoder, field)
        receipts |= self._read_receipts(name, {*pending, *shards.keys() - receipts})
        if not (num_missing := len(shards) - len(receipts)):
            out.write(f"{name}.shards/files", json.dumps([*shards.values()]).encode())
            data = store_index.format_index(encoder, [receipts[key] for key in shards])
            out.write(index, data)
            listed = store_index.read_shards(Path(index), encoder, data)
            report_cases(listed, self._config, self.options)
        count = sum(x[0] for each in receipts.values() for x in each["pieces"].values())
        return {"index": index, "tokens": count, "missing_shards": num_missing}

    def finish(self) -> None:
        """Deletes what is left in the cache, also of attempts that were killed."""
        for folder in filter(Path.is_dir, self._work.iterdir()):
            shutil.rmtree(folder)

    def _group_files(self, name: str, paths: list[Path]) -> list[list[str]]:
        """Returns the names of each shard's files.

        Files that the store has already stay in their shards, and added ones come last.
        The old tokens are then the start of the new, so that a run keeps its place.
        """
        rest = {path.relative_to(self._root).as_posix(): path for path in paths}
        listing = f"{name}.shards/files"
        with as_data_error(f"{listing} is damaged", store_index.DAMAGE, "delete it"):
            known = json.loads(self._out.read(listing) or "[]")
            groups = [[x for x in group if rest.pop(x, None)] for group in known]
        if lost := {x for group in known for x in group}.difference(*groups):
            subject = f"{self._out.name}/{name}{store_index.SUFFIX}"
            fact = f"{format_count(len(lost), 'file')}, such as {min(lost)}"
            # The sources of two schemes often have the same name, above all `train`.
            if not any(groups):
                raise SetupError(f"{subject} would lose {fact}: choose another --out")
            self.options.log(as_warning(f"{subject} loses {fact}"))
        added = store.group_files((x, self._stat(x)[0]) for x in rest)
        return [*filter(None, groups), *added]

    def _read_receipts(self, name: str, keys: Iterable[str]) -> dict[str, Any]:
        """Returns the receipts of those shards whose pieces are all in the store."""
        # Pieces are listed last, since they are written first.
        present = self._out.list_sizes(f"{name}.shards").keys() & keys
        sizes = self._out.list_sizes(name)
        receipts = {}

        def read(key: str) -> None:
            with contextlib.suppress(*store_index.DAMAGE):  # The shard is made again.
                receipt = json.loads(self._out.read(f"{name}.shards/{key}"))
                if receipt["bytes"].items() <= sizes.items():
                    receipts[key] = receipt

        map_in_background(read, [*present], NUM_THREADS)
        return receipts

    def _write_shards(
        self,
        name: str,
        shards: dict[str, list[str]],
        encoder: TextEncoder,
        field: str | None,
    ) -> None:
        """Tokenizes shards into a store, and tells how far that has come."""
        total = sum(self._stat(x)[0] for names in shards.values() for x in names)
        jobs: list[store.Job] = []
        stored = self._out.list_sizes(name)

        def report() -> None:
            done = format_bytes(sum(job.num_bytes for job in jobs if job.is_done))
            count = sum(job.num_tokens for job in jobs)
            self.options.log(
                f"{name}: {count:,} tokens so far; shards of {done} are complete, out "
                f"of {format_bytes(total)}"
            )

        def write(key: str) -> None:
            names, folder = shards[key], self._work / key
            stamp = _make_key(*map(self._stat, names))
            map_in_background(self._fetch, names, NUM_THREADS)
            stamps = rule.stamp_sources(self._root / x for x in names)
            # Of a bucket, only the files of single shards are ever at hand.
            check_markup([*stamps], field, self._config)
            jobs.append(job := store.Job([*stamps], encoder, self._root, stamps))
            folder.mkdir(exist_ok=True)
            job.prepare(folder, threading.Event())
            record = job.shard.record
            receipt: Any = {"stamp": stamp, "pieces": {}, "bytes": {}, "cases": {}}
            pieces = job.list_pieces(folder, record)
            for piece, facts in zip(pieces, record.pieces, strict=True):
                if data := piece.path.read_bytes():
                    # Even the same bytes may get a new ETag, which would stop all runs.
                    if stored.get(piece.path.name) != len(data):
                        self._out.write(f"{name}/{piece.path.name}", data)
                    receipt["pieces"][piece.path.name] = facts[:-1]
                    receipt["bytes"][piece.path.name] = len(data)
            for kind, (count, file, place) in record.tally.items():
                comma = ", " if place[:1].isalpha() else ""
                receipt["cases"][kind] = count, names[file] + comma + place
            self._out.write(f"{name}.shards/{key}", json.dumps(receipt).encode())
            shutil.rmtree(folder)
            for path in stamps.keys() & self._entries.keys():  # These were downloaded.
                path.unlink()

        self.options.log(f"{name}: {format_count(len(shards), 'shard')} to tokenize")
        with repeat_in_background(report, store.REPORT_SECONDS, ignore=OSError):
            map_in_background(write, [*shards], SHARDS_AT_ONCE)

    def _fetch(self, name: str) -> None:
        """Downloads a file, if it is in a bucket."""
        if self._bucket and (entry := self._entries.get(path := self._root / name)):
            self._bucket.download(str(Path(name)), entry, path)

    def _stat(self, name: str) -> tuple[int, object]:
        """Returns a file's size, and something that changes with its contents."""
        entry = self._entries.get(path := self._root / name)
        return (entry.size, entry.tag) if entry else stat_file(path)


def _make_key(*parts: object) -> str:
    return seals.make_cache_key(ascii(parts).encode())
