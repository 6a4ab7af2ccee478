"""Tokenizes conversations in small batches, and marks the tokens of the answers.

A conversation gives one *sequence* of tokens, or several if its answers need rows of
their own. A token of an answer, which the model should learn to predict, is stored as
`~token`, and so is negative. The store also keeps the length of each sequence, which is
negative if a further sequence of the same conversation follows.
"""

import bisect
import hashlib
import itertools
import json
import re
from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from tokenizers import Tokenizer

from diamond.runtime.base.storage.caches.seals import make_cache_key
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.corpus import store
from diamond.runtime.core.data.corpus.sequence import join_sequences, join_summaries
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.extensions.external_models.chats.files import (
    Chat,
    Invalid,
    Reading,
    read_chats,
)
from diamond.runtime.extensions.external_models.chats.template import (
    ChatTemplate,
    Crash,
)
from diamond.runtime.failures import DataError, as_data_error

# This number is part of the store's keys. Raise it whenever a change of the code gives
# other tokens, batches or counts for the same files.
FORMAT = 4
# The template gets this many conversations at once, and the store takes this many.
NUM_AT_ONCE, NUM_PER_BATCH = 100, 1000
# A tally tells this many causes of invalid conversations apart, and lists this many
# unread fields.
MAX_CAUSES, MAX_FIELDS = 5, 50
WARNINGS = {
    "cut": "are longer than a row, and lose their end: raise `context`",
    "dropped": "have no answer within a row, and are left out: raise `context`",
    "marked": "are marked as not to be learned, by a field such as `label` or "
    "`weight`, and are left out",
    "special": "spell a special token in a message, which the model reads as that "
    "token; the loss stays on the answers",
    "lost": "have a message or `tools` that the template leaves out: set `template`",
    "shortened": "have an answer whose reasoning or other text the template leaves "
    "out, so that it is not learned: set `template` or `variables`, or move the "
    "reasoning into `content`, between `<think>` and `</think>`",
    "results": "have a tool's result inside an answer, where it is learned",
    "empty": "have an empty answer, from which the model learns to say nothing",
    "endless": "have an answer without an end token, so the model does not learn to "
    "stop: set `template`, or `eos_token` in `tokenizer_config.json`",
    "invalid": "are invalid for other reasons, and are left out",
}
SPLIT = (
    "have earlier answers that the template shortens, as by removing their reasoning, "
    "so each is learned from a copy of the conversation that ends with it"
)

# A tally counts conversations under the keys of `WARNINGS`, and under these. The last
# three are followed by a cause, a field's name, and the index of a file in its shard.
ALL, INVALID, UNREAD, NO_CHATS = "all", "invalid: ", "unread: ", "no chats: "
Encoded = tuple[list[Any], list[str]]


