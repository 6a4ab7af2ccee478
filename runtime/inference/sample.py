"""Continues a text, or holds a conversation, with the language model of a run.

Both begin with `_open_model`, which returns the run's decoder and its tokenizer. The
decoder asks the sites if the run is a pipeline that is being served, and otherwise
loads the model. `sample_text` then yields text as it is sampled, until an end token
comes or enough tokens are drawn. A `Conversation` keeps the turns so far, and renders
them for the model with the run's chat template.
"""

import codecs
import contextlib
import itertools
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from diamond.dsl.vocabulary.data import Text, get_variables
from diamond.dsl.vocabulary.external_models.imported import PREPROCESSING_FILE
from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.core.checkpoints.identity import read_saved_scheme
from diamond.runtime.core.data.corpus import encoder
from diamond.runtime.core.data.corpus.open import UNKNOWN_TOKENS
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.core.data.open import explain_missing_library
from diamond.runtime.extensions.external_models.file_names import ALLOWED_FILES
from diamond.runtime.extensions.external_models.imported.folder import find_folder
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    decode_files,
    find_end_tokens,
)
from diamond.runtime.extensions.external_models.pretrained.start import TOKENIZER
from diamond.runtime.failures import (
    DataError,
    InvalidSchemeError,
    RunError,
    SetupError,
    as_data_error,
    wrap_value_errors,
)
from diamond.runtime.inference import served
from diamond.runtime.inference.chat_sampling import read_chat_sampling
from diamond.runtime.inference.decoders import (
    CachedDecoder,
    Decoder,
    PlainDecoder,
    Sampling,
    disable_adapters,
    limit_window,
    sample_tokens,
)
from diamond.runtime.inference.placement import explain_full_device, place_weights
from diamond.runtime.inference.trained_run import TrainedRun, build_model, read_run
from diamond.runtime.upgrade.runs import has_first_tokens

# A tokenizer decodes a partial UTF-8 sequence to this character.
INCOMPLETE_CHAR = "\N{REPLACEMENT CHARACTER}"
# If the sites cannot answer, no more than this is downloaded to answer without them. A
# larger base takes hours, and was divided among the sites because it fits no machine.
MAX_UNASKED_BYTES = 4 * 2**30
# These are the default limits of a text and of an answer. A text may never end, whereas
# an answer ends by itself, and may begin with long reasoning.
TEXT_TOKENS = 200
ANSWER_TOKENS = 2048


class _TextFormat(NamedTuple):
    """A run's tokenizer, the tokens that end a text, and the files of its base."""

    tokenizer: _ByteTokenizer | _SubwordTokenizer
    end_tokens: list[int]
    files: dict[str, bytes]


def sample_text(
    run_dir: Path,
    prompt: str,
    num_tokens: int | None,
    note: LogFn = no_log,
    *,
    uses_adapters: bool = True,
    **sampling: Any,
) -> Iterator[str]:
    """Yields the prompt, followed by the generated text as it is sampled.

    Generation stops early at the data's separator or a pretrained model's end token.
    `diamond.sample` describes the arguments. `note` is told how the loading goes.

    Raises:
        InvalidSchemeError: If the run has no language model, or too few positions.
    """
    run, decoder, text_format = _open_model(run_dir, uses_adapters, note)
    tokenizer, end_tokens, _ = text_format
    begins = has_first_tokens(run.directory, run.scheme, run.step)
    prompt_ids = tokenizer.encode(prompt, begins)
    settings = Sampling(**_drop_unset(sampling))
    num_tokens = TEXT_TOKENS if num_tokens is None else num_tokens
    tokens = sample_tokens(
        decoder, prompt_ids, num_tokens, settings, tokenizer.vocab_size
    )
    with contextlib.closing(decoder):
        try:
            # Start the generator, so that invalid arguments fail before any output.
            first_tokens = list(itertools.islice(tokens, 1))
        except ValueError as error:
            raise InvalidSchemeError(str(error)) from error
        yield prompt
        tokens = itertools.chain(first_tokens, tokens)
        tokens = itertools.takewhile(lambda token: token not in end_tokens, tokens)
        yield from tokenizer.decode(prompt_ids, tokens)


