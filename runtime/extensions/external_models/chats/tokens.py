"""Tokenizes conversations in small batches, and marks the tokens of the answers.

A conversation gives one *sequence* of tokens, or several if it is long or its answers
need rows of their own. A token of an answer, which the model should learn to predict,
is stored as `~token`, and so is negative. The store also keeps each conversation's key
(`held_out.py`), and the length of each sequence, which is negative if a further
sequence of the same conversation follows.
"""

import bisect
import itertools
import json
import re
from collections import Counter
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
from diamond.runtime.extensions.external_models.chats import overflow
from diamond.runtime.extensions.external_models.chats.excerpts import (
    count_needed_tokens,
    divide_chat,
)
from diamond.runtime.extensions.external_models.chats.files import (
    Chat,
    Invalid,
    Reading,
    read_chats,
)
from diamond.runtime.extensions.external_models.chats.held_out import compute_key
from diamond.runtime.extensions.external_models.chats.template import (
    ChatTemplate,
    Crash,
)
from diamond.runtime.failures import DataError, as_data_error

# This number is part of the store's keys. Raise it whenever a change of the code gives
# other tokens, batches or counts for the same files.
FORMAT = 5
# The template gets this many conversations at once, and the store takes this many.
NUM_AT_ONCE, NUM_PER_BATCH = 100, 1000
# A tally tells this many causes of invalid conversations apart, and lists this many
# unread fields.
MAX_CAUSES, MAX_FIELDS = 5, 50
WARNINGS = {
    "cut": "are longer than a row, and lose the end of an answer: raise `context`",
    "dropped": "have no answer within a row, and are left out: raise `context`",
    "marked": "are marked as not to be learned, by a field such as `label` or "
    "`weight`, and are left out",
    "special": "spell a special token in a message, which the model reads as that "
    "token; the loss stays on the answers",
    "lost": "have a message or `tools` that the template leaves out: set `template`",
    "shortened": "have an answer whose reasoning or other text the template leaves "
    "out, so that it is not learned: set `template` or `variables`, or move the "
    "reasoning into `content`, between `<think>` and `</think>`",
    "empty": "have an empty answer, from which the model learns to say nothing",
    "endless": "have an answer without an end token, so the model does not learn to "
    "stop: set `template`, or `eos_token` in `tokenizer_config.json`",
    "invalid": "are invalid for other reasons, and are left out",
}
# These kinds lose nothing.
NOTES = {
    "split": "have earlier answers that the template shortens, as by removing their "
    "reasoning, so each is learned from a copy of the conversation that ends with it",
    "divided": "are longer than a row, and continue in further rows",
}

# A tally counts conversations under the keys of `WARNINGS` and `NOTES`, and under
# these. The last three are followed by a cause, a field's name, and the index of a file
# in its shard. It also has the counts of `overflow.py`.
ALL, INVALID, UNREAD, NO_CHATS = "all", "invalid: ", "unread: ", "no chats: "
Encoded = tuple[list[Any], Counter[str]]


