"""Autoregressive text generation from a trained transformer, with a KV cache.

The model has no separate decoding mode. Decoding reuses its hook for sequence
parallelism, through which a layer that holds only some tokens attends to the others.
`CachedAttention` implements that hook, with the current token as the only local one and
all earlier keys and values in the cache.
"""

import codecs
import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.layers.online_softmax import split_heads
from diamond.compiler.parallelism.layers.precision import fp32_einsum
from diamond.compiler.step.task import Params
from diamond.dsl.vocabulary.data import Text
from diamond.dsl.vocabulary.hugging_face import count_positions
from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.data.open import explain_missing_library
from diamond.runtime.data.text import BYTE_VOCAB_SIZE
from diamond.runtime.failures import InvalidSchemeError, as_data_error
from diamond.runtime.inference.trained_run import TrainedRun, build_model, read_run
from diamond.runtime.models.functional import FunctionalModule
from diamond.runtime.weights.pretrained_files import decode_files, find_end_tokens
from diamond.runtime.weights.start import TOKENIZER

# A tokenizer decodes a partial UTF-8 sequence to this character.
INCOMPLETE_CHAR = "\N{REPLACEMENT CHARACTER}"


class KVCache(NamedTuple):
    """The keys and values of one layer, each `[1, tokens, kv_heads, head_dim]`."""

    keys: jax.Array
    values: jax.Array


@dataclass(eq=False)
class CachedAttention:
    """Stands in for one layer's `SequenceGroup` while a single token is decoded.

    Attributes:
        position: Index of the current token, an int32 scalar.
        cache: Keys and values so far. `attend` adds those of the current token.
        window: Size of the sliding attention window, or None for full attention.
    """

    position: jax.Array
    cache: KVCache
    window: int | None

    @property
    def size(self) -> int:
        """`SequenceGroup.size`, the number of shards. Here each token is one."""
        return self.cache.keys.shape[1]

    def select_local(self, rows: Any) -> jax.Array:
        """Selects the current token's row from a table such as position embeddings."""
        return jax.lax.dynamic_slice_in_dim(jnp.asarray(rows), self.position, 1)

    def attend(self, q: jax.Array, k: jax.Array, v: jax.Array, *_: Any) -> jax.Array:
        """Caches the token's key and value, and attends to all visible positions.

        `q` and the result have shape `[1, 1, heads, head_dim]`, while `k` and `v` have
        `kv_heads` heads.
        """
        self.cache = KVCache(
            jax.lax.dynamic_update_slice_in_dim(self.cache.keys, k, self.position, 1),
            jax.lax.dynamic_update_slice_in_dim(self.cache.values, v, self.position, 1),
        )
        keys, values = (jnp.swapaxes(x, 1, 2) for x in self.cache)
        queries = jnp.swapaxes(q, 1, 2) / q.shape[-1] ** 0.5
        queries = split_heads(queries, keys.shape[1], 1)
        # b: batch, h: KV head, g: query head in its group, q/k: token, d: head_dim.
        scores = fp32_einsum("bhgqd,bhkd->bhgqk", queries, keys)
        # The cache has a static shape, so slots that are not filled yet must be masked.
        distance = self.position - jnp.arange(self.size)
        is_visible = distance >= 0
        if self.window is not None:
            is_visible &= distance < self.window
        weights = jax.nn.softmax(jnp.where(is_visible, scores, -jnp.inf), axis=-1)
        output = fp32_einsum("bhgqk,bhkd->bhgqd", weights.astype(values.dtype), values)
        return output.reshape(q.shape).astype(values.dtype)


def sample_text(
    run_dir: Path,
    prompt: str,
    num_tokens: int,
    *,
    temperature: float = 1.0,
    seed: int = 0,
) -> Iterator[str]:
    """Yields the prompt, followed by pieces of generated text as they are sampled.

    Generation stops early at the data's separator or a pretrained model's end token.

    Args:
        run_dir: Run directory.
        prompt: Text to continue.
        num_tokens: Maximum number of new tokens, which are bytes without a tokenizer.
        temperature: Divisor of the logits. 0 selects greedy decoding.
        seed: Random seed for sampling.

    Raises:
        InvalidSchemeError: If the run is not a transformer that reads text, or the
            sequence exceeds its learned position embeddings.
    """
    run = read_run(run_dir)
    config = run.scheme.model
    if not isinstance(config, Transformer):
        raise InvalidSchemeError(
            f"`{run.scheme.name}` is not a `transformer` trained on `text`"
        )
    try:
        tokenizer, end_tokens = _read_tokenizer(run)
    except ValueError as error:
        raise InvalidSchemeError(f"`{run.scheme.name}`: {error}") from error
    model, params = build_model(run)
    prompt_ids = tokenizer.encode(prompt)
    if run.scheme.train.pretrained is None:  # It has never attended any further.
        window = min(config.window or config.context, config.context)
        config = replace(config, window=window)
    tokens = sample_tokens(
        config,
        model,
        params,
        prompt_ids,
        num_tokens,
        temperature=temperature,
        seed=seed,
        vocab_size=tokenizer.vocab_size,
    )
    try:
        # Start the generator, so that invalid arguments fail before any text is output.
        first_tokens = list(itertools.islice(tokens, 1))
    except ValueError as error:
        raise InvalidSchemeError(str(error)) from error
    yield prompt
    tokens = itertools.chain(first_tokens, tokens)
    tokens = itertools.takewhile(lambda token: token not in end_tokens, tokens)
    yield from tokenizer.decode(prompt_ids, tokens)


