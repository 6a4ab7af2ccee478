"""Tokenizes conversations a few at a time, and keeps the tokens in a cache on disk.

The cache has two files, whose name `<key>` is a digest of the data, the template, the
tokenizer and the length of a row. `<key>.chats` has all tokens as int32. A token of an
answer, which the model should learn to predict, is stored as `~token`, and so is
negative. `<key>.json` has a digest of `<key>.chats` by which damage is detected, each
conversation's length, and the warnings for the user, which a later run repeats.
"""

import bisect
import contextlib
import hashlib
import itertools
import json
import os
import re
import weakref
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from tokenizers import Tokenizer

from diamond.runtime.data.dataset import LogFn
from diamond.runtime.data.paths import make_cache_dir, make_cache_key
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.hub.chats.files import Chat, read_chats
from diamond.runtime.hub.chats.template import ChatTemplate
from diamond.runtime.storage import files
from diamond.runtime.system.notes import as_warning, restore_note

# This number is part of the cache's key. Raise it whenever a change of the code gives
# other tokens for the same files, so that old caches are not used.
FORMAT = 2
NUM_AT_ONCE, NUM_PER_REPORT = 100, 100_000
WARNINGS = {
    "cut": "are longer than a row, and lose their end: raise `context` of `chats`",
    "dropped": "have no answer within a row, and are left out: raise `context`",
    "special": "spell a special token in a message, which the model reads as that "
    "token; the loss stays on the answers",
    "lost": "have a message or `tools` that the template leaves out: set `template`",
    "empty": "have an empty answer, from which the model learns to say nothing",
    "endless": "have an answer without an end token, so the model does not learn to "
    "stop: set `template`",
}


class ChatEncoder:
    """Turns a conversation into at most `context` tokens, using a model's files."""

    def __init__(self, model_files: Mapping[str, bytes], context: int) -> None:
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
        self._template, self.context = ChatTemplate(model_files, self._ends), context
        definition = self._template.definition + self.tokenizer.to_str()
        self.digest = make_cache_key(definition.encode())

    def encode(self, chats: Sequence[Chat]) -> Iterator[tuple[Any, list[str]]]:
        """Yields each conversation's tokens, and the keys of `WARNINGS` that apply."""
        calls = [("locate", chat.turns, chat.tools, chat.answers) for chat in chats]
        replies = self._template.call(calls)
        for chat, (result, error) in zip(chats, replies, strict=True):
            if error is not None:
                raise DataError(f"{chat.place}: the chat template fails: {error}")
            text, spans = result
            with as_data_error(f"{chat.place} cannot be tokenized", (Exception,)):
                encoding = self.tokenizer.encode(text, add_special_tokens=False)
            ids, offsets = np.array(encoding.ids, np.int32), encoding.offsets
            tokens = ids.copy()
            for start, stop in spans:
                # The answer's range of characters is converted to a range of tokens.
                # Nothing precedes the conversation's first token, so the model cannot
                # predict it, and the search begins at index 1.
                first = bisect.bisect_right(offsets, start, 1, key=lambda x: x[1])
                last = bisect.bisect_left(offsets, stop, key=lambda x: x[0])
                tokens[first:last] = ~ids[first:last]
            has_answer = (tokens[: self.context] < 0).any()
            asked = (x["content"] for x in chat.turns if x["role"] != "assistant")
            said = (chat.turns[index] for index in chat.answers)
            facts = {
                "cut": has_answer and (tokens[self.context :] < 0).any(),
                "dropped": not has_answer,
                "special": self._special.search(str([chat.turns, chat.tools])),
                "lost": not all(_is_written(content.strip(), text) for content in asked)
                or (chat.tools and self._template.render(chat.turns) == text),
                "empty": not all(
                    x["content"].strip() or "tool_calls" in x for x in said
                ),
                "endless": not text[slice(*spans[-1])].rstrip().endswith(self._ends),
            }
            yield tokens[: self.context * has_answer], [k for k in facts if facts[k]]


