"""Resumes each source of a corpus from the position that a checkpoint has recorded.

Files that a source has gained are put after the others, whatever their names. The text
that the run knows is then the beginning of the new text, which its checksum confirms.
The held-out chunks stay where they were, and all added text is for training.
"""

import hashlib
import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from diamond.dsl.vocabulary.data import Text
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.corpus import held_out, sequence, store
from diamond.runtime.core.data.corpus.order import Mixture, Weight
from diamond.runtime.core.data.corpus.stream import Stream
from diamond.runtime.core.data.options import ReadOptions

_GROWN = (
    "the text{} has gained {:,} tokens, which join this epoch; the run keeps its place "
    "and its held-out text"
)
_LOST = "the text{} or its held-out part is not as before, so the run may repeat text"
_NEW = "the text{} counts as new, so the run takes all of it to be unread"


class TextChecksum(NamedTuple):
    """The length and the checksum by which a text is recognized."""

    num_tokens: int
    checksum: int


class HeldOutSplit(NamedTuple):
    """The arguments with which `split_text` chose the held-out chunks.

    It chose them among the first `num_tokens`, which were then the whole text.
    """

    num_tokens: int
    context: int
    fraction: float
    is_unbounded: bool = False

    def apply(
        self, text: sequence.TokenSequence
    ) -> tuple[sequence.TokenSequence, sequence.TokenSequence]:
        """Splits those first tokens into the text to train on and the held-out text."""
        return held_out.split_text(
            text,
            context=self.context,
            fraction=self.fraction,
            is_unbounded=self.is_unbounded,
        )


class StreamPlace(NamedTuple):
    """A stream over `num_tokens` of training text that has given `num_read` windows."""

    num_tokens: int
    context: int
    seed: int
    num_read: int = 0


class SourcePlace(NamedTuple):
    """What a checkpoint records of one source.

    The inner records are stored as lists, so their fields must keep their order.

    Attributes:
        name: The source's first name, which decides its order even once it is renamed.
        files: A short digest of each file's path, in the order of their text.
        text: The number of all its tokens, and their checksum.
        split: How its held-out text was chosen.
        streams: Each stream so far, of which the last is being read.
    """

    name: str
    files: tuple[str, ...]
    text: TextChecksum
    split: HeldOutSplit
    streams: tuple[StreamPlace, ...]

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> SourcePlace:
        """Reads what `to_json` has returned."""
        return cls(
            name=fields["name"],
            files=tuple(fields["files"].split()),
            text=TextChecksum(*fields["text"]),
            split=HeldOutSplit(*fields["split"]),
            streams=tuple(StreamPlace(*stream) for stream in fields["streams"]),
        )

    def to_json(self) -> dict[str, Any]:
        """Returns the place as a checkpoint stores it."""
        return {
            "name": self.name,
            "files": " ".join(self.files),
            "text": list(self.text),
            "split": list(self.split),
            "streams": [list(stream) for stream in self.streams],
        }


