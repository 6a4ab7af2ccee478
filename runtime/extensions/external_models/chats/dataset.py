"""Opens `data chats`, which packs conversations into rows for a language model.

A row has the input tokens `x` and the next tokens `y`. Outside the assistant's answers,
`y` is -100, which the loss ignores. Several short conversations may share one row.

A conversation's last token has no next token to predict, so it is not needed as an
input. In a row with several conversations, `SEPARATOR` takes its place in `x`, and the
model lets no attention cross a separator. The separator is -1 and not a token of the
vocabulary, since any such token could also occur inside a conversation and would then
cut it in two.
"""

import bisect
import itertools
import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from diamond.dsl.check.pretrained_files import find_other_format
from diamond.dsl.vocabulary import Chats, Transformer
from diamond.dsl.vocabulary.data import (
    _IGNORED,
    CHAT_CONTEXT,
    get_max_lost,
    get_variables,
    is_built_in_template,
)
from diamond.dsl.vocabulary.external_models.imported import MAX_FILE_BYTES
from diamond.runtime.base.storage.caches.seals import make_cache_key
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import CONTENTS_KEY, Fingerprint
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import find_file, find_files
from diamond.runtime.core.data.patterns import drop_side_files
from diamond.runtime.core.data.sampling import (
    Integers,
    make_permutation,
)
from diamond.runtime.extensions.external_models.chats.files import Reading
from diamond.runtime.extensions.external_models.chats.held_out import (
    drop_trained,
    split_chats,
)
from diamond.runtime.extensions.external_models.chats.overflow import Overflow
from diamond.runtime.extensions.external_models.chats.template import (
    CHATML,
    FILES,
    FOR_TOOLS,
    JSON_ERRORS,
    PLAIN,
    SETTINGS,
    TEMPLATE,
    read_settings,
)
from diamond.runtime.extensions.external_models.chats.tokens import (
    ChatEncoder,
    ChatTokens,
)
from diamond.runtime.extensions.external_models.imported.folder import find_folder
from diamond.runtime.failures import DataError, as_data_error

SEPARATOR = -1
NUM_CANDIDATES = 1024  # Each row is filled from a pool of this many conversations.


@dataclass(frozen=True)
class _Rows:
    """The array `x` or `y`, whose rows are read from the store of tokens on demand.

    Attributes:
        rows: For each row, some tokens and the indices of the row's sequences in them.
        context: The number of tokens in a row.
        padding: The value of unused positions, and in `y` also of the tokens outside
            the answers, which the loss ignores.
        shift: 0 for the inputs `x`, and 1 for the targets `y`.
    """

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
            for tokens in source.read(chats):
                # The store keeps a token of an answer as `~token`, which is negative.
                ids = np.where(
                    tokens < 0, ~tokens, self.padding if self.shift else tokens
                )
                rest[: len(ids) - 1] = ids[1:] if self.shift else ids[:-1]
                rest = rest[len(ids) :]
        return values


@dataclass(frozen=True, slots=True, eq=False)
class ChatDataset(ArrayDataset):
    """A dataset whose rows are packed conversations.

    `summary` describes it for the user. That text quotes a conversation, so it must not
    be sent to other holders of data. `overflow` has what the rows of `files` lose.
    """

    arrays: dict[str, Any]
    summary: str = field(default="", kw_only=True)
    overflow: Overflow = field(kw_only=True)

    def unpack(self, count: int) -> ArrayDataset:
        """Returns up to `count` conversations of each split, each in a row of its own.

        The splits are the training and the held-out data. A site's policy demands a
        minimum number of distinct examples. Its check uses this method in order to
        count conversations, of which one packed row may hold several.
        """
        rows: list[Any] = []
        for part in (self.train_rows, self.held_out_rows):
            num_train, packed = len(rows), (self.arrays["x"].rows[i] for i in part)
            # A conversation with several sequences counts once, by its last one.
            single = (
                (source, [i])
                for source, chats in packed
                for i in chats
                if source.lasts[np.searchsorted(source.lasts, i)] == i
            )
            rows += itertools.islice(single, count)
        arrays = {name: replace(x, rows=rows) for name, x in self.arrays.items()}
        train, held_out = np.split(np.arange(len(rows)), [num_train])
        return ArrayDataset(arrays, train, held_out, 1, 0, None, self.fingerprint)


