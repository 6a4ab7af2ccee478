"""Opens token shards in a bucket with a bounded number of requests.

A store of Diamond's has an index, which tells all that a start must know. The files of
other programs have none, and may be too many to look at. So a sample of them is opened,
and if those agree on their header's length and their tokens' type, the others are taken
to be alike. Each is checked when it is first read. Such a file is identified by its
ETag, since a checksum would take all of its tokens.
"""

import functools
import hashlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from diamond.runtime.base.storage.bucket_paths import show_urls
from diamond.runtime.base.system.background import map_in_background, run_in_background
from diamond.runtime.base.system.waits import wait_for_bucket
from diamond.runtime.core.data.blocks import BlockChecksums
from diamond.runtime.core.data.corpus.sequence import (
    TokenSequence,
    TokenSpan,
    summarize,
)
from diamond.runtime.core.data.corpus.store import Record, Shard
from diamond.runtime.core.data.corpus.store_index import REPEAT
from diamond.runtime.core.data.corpus.token_files import (
    MAX_VOCAB_SIZE,
    find_tokens,
    read_local,
)
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.remote import NUM_REQUESTS, Remote
from diamond.runtime.failures import DataError

NUM_SAMPLED_FILES = 32
SAMPLED_TOKENS = 2**15  # The start checks so many tokens of each sampled file.


class Versions(BlockChecksums):
    """The versions of a store's objects, which a resumed run compares with its own.

    They are no part of the run's identity, so that the store may move to a disk.

    Attributes:
        key: Their name in a run's records. A store that has grown gets another, and so
            does a copy, whose objects may have other ETags.
    """

    def __init__(self, shards: Sequence[Shard], remote: Remote) -> None:
        self._paths = [piece.path for shard in shards for piece in _list_pieces(shard)]
        super().__init__(shards[0].paths[0], len(self._paths))
        names = show_urls(" ".join(map(str, self._paths)))
        self.key = hashlib.sha256(names.encode()).hexdigest()
        for index, path in enumerate(self._paths):
            self.check(index, remote.files[path].tag.encode())

    def _describe_change(self, block_index: int) -> str:
        return f"{self._paths[block_index]} has been replaced since this run began"


def connect_store(shards: Sequence[Shard], remote: Remote) -> list[Shard]:
    """Returns a store's shards as they lie in a bucket, or none if they are local.

    Raises:
        DataError: If a piece is missing, or has another size than the index says.
    """

    def connect(piece: TokenSpan) -> TokenSpan:
        file = remote.files.get(piece.path)
        if file is None or file.size != piece.size * piece.dtype.itemsize:
            raise DataError(f"{piece.path} is missing or cut: copy it, or {REPEAT}")
        return replace(piece, fetch=file.fetch)

    if not any(x.path in remote.files for shard in shards for x in _list_pieces(shard)):
        return []
    return [
        shard._replace(tokens=TokenSequence(map(connect, _list_pieces(shard))))
        for shard in shards
    ]


def _list_pieces(shard: Shard) -> list[TokenSpan]:
    return [piece for piece in shard.tokens.spans if isinstance(piece, TokenSpan)]


def find_remote_tokens(paths: Sequence[Path], remote: Remote) -> list[TokenSpan]:
    """Returns the tokens of a source that consists of files of tokens in a bucket.

    For any other source, it returns none, and downloads what the disk still lacks.

    Raises:
        DataError: If a sampled file is damaged.
    """
    found: dict[Path, TokenSpan | None] = {}

    def inspect(path: Path) -> None:
        span = find_tokens(path, functools.partial(_read, remote))
        fetch = remote.files[path].fetch
        found[path] = None if span is None else replace(span, fetch=fetch)

    if all(path in remote.files for path in paths):
        paths = [path for path in paths if remote.files[path].size]
        _call_for_each(inspect, _choose_sample(paths))
        forms = {x and (x.path.suffix, x.dtype, x.offset) for x in found.values()}
        if len(forms) == 1 and (model := found[paths[0]]):
            for path in paths:
                if path not in found and (span := _presume_alike(path, model, remote)):
                    found[path] = span
        _call_for_each(inspect, [path for path in paths if path not in found])
        if None not in found.values():
            return [span for path in paths if (span := found[path])]
    download_files(paths, remote)
    return []