class ChatEncoder:
    """Turns a conversation into sequences of at most `context` tokens.

    It is the store's `Encoder` for chats. `digest` identifies the tokenizer and the
    template, which come from a model's files.
    """

    def __init__(
        self, model_files: Mapping[str, bytes], context: int, reading: Reading
    ) -> None:
        # `tokenizers` raises plain `Exception`.
        with as_data_error("the model's `tokenizer.json` is not valid", (Exception,)):
            # The tokenizer's post-processor is turned off. The template already writes
            # the special tokens, and a post-processor could also trim the tokens'
            # character offsets, by which the answers are found.
            off = dict.fromkeys(("post_processor", "truncation", "padding"))
            settings = json.loads(model_files["tokenizer.json"]) | off
            self.tokenizer = Tokenizer.from_str(json.dumps(settings))
        added = self.tokenizer.get_added_tokens_decoder().values()
        self._ends = tuple(sorted(x.content for x in added if x.content.strip()))
        special = "|".join(re.escape(x.content) for x in added if x.special)
        self._special = re.compile(special or "(?!)")
        self.template = ChatTemplate(model_files, self._ends)
        self.context, self.reading = context, reading
        definition = self.template.definition + self.tokenizer.to_str()
        self.digest = make_cache_key(definition.encode())
        self.key = f"chats {FORMAT} {self.digest} {context} {reading}"
        self.dtype: np.dtype[Any] = np.dtype("<i4")

    def encode_files(
        self, paths: Sequence[Path], skip: int
    ) -> Generator[store.Encoded]:
        """Yields the files' batches for the store, except for the first `skip`.

        Raises:
            DataError: If a file is unreadable, or has an invalid conversation that the
                settings do not drop.
        """
        for file, records in itertools.islice(self._iter_batches(paths), skip, None):
            tally: store.Tally = {}
            store.add_case(
                tally, ALL if records else f"{NO_CHATS}{file}", file, "", len(records)
            )
            tokens, lengths = [np.zeros(0, np.int32)], list[int]()
            for record, (sequences, kinds) in self._encode_records(records):
                for kind in kinds:
                    place = record.place.removeprefix(f"{paths[file]}, ")
                    store.add_case(tally, _limit_kinds(kind, tally), file, place)
                tokens += sequences
                lengths += [-len(x) for x in sequences[:-1]] + [
                    *map(len, sequences[-1:])
                ]
            yield store.Encoded(np.concatenate(tokens), tally, lengths)

    def _iter_batches(
        self, paths: Sequence[Path]
    ) -> Iterator[tuple[int, list[Chat | Invalid]]]:
        """Yields one or more lists of each file's records, with the file's index."""
        for file, path in enumerate(paths):
            records = read_chats(path, self.reading)
            yield file, list(itertools.islice(records, NUM_PER_BATCH))
            while batch := list(itertools.islice(records, NUM_PER_BATCH)):
                yield file, batch

    def _encode_records(
        self, records: Sequence[Chat | Invalid]
    ) -> Iterator[tuple[Chat | Invalid, Encoded]]:
        """Yields each record with its sequences, and the kinds to count it under."""
        for start in range(0, len(records), NUM_AT_ONCE):
            part = records[start : start + NUM_AT_ONCE]
            results = self.encode([x for x in part if isinstance(x, Chat)])
            for record in part:
                unread = []
                if isinstance(record, Chat):
                    others = itertools.filterfalse(
                        self.template.mentions, record.turn_fields
                    )
                    unread = [
                        UNREAD + name for name in {*record.unread_fields, *others}
                    ]
                result = record if isinstance(record, Invalid) else next(results)
                if isinstance(result, Invalid):
                    result = [], [INVALID + result.cause]
                yield record, (result[0], result[1] + unread)

    def encode(self, chats: Sequence[Chat]) -> Iterator[Encoded | Invalid]:
        """Yields each conversation's sequences, and the keys of its `WARNINGS`."""
        reading, calls = self.reading, []
        for chat in (chat for chat in chats if chat.answers):
            variables = dict(reading.variables) | (chat.variables or {})
            arguments = chat.turns, chat.tools, chat.answers
            rules = reading.may_split, reading.is_old
            calls.append(("arrange", variables, *arguments, *rules))
        replies = iter(self.template.call(calls))
        for chat in chats:
            if not chat.answers:
                yield [], ["marked"]
                continue
            result, error = next(replies)
            if isinstance(error, Crash):
                raise DataError(f"{chat.place}: the chat template fails: {error}")
            if error is not None:
                yield reading.reject(chat.place, f"the chat template fails: {error}")
                continue
            texts, kinds = result
            with as_data_error(f"{chat.place} cannot be tokenized", (Exception,)):
                whole = [self._tokenize(text, spans) for text, spans in texts]
            kept = [x[: self.context] for x in whole if (x[: self.context] < 0).any()]
            said = (chat.turns[index] for index in chat.answers)
            text, spans = texts[-1]
            facts = {
                "cut": kept and any((x[self.context :] < 0).any() for x in whole),
                "dropped": not kept,
                "special": self._special.search(str([chat.turns, chat.tools])),
                **dict.fromkeys(kinds, True),
                "empty": not all(
                    x["content"].strip() or "tool_calls" in x for x in said
                ),
                "endless": spans
                and not text[slice(*spans[-1])].rstrip().endswith(self._ends),
                "split": len(kept) > 1,
            }
            yield kept, [key for key in facts if facts[key]]

    def _tokenize(self, text: str, spans: list[list[int]]) -> Any:
        """Returns the tokens of a text, with those within the spans as `~token`."""
        # Unlike `encode`, this method lets the threads of other shards run meanwhile.
        [encoding] = self.tokenizer.encode_batch([text], add_special_tokens=False)
        ids, offsets = np.array(encoding.ids, np.int32), encoding.offsets
        tokens = ids.copy()
        for start, stop in spans:
            # The answer's range of characters is converted to a range of tokens.
            # Nothing precedes the conversation's first token, so the model cannot
            # predict it, and the search begins at index 1.
            first = bisect.bisect_right(offsets, start, 1, key=lambda x: x[1])
            last = bisect.bisect_left(offsets, stop, key=lambda x: x[0])
            tokens[first:last] = ~ids[first:last]
        return tokens