def read_model_files(
    config: Chats, root: Path, model: Any, base: str | None
) -> dict[str, bytes]:
    """Returns the files of the chat template and of the tokenizer, by name.

    They come from the folder of an imported `model`, or else from `base`, the folder of
    the pretrained weights. A `template` or `tokenizer` in `config` replaces the
    model's.
    """
    paths = {name: root / base / name for name in FILES} if base else {}
    if folder := find_folder(model, root):
        paths = {name: folder.path / name for name in FILES if name in MAX_FILE_BYTES}
    if config.tokenizer:
        paths["tokenizer.json"] = find_file(root, config.tokenizer, allow_symlink=True)
    with as_data_error("the model's files cannot be read"):
        files = {name: x.read_bytes() for name, x in paths.items() if x.is_file()}
        if name := config.template:
            text = _read_template(root, name)
            files |= dict.fromkeys({FOR_TOOLS} & {*files} | {TEMPLATE}, text)
    if "tokenizer.json" not in files:
        if base and (problem := find_other_format(root / base)):
            raise DataError(f"`{base}` {problem}")
        fix = (
            f"download the model's tokenizer to `{base}`"
            if base
            else "set `pretrained`"
        )
        raise DataError(f"`chats` needs a `tokenizer.json`: {fix}, or set `tokenizer`")
    if files.get(TEMPLATE) is CHATML and b'"<|im_end|>"' not in files["tokenizer.json"]:
        raise DataError(
            "`chatml` ends an answer with <|im_end|>, which is no token of this model, "
            "so it would never stop: use `template = plain`, or a `tokenizer` with it"
        )
    return files


def _read_template(root: Path, name: str) -> bytes:
    if is_built_in_template(name, root):
        return PLAIN if name == "plain" else CHATML
    path = find_file(root, name)
    if Path(name).name not in SETTINGS:
        return path.read_bytes()
    # Many tools keep a template among the settings of the tokenizer.
    with as_data_error(f"`{name}` is corrupt", JSON_ERRORS):
        (source, _), _ = read_settings({Path(name).name: path.read_bytes()})
    if not isinstance(source, str):
        raise DataError(f"`{name}` has no `chat_template`: name a Jinja file")
    return source.encode()


