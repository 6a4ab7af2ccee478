"""Opens `data text`: finds its files, has them tokenized, and holds some text out.

A scheme names one or more *sources* to train on, and perhaps held-out files. The files
of each become shards in the store of tokens, which tokenizes only those that it lacks.
No token stays in memory: the vocabulary's size, the warnings and the fingerprint all
follow from the short record that the store keeps of each shard.

The shards of a source are then joined into one sequence, from which a held-out fraction
is cut unless the scheme names held-out files. The sources' sizes and weights give the
order of the windows.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary.data import Text, find_unweighted_step
from diamond.dsl.vocabulary.phases import DataLength, Epochs, Percent, Scheduled
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.corpus import remote_shards, store, store_index
from diamond.runtime.core.data.corpus.cases import report_cases
from diamond.runtime.core.data.corpus.dataset import TextDataset
from diamond.runtime.core.data.corpus.default_text import (
    name_standard_library,
    read_passages,
    read_standard_library,
    save_standard_library,
)
from diamond.runtime.core.data.corpus.encoder import (
    TextEncoder,
    Vocabulary,
    read_vocabulary,
)
from diamond.runtime.core.data.corpus.first_start import warn_of_long_start
from diamond.runtime.core.data.corpus.held_out import check_length
from diamond.runtime.core.data.corpus.markup import check_markup
from diamond.runtime.core.data.corpus.order import Weight
from diamond.runtime.core.data.corpus.places import SourcePlaces
from diamond.runtime.core.data.corpus.read_ahead import read_windows
from diamond.runtime.core.data.corpus.sequence import (
    BLOCK_TOKENS,
    TokenSequence,
    TokenSpan,
    join_sequences,
    join_summaries,
    summarize,
)
from diamond.runtime.core.data.corpus.sources import (
    find_corpora,
    find_input,
    make_encoder,
)
from diamond.runtime.core.data.corpus.stream import count_windows
from diamond.runtime.core.data.corpus.token_files import MAX_VOCAB_SIZE
from diamond.runtime.core.data.dataset import CONTENTS_KEY, Fingerprint
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import make_digest_key
from diamond.runtime.failures import DataError

# Checkpoints record the digests of up to this many files, to name one that has changed.
MAX_LISTED_FILES = 4096
# This key of `inputs.json` marks a run on files of tokens that has no tokenizer.
UNKNOWN_TOKENS = "unknown_tokens"


class _Corpus(NamedTuple):
    """The shards of one source, or of one held-out text."""

    shards: Sequence[store.Shard]
    token_files: Sequence[TokenSpan] = ()
    # A fingerprint has this path in place of that of the default text's cached file.
    alias: Path | None = None
    versions: remote_shards.Versions | None = None

    @property
    def tokens(self) -> TokenSequence:
        return join_sequences(shard.tokens for shard in self.shards)

    @property
    def paths(self) -> list[Path]:
        return [path for shard in self.shards for path in shard.paths]


def open_text(config: Text, options: ReadOptions, context: int) -> TextDataset:
    """Opens a corpus, and tokenizes those of its files that the store lacks.

    Args:
        config: The files, the tokenizer, the batch size and what to hold out.
        options: Their seed decides the order of the windows.
        context: Tokens per window.

    Raises:
        DataError: If no file matches, a file is no text, or the corpus is too short.

    Example:
        >>> data = open_text(Text(batch=2), ReadOptions(), context=16)
        >>> batch = data.batch_at(0)
        >>> batch["x"].shape, (batch["x"][:, 1:] == batch["y"][:, :-1]).all().item()
        ((2, 16), True)
    """
    vocabulary = read_vocabulary(options.root, config.tokenizer, config.separator)
    places = SourcePlaces(config, options, context)
    sources, held_out = _open_corpora(config, vocabulary, options, places)
    corpora = [*sources.values(), *held_out.values()]
    shards = [shard for corpus in corpora for shard in corpus.shards]
    saved: dict[str, object] = {}
    if vocabulary.tokenizer is not None:
        saved = {"tokenizer": vocabulary.definition, "separator": vocabulary.separator}
    vocab_size = _find_vocab_size(shards, vocabulary)
    if not saved and any(corpus.token_files for corpus in corpora):
        _check_without_tokenizer(corpora, vocab_size, options)
        saved = {UNKNOWN_TOKENS: True}
    masks_documents = report_cases(shards, config, options)

    unit, train = "tokens" if saved else "bytes", {}
    texts = {name: corpus.tokens for name, corpus in held_out.items()}
    for name, text in texts.items():
        check_length(text, context, f"the held-out text{_quote(name)}", unit)
    fraction = config.held_out if isinstance(config.held_out, int | float) else 0.0
    for name, corpus in sources.items():
        check_length(corpus.tokens, context, f"the text{_quote(name)}", unit, fraction)
        train[name], rest = places.split(name, corpus.shards, fraction)
        texts |= {name: rest} if fraction else {}
    weights = _convert_weights(config, train, context, options)
    fingerprint = _make_fingerprint(corpora, saved, options.root)
    digests = {**fingerprint.digests, **_describe_shares(config, weights)}
    return TextDataset(
        train,
        texts,
        places.make_order([*weights.values()]),
        context,
        batch_size=config.batch,
        seed=options.seed,
        fingerprint=replace(fingerprint, digests=digests, places=places),
        num_classes=vocab_size,
        separator=vocabulary.separator if masks_documents else None,
    )


def _quote(name: str) -> str:
    return name and f" `{name}`"


def _open_corpora(
    config: Text, vocabulary: Vocabulary, options: ReadOptions, places: SourcePlaces
) -> tuple[dict[str, _Corpus], dict[str, _Corpus]]:
    """Returns the sources and the held-out files by name. An only one is named ""."""
    sources, held_out = find_corpora(config, options)
    for name, (paths, _) in sources.items():
        paths[:] = places.sort_files(name, paths)
    train, rest = (
        {
            name: _open_files(*each, config, vocabulary, options)
            for name, each in found.items()
        }
        for found in (sources, held_out)
    )
    return train or {"": _open_default(vocabulary, options)}, rest


def _open_default(vocabulary: Vocabulary, options: ReadOptions) -> _Corpus:
    if vocabulary.tokenizer is None:
        text = read_standard_library()
        record = store.Record([], [[*summarize(text), 0]])
        return _Corpus([store.Shard([], TokenSequence([text]), record)])
    encoder = TextEncoder(vocabulary, read_passages, "default", begins_documents=False)
    path = save_standard_library(options.root)
    shards = store.load_shards([path], encoder, options.root, options.log)
    return _Corpus(shards, alias=name_standard_library(options.root))


def _open_files(
    paths: list[Path],
    field: str | None,
    config: Text,
    vocabulary: Vocabulary,
    options: ReadOptions,
) -> _Corpus:
    """Opens files of text or of tokens, or stores. Records have text in `field`."""
    root, log = options.root, options.log
    begins = not options.rules.omits_first_tokens
    encoder = make_encoder(vocabulary, config, field, begins_documents=begins)
    if stores := [path for path in paths if path.suffix == store_index.SUFFIX]:
        if stores != paths:
            fact = f"`files` matches other files besides the store {stores[0]}"
            raise DataError(
                f"{fact}: name only the store, and give text its own source"
            )
        shards = [x for path in paths for x in store_index.read_shards(path, encoder)]
        if connected := remote_shards.connect_store(shards, options.remote):
            versions = remote_shards.Versions(connected, options.remote)
            return _Corpus(connected, versions=versions)
        store_index.check_pieces(shards, root)
        return _Corpus(shards)

    def announce(sizes: Mapping[Path, int]) -> None:
        warn_of_long_start(sizes, vocabulary.tokenizer is not None, log)

    if spans := remote_shards.find_remote_tokens(paths, options.remote):
        has_tokenizer = vocabulary.tokenizer is not None
        shards = remote_shards.describe_shards(spans, options, has_tokenizer)
    else:
        inputs = [find_input(path, vocabulary, options) for path in paths]
        check_markup([x for x in inputs if isinstance(x, Path)], field, config)
        shards = store.load_shards(inputs, encoder, root, log, announce)
        spans = [span for span in inputs if isinstance(span, TokenSpan)]
    if spans and (separator := vocabulary.separator) is not None:
        text = TokenSequence(spans)[: 4 * BLOCK_TOKENS]
        [first] = read_windows(text, np.zeros(1, np.int64), len(text), MAX_VOCAB_SIZE)
        if separator not in first:
            warning = as_warning(
                f"the `separator`, token {separator:,}, is not among the first "
                f"{len(first):,} tokens of {spans[0].path}, and is not added to this "
                "file of tokens: name the token that ends its documents"
            )
            log(warning)
    return _Corpus(shards, spans)


def _find_vocab_size(shards: Sequence[store.Shard], vocabulary: Vocabulary) -> int:
    """Returns the number of classes, or raises `DataError` for an impossible token."""
    has_tokenizer, size = vocabulary.tokenizer is not None, vocabulary.size
    limit = size if has_tokenizer else MAX_VOCAB_SIZE
    for shard in shards:
        _, _, lowest, highest = shard.record.summary
        if lowest < 0 or highest >= limit:
            owner = "the `tokenizer`" if has_tokenizer else "a vocabulary"
            raise DataError(
                f"{shard.paths[0]} has the token {lowest or highest:,}, but those of "
                f"{owner} are from 0 to {limit - 1:,}: check that the file is intact, "
                "and set the `tokenizer` that made it"
            )
        size = max(size, highest + 1)
    return size


def _check_without_tokenizer(
    corpora: Sequence[_Corpus], vocab_size: int, options: ReadOptions
) -> None:
    """Checks a corpus with files of tokens whose tokenizer is unknown, and says so."""
    spans = {x.path: x for corpus in corpora for x in corpus.token_files}
    first = next(iter(spans.values()))
    advice = "set `tokenizer` to the one that made them"
    for corpus in corpora:
        names: Sequence[Path | str] = corpus.paths or ["the default corpus"]
        if texts := [name for name in names if name not in spans]:
            raise DataError(
                f"{texts[0]} has text, and {first.path} has tokens: {advice}, or "
                "narrow `files`"
            )
    if options.is_private or options.partition:
        # A single row, which may be private, would decide the size of the model.
        raise DataError(
            f"with `privacy` or `partition`, tokens need a known vocabulary: {advice}"
        )
    options.log(
        f"{first.path} has tokens of {8 * first.dtype.itemsize} bits, and the "
        f"vocabulary has {vocab_size:,}; the model can `sample` only if you {advice}"
    )


def _convert_weights(
    config: Text, train: Mapping[str, TokenSequence], context: int, options: ReadOptions
) -> dict[str, Weight]:
    """Returns each source's weight, with the lengths of its phases in steps."""
    epoch_rows = sum(count_windows(len(text), context) for text in train.values())

    def count_steps(length: int | Percent | None, start: int = 0) -> int | None:
        if isinstance(length, Percent):
            return length.count_steps(count_steps(options.steps) or 1)
        if not isinstance(length, DataLength):
            return length
        rows = (
            length.amount * epoch_rows
            if isinstance(length, Epochs)
            else length / context
        )
        return options.rules.place.count_steps(start, rows / config.batch)

    weights: dict[str, Weight] = {x.name: x.weight for x in config.sources} or {"": 1.0}
    for name, weight in weights.items():
        if isinstance(weight, Scheduled):
            phases: list[tuple[float, int | None]] = []
            for value, length in weight.phases:
                start = sum(steps or 0 for _, steps in phases)
                phases.append((value, count_steps(length, start)))
            weights[name] = Scheduled(tuple(phases))
    if (step := find_unweighted_step([*weights.values()])) is not None:
        raise DataError(
            f"no source has a `weight` above 0 after {step:,} steps: raise one"
        )
    return weights