def _limit_kinds(kind: str, known: Collection[str]) -> str:
    """Returns the kind to count a conversation under, so that the kinds stay few."""
    if kind.startswith(UNREAD) and kind not in known:
        names = [x for x in known if x.startswith(UNREAD)]
        return kind if len(names) < MAX_FIELDS else names[0]
    if not kind.startswith(INVALID):
        return kind
    # Causes that differ only in a number, such as that of a message, count as one.
    causes = {re.sub(r"\d+", "", x): x for x in known if x.startswith(INVALID)}
    new = kind if len(causes) < MAX_CAUSES else "invalid"
    return causes.get(re.sub(r"\d+", "", kind), new)


def _describe_findings(shards: Sequence[store.Shard]) -> list[str]:
    """Returns the warnings and notes for the user."""
    notes: list[str] = [
        as_warning(f"{shard.paths[file]} has no conversation")
        for shard in shards
        for kind, (_, file, _) in shard.record.tally.items()
        if kind.startswith(NO_CHATS)
    ]
    cases, findings = store.merge_tallies(shards), dict[str, list[Any]]()
    total = cases.pop(ALL, (0,))[0]
    for kind, (count, path, place) in cases.items():
        if not kind.startswith((NO_CHATS, UNREAD)):
            first = [0, f"{path}, {place}"]
            findings.setdefault(_limit_kinds(kind, findings), first)[0] += count
    for kind, (count, place) in findings.items():
        share, cause = (
            f"{count:,} of {total:,} conversations",
            kind.removeprefix(INVALID),
        )
        finding = WARNINGS.get(kind, f"are invalid, and are left out: {cause}")
        warning = as_warning(f"{share} {finding} (first: {place})")
        notes.append(f"{share} {SPLIT}" if kind == "split" else warning)
    if unread := sorted(x.removeprefix(UNREAD) for x in cases if x.startswith(UNREAD)):
        notes.append(
            as_warning(f"these fields are not read: {ascii(unread)[1:-1]:.300}")
        )
    return notes


class ChatTokens:
    """The tokenized conversations of some files, which are read from the store.

    Attributes:
        lengths: The number of tokens in each sequence.
        lasts: The index of each conversation's last sequence, which follows its others.
        digest: Identifies the tokens.
    """

    def __init__(
        self, paths: Sequence[Path], encoder: ChatEncoder, root: Path, log: LogFn
    ) -> None:
        shards = store.load_shards(paths, encoder, root, log)
        for note in (notes := _describe_findings(shards)):
            log(note)
        signed = np.concatenate([np.array(x.record.lengths, np.int32) for x in shards])
        if not len(signed):
            # The warnings tell why, and not every caller shows those before an error.
            causes = (x.removeprefix(as_warning("")) for x in notes if "left out" in x)
            raise DataError(
                ": ".join([f"{paths[0]} has no conversation to learn", *causes])
            )
        self.lengths, self.lasts = np.abs(signed), np.flatnonzero(signed > 0)
        self._starts = np.cumsum(self.lengths, dtype=np.int64) - self.lengths
        self._tokens = join_sequences(shard.tokens for shard in shards)
        self.digest = repr(join_summaries(shard.record.summary for shard in shards)[:2])
        if encoder.reading.is_old:  # The run's checkpoints have this kind of digest.
            digest = hashlib.sha256()
            for block in self._tokens.iter_blocks():
                digest.update(block.data)
            self.digest = digest.hexdigest()

    def list_sequences(self, chats: Integers) -> Integers:
        """Returns the indices of some conversations' sequences, in ascending order."""
        owners = np.searchsorted(self.lasts, np.arange(len(self.lengths)))
        return np.flatnonzero(np.isin(owners, chats))

    def read(self, indices: Sequence[int] | Integers) -> Iterator[Any]:
        """Yields the tokens of some sequences, as the store has them."""
        for start in range(0, len(indices), NUM_PER_BATCH):
            part = np.asarray(indices[start : start + NUM_PER_BATCH])
            rows = [np.empty(length, np.int32) for length in self.lengths[part]]
            self._tokens.read_into(rows, self._starts[part])
            yield from rows