class SourcePlaces:
    """The places of a corpus's sources. Its methods are called from top to bottom.

    Attributes:
        has_new_split: Whether text that was trained on may now be held out.
        has_lost_place: Whether a source no longer begins with its former text.
    """

    def __init__(self, config: Text, options: ReadOptions, context: int) -> None:
        self._batch = config.batch
        self._options = options
        self._context = context
        saved = options.rules.place.sources
        # A source that the scheme has dropped stays here, since it may come back.
        self._places = {
            name: SourcePlace.from_json(fields) for name, fields in saved.items()
        }
        self._names = [source.name for source in config.sources] or [""]
        self._files: dict[str, list[str]] = {}
        self.has_new_split = self.has_lost_place = False

    def sort_files(self, name: str, paths: list[Path]) -> list[Path]:
        """Returns a source's files, with any added ones last."""
        keys = {bytes(path.relative_to(self._options.root)): path for path in paths}
        files = {hashlib.sha256(k).hexdigest()[:16]: path for k, path in keys.items()}
        # A source may have had another name, as when `files` became one of `sources`.
        dropped = [x for x in self._places if x not in self._names]
        for former in [name] if name in self._places else dropped:
            known = self._places[former].files
            if known and files.keys() >= {*known}:
                self._places[name] = self._places.pop(former)
                files = {digest: files[digest] for digest in known} | files
                break
        self._files[name] = [*files]
        return [*files.values()]

    def split(
        self, name: str, shards: Sequence[store.Shard], fraction: float
    ) -> tuple[sequence.TokenSequence, sequence.TokenSequence]:
        """Returns a source's text to train on, and its held-out `fraction`."""
        options = self._options
        context = self._context
        label = name and f" `{name}`"
        old = self._places.get(name)
        files = tuple(self._files.get(name, ()))
        text = sequence.join_sequences(shard.tokens for shard in shards)
        streams = list(old.streams) if old else []
        has_old_text = old and _summarize_start(shards, old.text.num_tokens) == old.text

        is_kept = False
        if old and has_old_text and old.split.fraction == fraction:
            split = old.split
            train, rest = split.apply(text[: split.num_tokens])
            train = sequence.join_sequences([train, text[split.num_tokens :]])
            # A longer context may not fit into the parts any more.
            is_kept = min(len(train), len(rest or train)) > context
            if is_kept and (num_added := len(text) - old.text.num_tokens):
                options.log(_GROWN.format(label, num_added))

        if old and not is_kept:
            self.has_lost_place = True
            self.has_new_split |= fraction > 0  # Even other files may overlap the old.
            # Other files with about as many tokens probably have the same text.
            is_alike = math.isclose(len(text), old.text.num_tokens, rel_tol=0.01)
            if has_old_text or is_alike or set(files) & set(old.files):
                options.log(as_warning(_LOST.format(label)))
            else:
                options.log(_NEW.format(label))
                streams = []
        if not is_kept:
            split = HeldOutSplit(len(text), context, fraction)
            train, rest = split.apply(text)

        unread = StreamPlace(num_tokens=len(train), context=context, seed=options.seed)
        if not is_kept:
            # A corrected text may have its old order, so the stream goes on.
            tokens_read = sum(stream.context * stream.num_read for stream in streams)
            streams = [unread._replace(num_read=tokens_read // context)]
        elif streams[-1]._replace(num_read=0) != unread:
            streams.append(unread)
        self._places[name] = SourcePlace(
            name=old.name if old else name,
            files=files,
            text=_summarize_start(shards, len(text)),
            split=split,
            streams=tuple(streams),
        )
        return train, rest

    def make_order(self, weights: Sequence[Weight]) -> Mixture:
        """Returns the order in which all sources go on."""
        place = self._options.rules.place
        own = [self._places[name] for name in self._names]
        streams = [*map(self._open_stream, own)]
        self._order = order = Mixture(streams, weights, self._batch, self._options.seed)
        if place.sources:
            order.resume(place.next_batch, [x.streams[-1].num_read for x in own])
        # Served runs, and those of earlier formats, know only their batches' sizes.
        elif len(place.sizes) > 1:
            tokens = order.deal_rows(0, 0)
            for (first, rows, context), (stop, _, _) in pairwise(place.sizes):
                dealt = order.deal_rows(stop, rows) - order.deal_rows(first, rows)
                tokens += dealt * context
            order.resume(place.sizes[-1].first, tokens // self._context)
        return order

    def describe(self, index: int) -> dict[str, Any]:
        """Returns `Place.sources`, as they are before the batch with an index."""
        places = dict(self._places)
        for name, rows in zip(self._names, self._order.count_rows(index), strict=True):
            *earlier, last = places[name].streams
            last = last._replace(num_read=max(rows, 0))
            places[name] = places[name]._replace(streams=(*earlier, last))
        return {name: place.to_json() for name, place in places.items()}

    def _open_stream(self, place: SourcePlace) -> Stream:
        former: tuple[Stream, int] | None = None
        for size, context, seed, num_read in place.streams:
            stream = Stream(place.name, size, context, seed)
            if former:
                stream.follow(*former)
            former = stream, num_read
        return stream


def _summarize_start(shards: Sequence[store.Shard], size: int) -> TextChecksum:
    """Returns the number and the checksum of the first tokens, up to `size` of them."""
    parts = []
    for shard in shards:
        if len(shard.tokens) <= size:
            parts.append(shard.record.summary)
        elif size > 0:  # Small files share a shard, so an added one may have joined it.
            parts += map(sequence.summarize, shard.tokens[:size].iter_blocks())
        size -= len(shard.tokens)
    summary = sequence.join_summaries(parts)
    return TextChecksum(num_tokens=summary.size, checksum=summary.checksum)