def answer_messages(
    run_dir: Path,
    messages: Sequence[Mapping[str, str]],
    num_tokens: int | None,
    *,
    uses_adapters: bool,
    **options: Any,
) -> str:
    """Returns the answer to the last of a conversation's messages, or raises.

    Raises:
        ValueError: If a message is malformed, or the last one is not the user's.
    """
    are_messages = all(
        isinstance(message, Mapping)
        and all(isinstance(message.get(key), str) for key in ("role", "content"))
        for message in messages
    )
    if not (messages and are_messages and messages[-1]["role"] == "user"):
        raise ValueError(
            "each message of `prompt` needs a `role` and a `content`, and the last one "
            'must be the user\'s, as in `[{"role": "user", "content": "Hi"}]`'
        )
    turns = [dict(message) for message in messages]
    system = turns.pop(0)["content"] if turns[0]["role"] == "system" else None
    question = turns.pop()["content"]
    conversation = Conversation(
        run_dir, system, no_log, turns=turns, uses_adapters=uses_adapters
    )
    with contextlib.closing(conversation):
        sampling = conversation.choose_sampling(**options)
        parts = conversation.answer(question, num_tokens, sampling)
        return "".join(parts).removesuffix("\n")


class Conversation:
    """The turns so far, which the chat template of a run renders for its model."""

    def __init__(
        self,
        run_dir: Path,
        system: str | None,
        note: LogFn,
        *,
        turns: Sequence[dict[str, str]] = (),
        uses_adapters: bool = True,
    ) -> None:
        with explain_missing_library("chats", "jinja2"):
            from diamond.runtime.extensions.external_models.chats.end_token import (
                find_turn_end,
            )
            from diamond.runtime.extensions.external_models.chats.template import (
                ChatTemplate,
            )
        run, self._decoder, text_format = _open_model(run_dir, uses_adapters, note)
        self._tokenizer, self._ends, files = text_format
        self._variables = get_variables(run.scheme.data)
        self._template, self._note = ChatTemplate(files), note
        self._system = [] if system is None else [{"role": "system", "content": system}]
        self._turns = list(turns)
        self._files = files
        own = {TOKENIZER: self._tokenizer.definition}
        if (end := find_turn_end(files | own, self._variables)) is not None:
            self._ends.append(end)

    def close(self) -> None:
        """Lets any sites that have answered go on with their training."""
        self._decoder.close()

    def choose_sampling(self, seed: int, **options: Any) -> Sampling:
        """Returns the model's settings, with those `options` that are not None."""
        sampling = read_chat_sampling(self._files, self._note)
        given = _drop_unset(options)
        # If the model asks for greedy decoding, a `top_p` or `top_k` would do nothing.
        if given and sampling.temperature == 0:
            sampling = sampling._replace(temperature=1.0)
        return sampling._replace(seed=seed, **given)

    def answer(
        self, text: str, num_tokens: int | None, sampling: Sampling
    ) -> Iterator[str]:
        """Yields the answer to a user's turn as it is sampled, and a final newline."""
        num_tokens = ANSWER_TOKENS if num_tokens is None else num_tokens
        turns = [*self._turns, {"role": "user", "content": text}]
        limit, tokenizer = self._decoder.num_positions or sys.maxsize, self._tokenizer
        while True:
            ids = tokenizer.encode(
                self._template.render(self._system + turns, None, True, self._variables)
            )
            if len(turns) == 1 or len(ids) + min(num_tokens, limit // 2) <= limit:
                break
            del turns[: min(2, len(turns) - 1)]
            self._note(f"the model has {limit} positions, and forgets the oldest turn")
        if (count := min(num_tokens, limit - len(ids))) < 1:
            raise InvalidSchemeError(
                f"the turn fills the model's {limit} positions: shorten it"
            )
        tokens = sample_tokens(
            self._decoder, ids, count, sampling, tokenizer.vocab_size
        )
        shown, drawn = itertools.tee(
            itertools.takewhile(lambda x: x not in self._ends, tokens)
        )
        self._turns = [*turns, {"role": "assistant", "content": ""}]
        with wrap_value_errors():
            for delta in tokenizer.decode([], shown):
                self._turns[-1]["content"] += delta
                yield delta
        yield "\n"
        if len(list(drawn)) == count:
            cause = "--tokens" if count == num_tokens else "the model's last position"
            self._note(f"the answer is cut off by {cause}")


def _drop_unset(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}


def _open_model(
    run_dir: Path, uses_adapters: bool, note: LogFn
) -> tuple[TrainedRun, Decoder, _TextFormat]:
    """Asks the sites of a served pipeline if they can answer, or else loads the run."""
    try:
        offer = served.read_offer(run_dir)
    except served.UnavailableError as unavailable:
        # This comes first, since loading may begin with a download of the base.
        note(f"loading the model on this machine alone, since {unavailable}")
        try:
            return _load_model(
                run_dir, uses_adapters, note, max_download=MAX_UNASKED_BYTES
            )
        except (DataError, RunError, SetupError) as error:
            error.args = (f"{error}; {unavailable}",)
            raise
    if offer is None:
        return _load_model(run_dir, uses_adapters, note)
    scheme = read_saved_scheme(offer.meta, run_dir)
    run = TrainedRun(run_dir, scheme, step=0, tensors={}, has_user_loss=False)
    if not uses_adapters:
        _check_adapters(run, note)
    inputs = offer.inputs | run.read_preprocessing(is_required=False)
    if _names_tokenizer(run) and "tokenizer" not in inputs:
        raise SetupError(
            "only site 0 has the tokenizer so far: wait until `diamondc status` shows "
            "a copy here, or serve with the tokenizer's file beside the scheme"
        )
    with _naming_run(run):
        text_format = _read_text_format(run, decode_files(offer.files), inputs)
    decoder = served.ServedDecoder(
        run_dir, offer.num_positions, uses_adapters=uses_adapters, note=note
    )
    return run, decoder, text_format


@explain_full_device()
def _load_model(
    run_dir: Path, uses_adapters: bool, note: LogFn, max_download: int | None = None
) -> tuple[TrainedRun, Decoder, _TextFormat]:
    """Puts the model of a run's checkpoint on this machine's device."""
    run = read_run(run_dir, defers=True, max_download=max_download, note=note)
    config, files, length = run.scheme.model, {}, 0
    with _naming_run(run):
        if folder := find_folder(config, run.directory, is_run=True):
            files = folder.read_files((PREPROCESSING_FILE, *ALLOWED_FILES))
            length = folder.length if folder.task == "language" else 0
        if not (length or isinstance(config, Transformer)):
            raise InvalidSchemeError(
                f"`{run.scheme.name}` is not a `transformer` trained on `text`, nor an "
                "imported language model"
            )
        inputs = run.read_preprocessing(is_required=_names_tokenizer(run))
        text_format = _read_text_format(run, files, inputs)
    train = run.scheme.train
    # A coordinator's copy may lag by hours, and its text would pass for the latest.
    if run.step < train.steps:
        note(f"these are the weights of step {run.step:,} of {train.steps:,}")
    if not uses_adapters:
        _check_adapters(run, note)
        run = run._replace(tensors=disable_adapters(run.tensors, train))
    model, params = build_model(run)
    params = place_weights(params, note=note)
    if not isinstance(config, Transformer):
        return run, PlainDecoder(length, model, params, train.precision), text_format
    config = limit_window(config, train)
    return run, CachedDecoder(config, model, params, train.precision), text_format


def _check_adapters(run: TrainedRun, note: LogFn) -> None:
    """Refuses to leave out adapters that do not exist, and says what else remains."""
    train = run.scheme.train
    if train.adapt is None:
        raise SetupError(
            f"`{run.scheme.name}` was trained without `adapt`, so it has no adapters "
            "to leave out: omit --no-adapter"
        )
    if any(not group.frozen for group in train.groups):
        note("any layers that `groups` have trained whole keep their new weights")


@contextlib.contextmanager
def _naming_run(run: TrainedRun) -> Iterator[None]:
    """Reports an unusable file or tokenizer under the run's name."""
    try:
        yield
    except (OSError, ValueError) as error:
        raise InvalidSchemeError(f"`{run.scheme.name}`: {error}") from error


def _names_tokenizer(run: TrainedRun) -> bool:
    data = run.scheme.data
    return isinstance(data, Text) and data.tokenizer is not None


def _read_text_format(
    run: TrainedRun, kept: dict[str, bytes], inputs: dict[str, Any]
) -> _TextFormat:
    """Takes the data's tokenizer from the run's `inputs`, or else the base's."""
    data = run.scheme.data
    has_tokenizer = _names_tokenizer(run)
    files = kept | decode_files(inputs.get("pretrained", {}))
    end_tokens = find_end_tokens(files)
    if isinstance(data, Text) and not (has_tokenizer or kept):
        if UNKNOWN_TOKENS in inputs:
            raise ValueError(
                "it was trained on files of tokens without a `tokenizer`: `export` "
                "its weights, or train with the tokenizer that made the files"
            )
        return _TextFormat(_ByteTokenizer(), end_tokens, files)
    if not has_tokenizer and TOKENIZER not in files:
        raise ValueError(
            "it is not a `transformer` trained on `text`, and did not start from a "
            f"directory with a `{TOKENIZER}`"
        )
    definition = inputs["tokenizer"] if has_tokenizer else files[TOKENIZER].decode()
    separator = data.separator if isinstance(data, Text) else None
    with explain_missing_library("text(tokenizer = ..)", "tokenizers"):
        tokenizer = _SubwordTokenizer(definition, separator)
    if tokenizer.separator_id is not None:
        end_tokens.append(tokenizer.separator_id)
    return _TextFormat(tokenizer, end_tokens, files)


class _ByteTokenizer:
    """Treats each UTF-8 byte as a token. Byte-level data has no `separator`."""

    vocab_size, definition = encoder.BYTE_VOCAB_SIZE, b"{}"

    def encode(self, text: str, begins: bool = False) -> list[int]:
        return list(text.encode())

    def decode(self, prompt_ids: list[int], tokens: Iterable[int]) -> Iterator[str]:
        # The incremental decoder buffers the bytes of an unfinished character.
        return codecs.iterdecode((bytes([t]) for t in tokens), "utf-8", "replace")


class _SubwordTokenizer:
    """Adds streaming decoding to a Hugging Face tokenizer."""

    def __init__(self, definition: str, separator: str | int | None) -> None:
        from tokenizers import Tokenizer

        # `tokenizers` raises plain `Exception`.
        with as_data_error("the run's tokenizer is not valid", (Exception,)):
            self._tokenizer: Any = Tokenizer.from_str(definition)
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        self.vocab_size: int = self._tokenizer.get_vocab_size()
        self.definition = definition.encode()
        self.separator_id: Any = separator
        if isinstance(separator, str):
            self.separator_id = self._tokenizer.token_to_id(separator)

    def encode(self, text: str, begins: bool = False) -> list[int]:
        """Returns a text's tokens, and if it `begins` a document the first ones too.

        A chat template writes those itself.
        """
        ids: list[int] = self._tokenizer.encode(text, add_special_tokens=False).ids
        if begins:
            ids = encoder.begin_with(encoder.find_first_tokens(self._tokenizer), ids)
        # An empty prompt becomes the separator, which precedes a document in training.
        if not ids and self.separator_id is not None:
            return [self.separator_id]
        return ids

    def decode(self, prompt_ids: list[int], tokens: Iterable[int]) -> Iterator[str]:
        """Yields the text that each token adds."""
        ids = list(prompt_ids)
        emitted = text = self._decode(ids)
        for token in tokens:
            # A token's text depends on its context, so decode the full sequence again.
            ids.append(token)
            text = self._decode(ids)
            if not text.endswith(INCOMPLETE_CHAR):
                yield text[len(emitted) :]
                emitted = text
        yield text[len(emitted) :]

    def _decode(self, ids: list[int]) -> str:
        return str(self._tokenizer.decode(ids, skip_special_tokens=False))