class _TemplateError(Exception):
    """Says why the template refuses a conversation, or an excerpt of it."""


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
            tokens, lengths, keys = [np.zeros(0, np.int32)], list[int](), []
            for record, (sequences, kinds) in self._encode_records(records):
                place = record.place.removeprefix(f"{paths[file]}, ")
                for kind, count in kinds.items():
                    store.add_case(tally, _limit_kinds(kind, tally), file, place, count)
                if sequences and isinstance(record, Chat):
                    keys.append(compute_key(record))
                tokens += sequences
                lengths += [-len(x) for x in sequences[:-1]] + [
                    *map(len, sequences[-1:])
                ]
            yield store.Encoded(np.concatenate(tokens), tally, lengths, keys)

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
                    result = [], Counter([INVALID + result.cause])
                yield record, (result[0], result[1] + Counter(unread))

    def encode(self, chats: Sequence[Chat]) -> Iterator[Encoded | Invalid]:
        """Yields each conversation's sequences, and its counts for the tally."""
        calls = [self._make_call(chat) for chat in chats if chat.answers]
        replies = iter(self.template.call(calls))
        for chat in chats:
            result: Encoded | Invalid = [], Counter(["marked"])
            try:
                result = (
                    self._encode_chat(chat, next(replies)) if chat.answers else result
                )
            except _TemplateError as error:
                result = self.reading.reject(chat.place, error)
            yield result

    def _make_call(self, chat: Chat) -> tuple[Any, ...]:
        reading = self.reading
        variables = dict(reading.variables) | (chat.variables or {})
        arguments = chat.turns, chat.tools, chat.answers
        return "arrange", variables, *arguments, reading.may_split

    def _encode_chat(self, chat: Chat, reply: Any) -> Encoded:
        """Returns what `encode` yields, given the template's reply to the whole."""
        whole = sequences = self._tokenize_reply(chat, reply)
        needed = max(map(count_needed_tokens, whole))
        if needed > self.context and self.reading.divides:
            sequences = [*divide_chat(chat, self._encode_excerpt, self.context, needed)]
        kept = [x[: self.context] for x in sequences if (x[: self.context] < 0).any()]
        (texts, kinds), _ = reply
        said = (chat.turns[index] for index in chat.answers)
        text, spans = texts[-1]
        facts = {
            "cut": kept and max(map(count_needed_tokens, sequences)) > self.context,
            "dropped": not kept,
            "special": self._special.search(str([chat.turns, chat.tools])),
            **dict.fromkeys(kinds, True),
            "empty": not all(x["content"].strip() or "tool_calls" in x for x in said),
            "endless": spans
            and not text[slice(*spans[-1])].rstrip().endswith(self._ends),
            "split": len(kept) > 1 and len(whole) > 1,
            "divided": len(kept) > len(whole),
        }
        counts = Counter(key for key in facts if facts[key])
        return kept, counts + overflow.count_overflow(sequences, self.context)

    def _encode_excerpt(self, excerpt: Chat) -> list[Any]:
        [reply] = self.template.call([self._make_call(excerpt)])
        return self._tokenize_reply(excerpt, reply, " on a part that fits a row")

    def _tokenize_reply(self, chat: Chat, reply: Any, subject: str = "") -> list[Any]:
        """Returns the sequences of the template's reply, or raises its error."""
        result, error = reply
        if isinstance(error, Crash):
            raise DataError(f"{chat.place}: the chat template fails: {error}")
        if error is not None:
            raise _TemplateError(f"the chat template fails{subject}: {error}")
        texts, _ = result
        with as_data_error(f"{chat.place} cannot be tokenized", (Exception,)):
            return [self._tokenize(text, spans) for text, spans in texts]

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
        if not kind.startswith((NO_CHATS, UNREAD, overflow.PREFIX)):
            first = [0, f"{path}, {place}"]
            findings.setdefault(_limit_kinds(kind, findings), first)[0] += count
    for kind, (count, place) in findings.items():
        share, cause = (
            f"{count:,} of {total:,} conversations",
            kind.removeprefix(INVALID),
        )
        finding = WARNINGS.get(kind, f"are invalid, and are left out: {cause}")
        warning = as_warning(f"{share} {finding} (first: {place})")
        notes.append(f"{share} {NOTES[kind]}" if kind in NOTES else warning)
    if unread := sorted(x.removeprefix(UNREAD) for x in cases if x.startswith(UNREAD)):
        notes.append(
            as_warning(f"these fields are not read: {ascii(unread)[1:-1]:.300}")
        )
    return notes


def _check_omissions(
    cases: Mapping[str, tuple[int, Path, str]], max_share: float
) -> None:
    """Raises `DataError` if the template leaves out parts of too many conversations."""
    for kind in filter(cases.__contains__, ("lost", "shortened")):
        (count, path, place), total = cases[kind], cases[ALL][0]
        if count > max_share * total:
            raise DataError(
                f"{count:,} of {total:,} conversations {WARNINGS[kind]} (first: "
                f"{path}, {place}); or accept the loss with {overflow.ACCEPT_LOSS}"
            )


class ChatTokens:
    """The tokenized conversations of some files, which are read from the store.

    Attributes:
        lengths: The number of tokens in each sequence.
        lasts: The index of each conversation's last sequence, which follows its others.
        keys: The key of each conversation.
        digest: Identifies the tokens.
        overflow: What the rows are too short for.
    """

    def __init__(
        self,
        paths: Sequence[Path],
        encoder: ChatEncoder,
        root: Path,
        log: LogFn,
        *,
        max_omitted: float = 1.0,
        max_overflow: float = 1.0,
    ) -> None:
        """Tokenizes what the store lacks, or raises `DataError`.

        The template may leave out parts of the share `max_omitted` of the
        conversations, and the rows may lose `max_overflow` of the answers.
        """
        shards = store.load_shards(paths, encoder, root, log)
        cases = store.merge_tallies(shards)
        counts = {kind: count for kind, (count, _, _) in cases.items()}
        self.overflow = overflow.Overflow.from_tally(encoder.context, counts)
        self.overflow.check(max_overflow)
        _check_omissions(cases, max_omitted)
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
        self.keys = np.array([x for y in shards for x in y.record.keys], np.int64)
        self._starts = np.cumsum(self.lengths, dtype=np.int64) - self.lengths
        self._tokens = join_sequences(shard.tokens for shard in shards)
        self.digest = repr(join_summaries(shard.record.summary for shard in shards)[:2])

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