def download_files(paths: Sequence[Path], remote: Remote) -> None:
    """Downloads those of the files that are in a bucket, with their indices."""
    own = {*paths, *(path.with_suffix(".idx") for path in paths)}
    if missing := {x for x in remote.files if x in own or x.with_suffix("") in own}:
        remote.download(missing)


def _presume_alike(path: Path, model: TokenSpan, remote: Remote) -> TokenSpan | None:
    """Returns a file's tokens if they can be laid out like `model`, and reads none."""
    file = remote.files[path]
    size, rest = divmod(file.size - model.offset, model.dtype.itemsize)
    if rest or size <= 0 or path.suffix != model.path.suffix:
        return None
    is_checked = False

    def fetch(offset: int, count: int) -> bytes:
        nonlocal is_checked
        if not is_checked:
            _check_alike(path, model, remote)
            is_checked = True
        return file.fetch(offset, count)

    return replace(model, path=path, size=size, fetch=fetch)


def _check_alike(path: Path, model: TokenSpan, remote: Remote) -> None:
    """Raises `DataError` unless a file is intact, and is laid out like `model`."""
    read = functools.cache(functools.partial(_read, remote))

    # The width of bare tokens is guessed from many places, at a request for each. The
    # file's beginning is enough to confirm a width, so it first stands in for them all.
    def read_head(other: Path, offset: int, count: int) -> tuple[bytes, int]:
        return read(other, 0 if other == path else offset, count)

    spans = (find_tokens(path, each) for each in (read_head, read))
    if (model.dtype, model.offset) not in (x and (x.dtype, x.offset) for x in spans):
        raise DataError(
            f"{path} has another header or type of tokens than {model.path}: convert "
            "it, or give it a source of its own"
        )


def describe_shards(
    spans: Sequence[TokenSpan], options: ReadOptions, has_tokenizer: bool
) -> list[Shard]:
    """Returns a shard for each file, whose lowest and highest token are a sample's."""
    by_path = {span.path: span for span in spans}
    bounds: dict[Path, tuple[int, int]] = {}

    def sample(path: Path) -> None:
        [tokens] = TokenSequence([by_path[path][:SAMPLED_TOKENS]]).iter_blocks()
        _, _, lowest, highest = summarize(tokens)
        if not has_tokenizer:
            # The highest token decides the vocabulary, which must then leave room for
            # those that the sample has missed.
            declared = getattr(options.model, "vocabulary", None)
            room = declared or min(2 ** highest.bit_length(), MAX_VOCAB_SIZE)
            highest = max(highest, room - 1)
        bounds[path] = lowest, highest

    _call_for_each(sample, _choose_sample([*by_path]))
    shards = []
    for path, span in by_path.items():
        version = f"{options.remote.files[path].tag} {span.dtype.str} {span.offset}"
        digest = hashlib.sha256(version.encode()).hexdigest()[:16]
        facts = [span.size, int(digest, 16), *bounds.get(path, (0, 0)), 0]
        shards.append(Shard([path], TokenSequence([span]), Record([digest], [facts])))
    return shards


def _choose_sample(paths: Sequence[Path]) -> list[Path]:
    """Returns evenly spaced files, among them the first and the last."""
    places = np.linspace(0, len(paths) - 1, min(len(paths), NUM_SAMPLED_FILES))
    return [paths[round(place)] for place in places]


def _call_for_each(action: Callable[[Path], None], paths: Sequence[Path]) -> None:
    future = run_in_background(lambda: map_in_background(action, paths, NUM_REQUESTS))
    wait_for_bucket([future])
    future.result()


def _read(remote: Remote, path: Path, offset: int, count: int) -> tuple[bytes, int]:
    if file := remote.files.get(path):
        return file.fetch(offset, count), file.size
    return read_local(path, offset, count)