class ChatTokens:
    """The tokenized conversations of some files, which are read from the cache.

    The cache is written on first use. Only the conversations' `lengths` stay in memory.
    """

    def __init__(
        self, paths: Sequence[Path], encoder: ChatEncoder, root: Path, log: LogFn
    ) -> None:
        with as_data_error("the conversations cannot be read and cached"):
            sources = [(path.relative_to(root), _digest_file(path)) for path in paths]
            key = ascii([FORMAT, encoder.digest, encoder.context, sources]).encode()
            self._path = path = make_cache_dir(root) / f"{make_cache_key(key)}.chats"
            # Other processes wait, and then read what this one has encoded.
            with files.lock_directory(path.parent):
                index = _read_index(path) or _write_cache(paths, encoder, path, log)
            self._descriptor = files.open_regular(path.parent, path.name)
        weakref.finalize(self, os.close, self._descriptor)
        self.digest, lengths, notes = index
        for note in map(restore_note, notes):
            log(note)
        self.lengths = np.fromiter(filter(None, lengths), np.int32)
        self._stops = np.cumsum(self.lengths, dtype=np.int64)
        if not len(self.lengths):
            cause = f" with an answer within {encoder.context} tokens: raise `context`"
            raise DataError(f"{paths[0]} has no conversation{cause if lengths else ''}")

    def read(self, index: int) -> Any:
        """Returns the tokens of a conversation, as the cache has them."""
        count = self.lengths[index]
        with as_data_error(f"{self._path} cannot be read", (OSError, ValueError)):
            data = os.pread(
                self._descriptor, 4 * count, 4 * (self._stops[index] - count)
            )
            return np.frombuffer(data, np.int32, count)


def _is_written(content: str, text: str) -> bool:
    """Returns whether a message occurs in the text, either as it is or quoted.

    Llama 3.1's template writes the result of a tool as a JSON string.
    """
    return content in text or json.dumps(content, ensure_ascii=False)[1:-1] in text


def _digest_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _read_index(path: Path) -> Any:
    """Returns a cache's digest, lengths and notes, or None unless it is intact."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        text = files.read_regular(path.parent, f"{path.stem}.json", 2**32)
        digest, lengths, _ = index = json.loads(text)
        if 4 * sum(lengths) == path.lstat().st_size and digest == _digest_file(path):
            return index
    return None


def _write_cache(
    paths: Sequence[Path], encoder: ChatEncoder, path: Path, log: LogFn
) -> Any:
    """Tokenizes the files into the cache, and returns its digest, lengths and notes."""
    chats, lengths = itertools.chain.from_iterable(map(read_chats, paths)), []
    warnings: dict[str, list[Any]] = {}
    unread: set[str] = set()
    with files.open_atomic(path) as file:
        while part := list(itertools.islice(chats, NUM_AT_ONCE)):
            for chat, (tokens, kinds) in zip(part, encoder.encode(part), strict=True):
                file.write(tokens.tobytes())
                lengths.append(len(tokens))
                unread.update(chat.unread_fields)
                for kind in kinds:
                    warnings.setdefault(kind, [0, chat.place])[0] += 1
            if len(lengths) % NUM_PER_REPORT == 0:
                log(f"encoded {len(lengths):,} conversations (first run only)")
    empty = (source for source in paths if not any(read_chats(source)))
    notes: list[str] = [as_warning(f"{source} has no conversation") for source in empty]
    for kind, (count, place) in warnings.items():
        share = f"{count:,} of {len(lengths):,} conversations"
        notes.append(as_warning(f"{share} {WARNINGS[kind]} (first: {place})"))
    if unread:
        notes.append(f"these fields are not read: {ascii(sorted(unread))[1:-1]:.300}")
    index = _digest_file(path), lengths, notes
    files.write_atomic(path.parent, f"{path.stem}.json", json.dumps(index).encode())
    return index
