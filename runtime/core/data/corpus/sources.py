"""Chooses the files of a corpus and their encoder, for a run and for `tokenize`."""

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from diamond.dsl.vocabulary.data import Text, TextSource
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.corpus import documents, token_files
from diamond.runtime.core.data.corpus.encoder import TextEncoder, Vocabulary, cut_record
from diamond.runtime.core.data.corpus.sequence import TokenSequence, TokenSpan
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import find_files
from diamond.runtime.core.data.patterns import drop_side_files
from diamond.runtime.failures import DataError

NUM_PROBED_DOCUMENTS = 100
MAX_FINAL_ZEROS = 4096  # No text has so many equal tokens in a row.
# These are the files of each source, and the field that has their records' text.
Files = dict[str, tuple[list[Path], str | None]]


def find_corpora(config: Text, options: ReadOptions) -> tuple[Files, Files]:
    """Returns the sources and the held-out files by name, and opens none of them."""
    root = options.root

    def find(terms: str | Sequence[TextSource]) -> Files:
        if not isinstance(terms, str):
            return {
                x.name: (find(x.files)[""][0], x.field or config.field) for x in terms
            }
        paths = drop_side_files(find_files(root, terms, skips_hidden=True))
        return {"": (paths, config.field)}

    # All patterns are checked before any file is tokenized, which may take hours.
    sources = find(config.files or config.sources)
    held_out = {} if isinstance(config.held_out, int | float) else find(config.held_out)
    trained = {path for paths, _ in sources.values() for path in paths}
    if shared := trained & {path for paths, _ in held_out.values() for path in paths}:
        raise DataError(f"{min(shared)} is also held out: narrow `files`")
    owners = Counter(path for paths, _ in sources.values() for path in paths)
    if config.held_out and not held_out and max(owners.values(), default=0) > 1:
        raise DataError(
            f"{owners.most_common(1)[0][0]} is in two sources, so one would train on "
            "what the other holds out: narrow their `files`, or hold out other files"
        )
    return sources, held_out


def find_input(
    path: Path, vocabulary: Vocabulary, options: ReadOptions
) -> Path | TokenSpan:
    """Returns a local file's tokens, or its path if it must go through the encoder."""
    if (span := token_files.find_tokens(path)) is None:
        return path
    end = TokenSequence([span[max(span.size - MAX_FINAL_ZEROS, 0) :]]).to_array()
    if len(end) == MAX_FINAL_ZEROS and not end.any():
        warning = as_warning(
            f"{path} ends in at least {MAX_FINAL_ZEROS:,} zeros, which are learned as "
            "tokens: if the program that wrote it was interrupted, write it again"
        )
        options.log(warning)
    has_separator = None not in (vocabulary.tokenizer, vocabulary.separator)
    if has_separator and token_files.has_index(path):
        first = itertools.islice(token_files.read_indexed(span), NUM_PROBED_DOCUMENTS)
        lists = [document.tokens or [] for document in first if document.is_last]
        # Documents that all end alike have an end token, even if the user names
        # another.
        has_ends = len({tokens[-1] for tokens in lists}) <= 1
        if not has_ends and all(vocabulary.separator not in x for x in lists):
            return path
    return span


def make_encoder(
    vocabulary: Vocabulary,
    config: Text,
    field: str | None,
    *,
    begins_documents: bool = True,
) -> TextEncoder:
    """Returns the encoder of one source."""
    drops = config.invalid == "drop"
    has_blank_lines = vocabulary.separator is None and config.between != "nothing"

    def read(path: Path) -> Iterator[documents.Passage]:
        if token_files.has_index(path) and (span := token_files.find_tokens(path)):
            return token_files.read_indexed(span)
        if documents.has_records(path, field):
            whole = documents.read_records(
                path, field or documents.DEFAULT_FIELD, drops
            )
            whole = map(_add_blank_line, whole) if has_blank_lines else whole
            return (part for x in whole for part in cut_record(x))
        needs_utf8 = vocabulary.tokenizer is not None
        return documents.read_plain(path, needs_utf8=needs_utf8)

    how = repr((field, drops))
    return TextEncoder(
        vocabulary,
        read,
        how,
        begins_documents=begins_documents,
        splits=config.split_files,
        has_blank_lines=has_blank_lines,
    )


def _add_blank_line(passage: documents.Passage) -> documents.Passage:
    """Ends a record's text with a blank line, which parts it from the next."""
    if not passage.is_last or passage.tokens:
        return passage
    text = passage.text.removesuffix(b"\n").removesuffix(b"\n")
    return passage._replace(text=text + b"\n\n")
