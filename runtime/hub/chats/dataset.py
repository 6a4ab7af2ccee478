"""`data chats`: conversations, packed into rows, with targets only in the answers.

A conversation's last token predicts nothing. In a packed row, `SEPARATOR` takes its
place in `x`, so that the model's mask of documents keeps conversations apart. No real
token would do, since any may occur inside one.
"""

import bisect
import itertools
import re
from collections import Counter
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from diamond.dsl.vocabulary import Chats, Transformer
from diamond.dsl.vocabulary.data import _CHAT_CONTEXT, _IGNORED
from diamond.dsl.vocabulary.hub.imported import MAX_FILE_BYTES
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import CONTENTS_KEY, Fingerprint
from diamond.runtime.data.options import ReadOptions
from diamond.runtime.data.paths import find_file, find_files, make_cache_key
from diamond.runtime.data.sampling import Integers, make_permutation, split_held_out
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.hub.chats.template import FILES, FOR_TOOLS, PLAIN, TEMPLATE
from diamond.runtime.hub.chats.tokens import ChatEncoder, ChatTokens
from diamond.runtime.hub.imported.folder import find_folder
from diamond.runtime.system.notes import as_warning

SEPARATOR = -1
MAX_HELD_OUT = 2000  # conversations that a fraction holds out
NUM_CANDIDATES = 1024  # conversations among which a row finds those that fill it


@dataclass(frozen=True)
class _Rows:
    """`x` or `y`, read on demand. A row is a source and some of its conversations."""

    rows: list[tuple[ChatTokens, Any]]
    context: int
    padding: int
    shift: int

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, rows: Integers) -> Any:
        values = np.full((len(rows), self.context), self.padding, np.int32)
        for rest, row in zip(values, rows, strict=True):
            source, chats = self.rows[row]
            for tokens in map(source.read, chats):
                ids = np.where(
                    tokens < 0, ~tokens, self.padding if self.shift else tokens
                )
                rest[: len(ids) - 1] = ids[1:] if self.shift else ids[:-1]
                rest = rest[len(ids) :]
        return values


@dataclass(frozen=True, slots=True, eq=False)
class ChatDataset(ArrayDataset):
    """Rows of conversations. `summary` quotes one, so it must stay at its site."""

    arrays: dict[str, Any]
    summary: str = field(default="", kw_only=True)

    def unpack(self, count: int) -> ArrayDataset:
        """Gives a row each to `count` conversations of each set, or to all."""
        rows: list[Any] = []
        for part in (self.train_rows, self.held_out_rows):
            num_train, packed = len(rows), (self.arrays["x"].rows[i] for i in part)
            single = ((source, [i]) for source, chats in packed for i in chats)
            rows += itertools.islice(single, count)
        arrays = {name: replace(x, rows=rows) for name, x in self.arrays.items()}
        train, held_out = np.split(np.arange(len(rows)), [num_train])
        return ArrayDataset(arrays, train, held_out, 1, 0, None, self.fingerprint)


def read_model_files(
    config: Chats, root: Path, model: Any, base: str | None
) -> dict[str, bytes]:
    """Returns the template and tokenizer that `config` names, or the model's."""
    paths = {name: root / base / name for name in FILES} if base else {}
    if folder := find_folder(model, root):
        paths = {name: folder.path / name for name in FILES if name in MAX_FILE_BYTES}
    if config.tokenizer:
        paths["tokenizer.json"] = find_file(root, config.tokenizer, allow_symlink=True)
    with as_data_error("the model's files cannot be read"):
        files = {name: x.read_bytes() for name, x in paths.items() if x.is_file()}
        if name := config.template:
            text = PLAIN if name == "plain" else find_file(root, name).read_bytes()
            files |= dict.fromkeys({FOR_TOOLS} & {*files} | {TEMPLATE}, text)
    if "tokenizer.json" not in files:
        fix = f"download the model to `{base}`" if base else "set `pretrained`"
        raise DataError(f"`chats` needs a `tokenizer.json`: {fix}, or set `tokenizer`")
    return files