def _describe_shares(config: Text, weights: Mapping[str, Weight]) -> dict[str, str]:
    """Returns the steps of the phases that are shares of the run, for its checkpoints.

    Another `train.steps` changes them, and with them the batches of past steps. The
    text of `data` stays the same, so a resumed run would not notice it otherwise.
    """
    return {
        f"steps in the phases of source `{source.name}`": ", ".join(
            str(length) for _, length in converted.phases[:-1]
        )
        for source in config.sources
        if isinstance(source.weight, Scheduled)
        and isinstance(converted := weights[source.name], Scheduled)
        and any(isinstance(length, Percent) for _, length in source.weight.phases)
    }


def _make_fingerprint(
    corpora: Sequence[_Corpus], saved: Mapping[str, object], root: Path
) -> Fingerprint:
    """Identifies a corpus by its tokens, so that files may be renamed or converted."""
    summaries = [
        join_summaries(shard.record.summary for shard in corpus.shards)[:2]
        for corpus in corpora
    ]
    digest = hashlib.sha256(repr(summaries).encode()).hexdigest()
    checksums = {}
    if sum(len(corpus.paths) for corpus in corpora) <= MAX_LISTED_FILES:
        checksums = {
            make_digest_key(corpus.alias or path, root): each[:8]
            for corpus in corpora
            for shard in corpus.shards
            for path, each in zip(shard.paths, shard.record.digests, strict=True)
        }
    versions = {x.versions.key: x.versions for x in corpora if x.versions}
    return Fingerprint({CONTENTS_KEY: digest}, checksums, versions, preprocessing=saved)
