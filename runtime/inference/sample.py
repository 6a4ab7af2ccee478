"""Draws text from a trained transformer, one token after another.

Keys and values of earlier tokens are kept, so that a token costs one pass of itself.
To the layers this cache looks like a sequence axis: it has the other tokens of the row.
"""

import codecs
import itertools
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.layers.precision import fp32_einsum
from diamond.compiler.parallelism.layers.ring_attention import split_heads
from diamond.dsl.vocabulary.data import Text
from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.data.open import explain_missing_library
from diamond.runtime.data.text import BYTE_VOCAB_SIZE
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.inference.trained_run import build_model, read_run
from diamond.runtime.models.functional import FunctionalModule

# What stands for a character of which some bytes are missing.
INCOMPLETE = "\N{REPLACEMENT CHARACTER}"


class Memory(NamedTuple):
    """Keys and values of the tokens so far: `[layers, 1, tokens, kv_heads, size]`."""

    keys: jax.Array
    values: jax.Array


class TokenCache:
    """The tokens of a row before the one at `position`, in place of a sequence axis.

    Attributes:
        size: Tokens that there is room for.
        position: The place of the token that a pass computes, `int32[]`.
        memory: Those before it; each layer adds its own keys and values.
        window: As in `transformer`.
    """

    def __init__(self, position: jax.Array, memory: Memory, window: int | None) -> None:
        self.size = memory.keys.shape[2]
        self.position, self.memory, self.window = position, memory, window
        self._layer = 0

    def select_local(self, rows: Any) -> jax.Array:
        """Selects the token's row from an array with one row per token."""
        return jax.lax.dynamic_slice_in_dim(jnp.asarray(rows), self.position, 1)

    def attend(self, q: jax.Array, k: jax.Array, v: jax.Array, _: Any) -> jax.Array:
        """Computes attention of the token to itself and all before it."""
        start = (self._layer, 0, self.position, 0, 0)
        self.memory = Memory(
            *(
                jax.lax.dynamic_update_slice(kept, new[None], start)
                for kept, new in zip(self.memory, (k, v), strict=True)
            )
        )
        keys, values = (jnp.swapaxes(x[self._layer], 1, 2) for x in self.memory)
        self._layer += 1
        q = jnp.swapaxes(q, 1, 2) / q.shape[3] ** 0.5
        q, heads = split_heads(q, keys.shape[1], 1), q.shape[1]
        scores = fp32_einsum("bhgqd,bhkd->bhgqk", q, keys)
        distance = self.position - jnp.arange(self.size)
        is_visible = distance >= 0
        if self.window is not None:
            is_visible &= distance < self.window
        weights = jax.nn.softmax(jnp.where(is_visible, scores, -jnp.inf), axis=-1)
        output = fp32_einsum("bhgqk,bhkd->bhgqd", weights.astype(values.dtype), values)
        return jnp.swapaxes(output.reshape(1, heads, 1, -1), 1, 2).astype(values.dtype)


def sample_text(
    folder: Path,
    prompt: str,
    count: int,
    *,
    temperature: float = 1.0,
    seed: int = 0,
) -> Iterator[str]:
    """Yields a prompt, and how the transformer of a run goes on from it.

    It ends early where the model ends a document, if the data has a `separator`.

    Args:
        folder: The run folder.
        prompt: The text before.
        count: Tokens to draw: bytes, or those of the tokenizer of the training.
        temperature: As for `sample_tokens`.
        seed: Likewise.

    Raises:
        InvalidSchemeError: If the run has no transformer for text, or no place for as
            many tokens.
    """
    run = read_run(folder)
    term, data = run.scheme.model, run.scheme.data
    if not isinstance(term, Transformer) or not isinstance(data, Text):
        raise InvalidSchemeError(
            f"`{run.scheme.name}` is no `transformer` trained on `text`"
        )
    coder: _Bytes | _SubwordTokenizer = _Bytes()
    if data.tokenizer is not None:
        with explain_missing_library("text(tokenizer = ..)", "tokenizers"):
            definition = run.read_preprocessing()["tokenizer"]
            coder = _SubwordTokenizer(definition, data.separator)
    model, params = build_model(run)
    known = coder.encode(prompt)
    tokens = sample_tokens(
        term,
        model,
        params,
        known,
        count,
        temperature=temperature,
        seed=seed,
        num_tokens=coder.vocabulary,
    )
    try:
        first = next(tokens)
    except ValueError as error:
        raise InvalidSchemeError(str(error)) from error
    yield prompt
    yield from coder.decode(known, itertools.chain([first], tokens))