def _read_tokenizer(
    run: TrainedRun,
) -> "tuple[_ByteTokenizer | _SubwordTokenizer, list[int]]":
    """Returns the tokenizer of the data or else of the base, and the end tokens."""
    data = run.scheme.data
    has_tokenizer = isinstance(data, Text) and data.tokenizer is not None
    inputs = run.read_preprocessing(is_required=has_tokenizer)
    files = decode_files(inputs.get("pretrained", {}))
    end_tokens = find_end_tokens(files)
    if isinstance(data, Text) and not has_tokenizer:
        return _ByteTokenizer(), end_tokens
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
    return tokenizer, end_tokens


class _ByteTokenizer:
    """Treats each UTF-8 byte as a token. Byte-level data has no `separator`."""

    vocab_size = BYTE_VOCAB_SIZE

    def encode(self, text: str) -> list[int]:
        return list(text.encode())

    def decode(self, prompt_ids: list[int], tokens: Iterable[int]) -> Iterator[str]:
        # The incremental decoder buffers the bytes of an unfinished character.
        return codecs.iterdecode((bytes([t]) for t in tokens), "utf-8", "replace")


class _SubwordTokenizer:
    """Adds streaming decoding to a Hugging Face tokenizer."""

    def __init__(self, definition: str, separator: str | None) -> None:
        from tokenizers import Tokenizer

        # `tokenizers` raises plain `Exception`.
        with as_data_error("the run's tokenizer is not valid", (Exception,)):
            self._tokenizer: Any = Tokenizer.from_str(definition)
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        self.vocab_size: int = self._tokenizer.get_vocab_size()
        self.separator_id = None
        if separator is not None:
            self.separator_id = self._tokenizer.token_to_id(separator)

    def encode(self, text: str) -> list[int]:
        # Match training, which adds no special tokens. An empty prompt becomes the
        # separator, which precedes the start of a document there.
        ids: list[int] = self._tokenizer.encode(text, add_special_tokens=False).ids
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


def sample_tokens(
    config: Transformer,
    model: FunctionalModule,
    params: Params,
    prompt: Sequence[int],
    num_tokens: int,
    *,
    temperature: float = 1.0,
    seed: int = 0,
    vocab_size: int | None = None,
) -> Iterator[int]:
    """Yields sampled token IDs that continue a prompt.

    Args:
        config: Architecture of the transformer.
        model: The transformer as pure functions.
        params: Unsharded model parameters.
        prompt: Token IDs to continue, at least one.
        num_tokens: Number of tokens to sample.
        temperature: Divisor of the logits. 0 selects greedy decoding.
        seed: Random seed for sampling.
        vocab_size: If given, only IDs below this value are sampled. Use it if the
            model's vocabulary is larger than the tokenizer's.

    Raises:
        ValueError: If the prompt is empty, or the sequence exceeds the learned position
            embeddings.
    """
    length = len(prompt) + num_tokens
    if not prompt:
        raise ValueError("a prompt needs at least one token")
    num_positions = count_positions(config)
    if num_positions is not None and length > num_positions:
        raise ValueError(
            f"the model supports {num_positions} positions, but the prompt and "
            f"generated text have {length} tokens"
        )

    @jax.jit(donate_argnames="caches")
    def step(
        params: Params, token: jax.Array, position: jax.Array, caches: list[KVCache]
    ) -> tuple[jax.Array, list[KVCache]]:
        """Feeds one token, and returns the sampled next token and the new caches."""
        module = model.merge(params)
        layers = [CachedAttention(position, cache, config.window) for cache in caches]
        module.sequence_group = layers[0]  # Any of them can select a position's row.
        for block, layer in zip(module.blocks, layers, strict=True):
            block.attention.sequence_group = layer
        logits = module(token[None, None])[0, 0, :vocab_size]
        caches = [layer.cache for layer in layers]
        if temperature == 0:
            return jnp.argmax(logits), caches
        key = jax.random.fold_in(jax.random.key(seed), position)
        return jax.random.categorical(key, logits / temperature), caches

    num_kv_heads = config.kv_heads or config.heads
    head_dim = config.head_dim or config.width // config.heads
    shape = (config.layers, 2, 1, length, num_kv_heads, head_dim)
    caches = [KVCache(*layer) for layer in jnp.zeros(shape, params["embed"].dtype)]
    params = jax.device_put(params)
    # The prompt is fed one token at a time too, so only one shape is compiled.
    token = prompt[0]
    for position in range(length - 1):
        next_token, caches = step(params, jnp.int32(token), jnp.int32(position), caches)
        if position + 1 < len(prompt):
            token = prompt[position + 1]
        else:
            token = int(next_token)
            yield token