def open_chats(config: Chats, options: ReadOptions) -> ChatDataset:
    """Opens conversations with the model's template, or raises `DataError`."""
    root, model, log = options.root, options.model, options.log
    context = config.context or getattr(model, "context", CHAT_CONTEXT)
    if folder := find_folder(model, root):
        folder.check_source("chats")
        if config.context not in (None, context := folder.length):
            advice = f"import it again with `--length {config.context}`"
            raise DataError(f"{folder.path} takes {context} tokens: {advice}")
    model_files = read_model_files(config, root, model, options.pretrained)
    reading = Reading(
        fields=config.fields,
        variables=tuple(get_variables(config).items()),
        learns_last=config.answers == "last",
        drops_invalid=config.invalid == "drop",
        # Differential privacy limits the influence of one row, and promises that limit
        # for a whole conversation.
        may_split=not options.is_private,
        divides=not options.is_private and config.long != "cut",
    )
    encoder = ChatEncoder(model_files, context, reading)
    for name, _ in reading.variables:
        if not encoder.template.mentions(name):
            log(as_warning(f"the chat template does not read the variable {name!a}"))

    def find(pattern: str) -> list[Path]:
        return drop_side_files(find_files(root, pattern, skips_hidden=True))

    def read(paths: list[Path]) -> ChatTokens:
        max_lost = get_max_lost(config)
        max_overflow = 1.0 if config.long == "cut" else max_lost
        return ChatTokens(
            paths, encoder, root, log, max_omitted=max_lost, max_overflow=max_overflow
        )

    paths_to_train = find(config.files)
    if isinstance(config.held_out, str):
        others = find(config.held_out)
        if shared := {*others} & {*paths_to_train}:
            raise DataError(f"{min(shared)} is also held out: narrow `files`")
        source, other = read(paths_to_train), read(others)
        train, held_out = np.arange(len(source.lasts)), np.arange(len(other.lasts))
    else:
        source = other = read(paths_to_train)
        train, held_out = split_chats(source.keys, config.held_out, config, log)
    is_trained = _find_trained(source, train, other, held_out)
    held_out = drop_trained(held_out, is_trained, config, log)
    # Several conversations share a row only if the model stops attention at a
    # separator, as the built-in transformer and most imported models do. The built-in
    # one's learned position embeddings rule it out, since they would not start anew
    # with each conversation. So does differential privacy (`privacy`): it limits the
    # influence of one conversation, but under packing one conversation's length decides
    # which rows the others are in.
    packs = isinstance(model, Transformer) and model.positions != "learned"
    packs = (
        (folder.packs if folder else packs) and config.pack and not options.is_private
    )
    sequences = source.list_sequences(train)
    rows = _pack(source, sequences, context * packs)
    # If the packed rows are too few for one batch, each conversation gets its own row.
    if len(rows) < config.batch:
        rows = _pack(source, sequences, 0)
    num_rows, mean_length = len(rows), source.lengths[sequences].sum() / len(rows)
    rows += _pack(other, other.list_sequences(held_out), context * packs)
    counts = (
        f"{len(train):,} conversations fill {num_rows:,} rows of {context:,} tokens to "
        f"{100 * mean_length / context:.0f} %; {len(held_out):,} more are held out"
    )
    log(counts)
    x = _Rows(rows, context, padding=SEPARATOR if packs else 0, shift=0)
    contents = f"{source.digest} {other.digest} {context} {num_rows}".encode()
    if config.split != "position":
        # The tokens do not decide the sides, since they may lack a part of the text.
        contents += train.tobytes() + held_out.tobytes()
    digest = make_cache_key(contents)
    [first] = source.read([0])
    return ChatDataset(
        {"x": x, "y": _Rows(rows, context, padding=_IGNORED, shift=1)},
        np.arange(num_rows),
        np.arange(num_rows, len(rows)),
        config.batch,
        options.seed,
        encoder.tokenizer.get_vocab_size(),
        Fingerprint({CONTENTS_KEY: digest}, preprocessing={"chats": encoder.digest}),
        separator=SEPARATOR if packs else None,
        summary=f"{counts}\n{_show_example(first, encoder.tokenizer)}",
        overflow=source.overflow,
    )


def _find_trained(
    source: ChatTokens, train: Integers, other: ChatTokens, held_out: Integers
) -> Any:
    """Returns for each held-out conversation whether its tokens are also trained on."""
    seen, tested = source.lasts[train], other.lasts[held_out]
    texts = [tokens.tobytes() for tokens in other.read(tested)]
    unseen = {*texts}
    alike = seen[np.isin(source.lengths[seen], other.lengths[tested])]
    for tokens in source.read(alike):
        unseen.discard(tokens.tobytes())
    return np.array([text not in unseen for text in texts], bool)


def _pack(source: ChatTokens, chats: Integers, size: int) -> list[Any]:
    """Packs sequences into rows of `size` tokens, taking the longest that fit.

    If `size` is 0, each sequence gets a row of its own.
    """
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
    """Returns a conversation's text for the user, with the answers marked."""
    text = "the first conversation, with the loss on what is between [[ and ]]\n"
    for is_learned, run in itertools.groupby(tokens.tolist(), lambda x: x < 0):
        part = tokenizer.decode([max(x, ~x) for x in run], skip_special_tokens=False)
        text += f"[[{part}]]" if is_learned else part
    # Control characters must not rewrite the terminal.
    text = re.sub(r"[\0-\t\v-\x1f\x7f-\x9f]", lambda x: ascii(x[0])[1:-1], text)
    return text.rstrip().replace("\n", "\n  ")