class _Bytes:
    """Text whose tokens are its bytes."""

    vocabulary = BYTE_VOCAB_SIZE

    def encode(self, text: str) -> list[int]:
        return list(text.encode())

    def decode(self, known: list[int], tokens: Iterable[int]) -> Iterator[str]:
        # Bytes of one character may come one by one.
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        for token in tokens:
            yield decoder.decode(bytes([token]))
        yield decoder.decode(b"", final=True)


class _SubwordTokenizer:
    """Text whose tokens are those of a tokenizer."""

    def __init__(self, definition: str, separator: str | None) -> None:
        from tokenizers import Tokenizer

        self._tokenizer: Any = Tokenizer.from_str(definition)
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        self.vocabulary: int = self._tokenizer.get_vocab_size()
        self._end = separator and self._tokenizer.token_to_id(separator)

    def encode(self, text: str) -> list[int]:
        # As the text was encoded for the training, where a document follows another.
        tokens = self._tokenizer.encode(text, add_special_tokens=False).ids
        return tokens or ([] if self._end is None else [self._end])

    def decode(self, known: list[int], tokens: Iterable[int]) -> Iterator[str]:
        """Yields the text of tokens, which depends on those before them."""
        ids = list(known)
        before = text = self._decode(ids)
        for token in tokens:
            if token == self._end:
                break
            ids.append(token)
            text = self._decode(ids)
            if not text.endswith(INCOMPLETE):
                yield text[len(before) :]
                before = text
        yield text[len(before) :]

    def _decode(self, ids: list[int]) -> str:
        text: str = self._tokenizer.decode(ids, skip_special_tokens=False)
        return text


def sample_tokens(
    term: Transformer,
    model: FunctionalModule,
    params: Any,
    prompt: Sequence[int],
    count: int,
    *,
    temperature: float = 1.0,
    seed: int = 0,
    num_tokens: int | None = None,
) -> Iterator[int]:
    """Yields tokens that follow a prompt.

    Args:
        term: The model's settings.
        model: The model.
        params: Its parameters.
        prompt: The tokens before, one at least.
        count: How many to draw.
        temperature: Divisor of the logits; with 0 the most likely token is taken.
        seed: Seed of the draws.
        num_tokens: The tokens of the data, where the vocabulary has more.

    Raises:
        ValueError: If the prompt is empty, or positions are learned and there are fewer
            than tokens.
    """
    length = len(prompt) + count
    if not prompt:
        raise ValueError("a prompt needs one token at least")
    if term.positions == "learned" and length > term.context:
        raise ValueError(
            f"the model knows {term.context} positions, and prompt and text have "
            f"{length} tokens"
        )

    @jax.jit
    def step(
        params: Any, token: jax.Array, position: jax.Array, memory: Memory
    ) -> tuple[jax.Array, Memory]:
        module = model.merge(params)
        cache = TokenCache(position, memory, term.window)
        module.sequence = cache
        for block in module.blocks:
            block.attention.sequence = cache
        logits = module(token[None, None])[0, 0, :num_tokens]
        key = jax.random.fold_in(jax.random.key(seed), position)
        if temperature == 0:
            return jnp.argmax(logits), cache.memory
        return jax.random.categorical(key, logits / temperature), cache.memory

    heads, size = term.kv_heads or term.heads, term.head_dim or term.width // term.heads
    empty = jnp.zeros((term.layers, 1, length, heads, size), params["embed"].dtype)
    params, memory = jax.device_put(params), Memory(empty, empty)
    token = prompt[0]
    for position in range(length - 1):
        arguments = jnp.asarray(token, jnp.int32), jnp.asarray(position, jnp.int32)
        drawn, memory = step(params, *arguments, memory)
        if position + 1 < len(prompt):
            token = prompt[position + 1]
        else:
            token = int(drawn)
            yield token