def open_chats(config: Chats, options: ReadOptions) -> ChatDataset:
    """Opens conversations with the model's template, or raises `DataError`."""
    root, model, log = options.root, options.model, options.log
    context = config.context or min(_CHAT_CONTEXT, getattr(model, "context", 2**31))
    if folder := find_folder(model, root):
        folder.check_source("chats")
        if config.context not in (None, context := folder.length):
            advice = f"import it again with `--length {config.context}`"
            raise DataError(f"{folder.path} takes {context} tokens: {advice}")
    model_files = read_model_files(config, root, model, options.pretrained)
    encoder = ChatEncoder(model_files, context)
    paths_to_train = find_files(root, config.files, skips_hidden=True)
    if isinstance(config.held_out, str):
        others = find_files(root, config.held_out, skips_hidden=True)
        if shared := {*others} & {*paths_to_train}:
            raise DataError(f"{min(shared)} is also held out: narrow `files`")
        source, other = (
            ChatTokens(x, encoder, root, log) for x in (paths_to_train, others)
        )
        train, held_out = np.arange(len(source.lengths)), np.arange(len(other.lengths))
    else:
        source = other = ChatTokens(paths_to_train, encoder, root, log)
        size = len(source.lengths)
        train, held_out = split_held_out(
            size, min(config.held_out, MAX_HELD_OUT / size)
        )
    unseen = Counter(other.read(index).tobytes() for index in held_out.tolist())
    for index in train[np.isin(source.lengths[train], other.lengths[held_out])]:
        unseen.pop(source.read(index).tobytes(), None)
    if num_seen := len(held_out) - unseen.total():
        warning = as_warning(
            f"{num_seen:,} of {len(held_out):,} held-out conversations are "
            "also trained on, so the held-out loss is too low: remove the duplicates"
        )
        log(warning)
    # Learned positions would not start anew with each conversation. Under `privacy`, no
    # conversation may decide which rows the others are in.
    packs = config.pack and not options.is_private
    packs = packs and isinstance(model, Transformer) and model.positions != "learned"
    rows = _pack(source, train, context * packs)
    if len(rows) < config.batch:  # Apart, they may still fill a batch.
        rows = _pack(source, train, 0)
    num_rows, mean_length = len(rows), source.lengths[train].sum() / len(rows)
    rows += _pack(other, held_out, context * packs)
    counts = (
        f"{len(train):,} conversations fill {num_rows:,} rows of {context:,} tokens to "
        f"{100 * mean_length / context:.0f} %; {len(held_out):,} more are held out"
    )
    log(counts)
    x = _Rows(rows, context, padding=SEPARATOR if packs else 0, shift=0)
    digest = make_cache_key(
        f"{source.digest} {other.digest} {context} {num_rows}".encode()
    )
    return ChatDataset(
        {"x": x, "y": _Rows(rows, context, padding=_IGNORED, shift=1)},
        np.arange(num_rows),
        np.arange(num_rows, len(rows)),
        config.batch,
        options.seed,
        encoder.tokenizer.get_vocab_size(),
        Fingerprint({CONTENTS_KEY: digest}, preprocessing={"chats": encoder.digest}),
        separator=SEPARATOR if packs else None,
        summary=f"{counts}\n{_show_example(source.read(0), encoder.tokenizer)}",
    )


def _pack(source: ChatTokens, chats: Integers, size: int) -> list[Any]:
    """Fills each row with the longest conversations that fit, and with one at least."""
    if not size:  # The rows then keep the order of the conversations.
        return [(source, chat) for chat in chats.astype(np.int32)[:, None]]
    rows, chats = [], chats[make_permutation(0, 1, len(chats))]
    for part in np.split(chats, range(NUM_CANDIDATES, len(chats), NUM_CANDIDATES)):
        pool = sorted(zip(source.lengths[part].tolist(), part.tolist(), strict=True))
        while pool:
            row, room = [], size
            while num_fitting := bisect.bisect_left(pool, (room + 1,)):
                length, index = pool.pop(num_fitting - 1)
                row.append(index)
                room -= length
            rows.append((source, np.array(row, np.int32)))
    return rows


def _show_example(tokens: Any, tokenizer: Any) -> str:
    text = "the first conversation, with the loss on what is between [[ and ]]\n"
    for is_learned, run in itertools.groupby(tokens.tolist(), lambda x: x < 0):
        part = tokenizer.decode([max(x, ~x) for x in run], skip_special_tokens=False)
        text += f"[[{part}]]" if is_learned else part
    # Control characters must not rewrite the terminal.
    text = re.sub(r"[\0-\t\v-\x1f\x7f-\x9f]", lambda x: ascii(x[0])[1:-1], text)
    return text.rstrip().replace("\n", "\n  ")
