"""Generates text: computes the logits of the next token, and samples from them.

`sample_tokens` is the loop, and calls a decoder for each token. `CachedDecoder` serves
the built-in transformer, and caches keys and values. `PlainDecoder` serves any other
causal model, and reads the whole text again for each token. `served.py` has a third
decoder, which asks the stages of a served pipeline.

The transformer has no separate decoding mode. It does support sequence parallelism, in
which a device holds only some of the tokens, and a `SequenceGroup` object computes
their attention to all the others. Decoding puts a `CachedAttention` in that object's
place. The new tokens count as the ones that the device holds, and the keys and values
of all earlier tokens come from the cache.
"""

import itertools
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from numbers import Integral
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.backend.compat import use_fp32_products
from diamond.compiler.kernels.attention.online_softmax import split_heads
from diamond.compiler.kernels.precision import fp32_einsum
from diamond.compiler.parallelism.bottleneck import pad_channels
from diamond.compiler.parallelism.layers.block_loop import LoopSettings, configure_loop
from diamond.compiler.step.model_variables import join_trees
from diamond.compiler.step.task import Params, make_zeros
from diamond.dsl.vocabulary.external_models.hugging_face import count_positions
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.core.models.adapters import is_adapter_param
from diamond.runtime.core.models.functional import FunctionalModule
from diamond.runtime.core.models.segments import map_activations
from diamond.runtime.core.models.token_rows import find_tables
from diamond.runtime.inference.placement import explain_full_device

# This many tokens of a prompt are computed in one pass, so that the weights are read
# from memory once for all of them.
CHUNK_TOKENS = 32
# If the model has no limit on its positions, the cache starts with room for this many
# tokens. It doubles when it is full, and each new size is compiled anew.
FIRST_CACHE_TOKENS = 1024


class Sampling(NamedTuple):
    """The settings by which tokens are drawn, which `diamond.sample` documents."""

    temperature: float = 1.0
    seed: int = 0
    top_p: float = 1.0
    top_k: int = 0

    def draw(self, logits: Any, position: int) -> int:
        """Returns the token that follows `position`."""
        if self.temperature == 0:
            return int(logits.argmax())
        logits = logits / self.temperature
        if 0 < self.top_k < len(logits):
            logits[logits < np.partition(logits, -self.top_k)[-self.top_k]] = -np.inf
        if self.top_p < 1:
            order = np.argsort(-logits)
            mass = np.cumsum(np.exp(logits[order] - logits.max()), dtype=np.float64)
            logits[order[np.searchsorted(mass, self.top_p * mass[-1]) + 1 :]] = -np.inf
        key = jax.random.fold_in(jax.random.key(self.seed), position)
        return int(jax.random.categorical(key, logits))


class Decoder(ABC):
    """Chooses the tokens of a language model.

    Attributes:
        num_positions: The most tokens that a text may have, if there is a limit.
    """

    num_positions: int | None

    @abstractmethod
    def draw(self, ids: list[int], sampling: Sampling, vocab_size: int | None) -> int:
        """Returns a token that follows `ids`, and is below `vocab_size`."""

    def close(self) -> None:  # noqa: B027
        """Releases any other machines that compute for this decoder."""


class _LocalDecoder(Decoder):
    """A decoder whose model is on this machine's device."""

    @abstractmethod
    def __call__(self, ids: list[int]) -> Any:
        """Returns the logits of the token after `ids`."""

    def draw(self, ids: list[int], sampling: Sampling, vocab_size: int | None) -> int:
        with explain_full_device():
            logits = np.asarray(self(ids))
        return sampling.draw(logits[:vocab_size], len(ids) - 1)


class KVCache(NamedTuple):
    """The keys and values of one layer, each `[1, tokens, kv_heads, head_dim]`."""

    keys: jax.Array
    values: jax.Array


@dataclass(eq=False)
class CachedAttention:
    """Stands in for one layer's `SequenceGroup` while new tokens are decoded.

    Attributes:
        position: Index of the first new token, a scalar.
        count: Number of new tokens.
        cache: Keys and values so far. `attend` adds those of the new tokens.
        window: Size of the sliding attention window, or None for full attention.
    """

    position: jax.Array
    count: int
    cache: KVCache
    window: int | None

    @property
    def size(self) -> int:
        """The number of groups of `count` tokens that cover the cache.

        In a real `SequenceGroup`, `size` is the number of devices that share the
        sequence. The model multiplies it by the number of tokens that it holds, to
        learn how many position embeddings it needs. With this value, those cover the
        whole cache.
        """
        return -(-self.cache.keys.shape[1] // self.count)

    def select_local(self, rows: Any) -> jax.Array:
        """Selects the new tokens' rows from a table such as position embeddings."""
        return jax.lax.dynamic_slice_in_dim(
            jnp.asarray(rows), self.position, self.count
        )

    def attend(self, q: jax.Array, k: jax.Array, v: jax.Array, *_: Any) -> jax.Array:
        """Caches the new keys and values, and attends to all visible positions.

        `q` and the result are `[1, count, heads, head_dim]`, while `k` and `v` have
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
        positions = self.position + jnp.arange(self.count)
        distance = positions[:, None] - jnp.arange(keys.shape[2])
        is_visible = distance >= 0
        if self.window is not None:
            is_visible &= distance < self.window
        weights = jax.nn.softmax(jnp.where(is_visible, scores, -jnp.inf), axis=-1)
        output = fp32_einsum("bhgqk,bhkd->bhgqd", weights.astype(values.dtype), values)
        return jnp.moveaxis(output, 3, 1).reshape(q.shape).astype(values.dtype)


class PlainDecoder(_LocalDecoder):
    """Decodes without a cache, by running a causal model on all tokens each time.

    The model takes a fixed number of tokens, so the text is padded with -1.
    """

    num_positions: int

    def __init__(
        self,
        length: int,
        model: FunctionalModule,
        params: Params,
        precision: str = "fp32",
    ) -> None:
        self.num_positions, self._params = length, jax.device_put(params)
        products = use_fp32_products(jax.default_backend(), precision)
        self._apply = jax.jit(
            products(lambda params, x, i: model.merge(params)(x[None])[0, i])
        )

    def __call__(self, ids: list[int]) -> Any:
        """Returns the logits of the token after `ids`."""
        x = np.array(ids + [-1] * (self.num_positions - len(ids)), np.int32)
        return self._apply(self._params, x, len(ids) - 1)


class CachedLayers:
    """Computes the built-in transformer, or one stage of it, for a few tokens at once.

    The methods' `params` need only the layers that they read, and may have further dims
    of size 1, as in a training state. Activations are `[1, tokens, channels]`.

    Args:
        config: The architecture.
        model: The whole model.
        shapes: The shapes of all its parameters.
        blocks: The indices of the blocks to compute, each of which gets a cache.
        precision: The scheme's `precision`.

    Attributes:
        shapes: Those of the layers that `run_part` takes, with a single block.
        run_part: `_trace`, compiled.
    """

    def __init__(
        self,
        config: Transformer,
        model: FunctionalModule,
        *,
        shapes: Params,
        blocks: range,
        precision: str,
    ) -> None:
        self._config = config
        self._model = model
        self.shapes = _select_layers(shapes, 0)
        self._blocks = blocks
        self._dtype = jnp.promote_types(shapes["embed"].dtype, "float32")
        trace = use_fp32_products(jax.default_backend(), precision)(self._trace)
        self.run_part = jax.jit(
            trace, static_argnames=("part", "size"), donate_argnames="cache"
        )
        self.clear()

    def clear(self) -> None:
        """Frees the caches."""
        self._caches: dict[int, KVCache] = {}
        self._size = count_positions(self._config) or FIRST_CACHE_TOKENS

    def reserve(self, length: int) -> None:
        """Makes room in the caches for a text of `length` tokens."""
        if not self._caches:
            self._caches = {i: self.make_cache(self._size) for i in self._blocks}
        while length > self._size:
            self._size *= 2
            for index, cache in self._caches.items():
                self._caches[index] = KVCache(*(jnp.hstack([x, x]) for x in cache))

    def make_cache(self, size: int) -> KVCache:
        """Returns one block's empty cache, with room for `size` tokens."""
        config = self._config
        head_dim = config.head_dim or config.width // config.heads
        shape = (1, size, config.kv_heads or config.heads, head_dim)
        return KVCache(jnp.zeros(shape, self._dtype), jnp.zeros(shape, self._dtype))

    def pass_blocks(
        self, params: Params, tokens: Sequence[int], start: int, x: Any = None
    ) -> Any:
        """Returns the blocks' output for up to `CHUNK_TOKENS` tokens from `start` on.

        `x` is their input, or None to begin with the embedding.
        """
        count = 1 if len(tokens) == 1 else CHUNK_TOKENS
        if start + count > self._size:  # The cache has no room for the padding.
            inputs = [None] * len(tokens) if x is None else np.hsplit(x, len(tokens))
            outputs = [
                self.pass_blocks(params, [token], start + offset, inputs[offset])
                for offset, token in enumerate(tokens)
            ]
            return np.hstack(outputs)
        # A short chunk is padded with repeated tokens. Their cache entries are
        # overwritten before any real token attends to them.
        repeated = np.arange(count) % len(tokens)
        padded = np.array(tokens, np.int32)[repeated]
        run = partial(self.run_part, size=self._size, tokens=padded, start=start)
        if x is None:
            x, _ = run("embed", _select_layers(params))
        else:
            x = x[:, repeated]
        for index in self._blocks:
            x, self._caches[index] = run(
                "block",
                _select_layers(params, index),
                x=x,
                block_index=index,
                cache=self._caches[index],
            )
        return np.asarray(x)[:, : len(tokens)]

    def compute_logits(self, params: Params, x: Any) -> Any:
        """Returns the logits that follow the last token of the last block's output."""
        # The head reads neither the token nor its position.
        tokens = np.zeros(1, np.int32)
        logits, _ = self.run_part(
            "head", _select_layers(params), size=1, tokens=tokens, start=0, x=x[:, -1:]
        )
        return logits

    def _trace(
        self,
        part: str,
        layers: Params,
        *,
        size: int,
        tokens: jax.Array,
        start: jax.Array,
        x: Any = None,
        block_index: Any = 0,
        cache: KVCache | None = None,
    ) -> tuple[jax.Array, KVCache | None]:
        """Computes one `part` of the model: "embed", "block" or "head".

        The whole model is traced, with zeros for what `layers` lacks. Only the part's
        result is returned, so XLA removes the computation of the other parts. A block's
        weights are an argument, so all blocks share one compiled program.
        """
        layers = jax.tree.map(
            lambda array, like: array.reshape(like.shape),
            join_trees(make_zeros(self.shapes), layers),
            self.shapes,
        )
        names = map(str, range(self._config.layers))
        module = self._model.merge(
            {**layers, "blocks": dict.fromkeys(names, layers["blocks"])}
        )
        attention = CachedAttention(
            position=start,
            count=len(tokens),
            cache=cache or self.make_cache(size),
            window=self._config.window,
        )
        module.sequence_group = module.blocks[0].attention.sequence_group = attention
        results: dict[str, Any] = {}

        def replace_blocks(apply_first: Any, embedded: Any) -> Any:
            results["embed"] = embedded
            if x is None:
                return embedded
            # After a bottleneck, a stage gets only the channels that are not zero.
            given = map_activations(lambda y: pad_channels(x, y.shape[-1]), embedded)
            if part == "block":
                results["block"] = apply_first(given)
            return given

        settings = LoopSettings(replace_blocks=replace_blocks, block_index=block_index)
        with configure_loop(settings):
            results["head"] = module(tokens[None])[0, 0]
        # A mixture's routing statistics follow its activations, and are not needed.
        return jax.tree.leaves(results[part])[0], attention.cache if cache else None


def _select_layers(params: Params, index: int | None = None) -> Params:
    """Returns the layers outside the blocks, with any one block under `blocks`."""
    return {**params, "blocks": {} if index is None else params["blocks"][str(index)]}


class CachedDecoder(_LocalDecoder):
    """Decodes with the built-in transformer, and caches keys and values between calls.

    A call computes only the tokens after the prefix that it shares with the previous
    call. A prompt is read in chunks of `CHUNK_TOKENS`.
    """

    def __init__(
        self,
        config: Transformer,
        model: FunctionalModule,
        params: Params,
        precision: str = "fp32",
    ) -> None:
        self.num_positions = count_positions(config)
        self._params = jax.device_put(params)
        self._layers = CachedLayers(
            config,
            model,
            shapes=self._params,
            blocks=range(config.layers),
            precision=precision,
        )
        self._ids: list[int] = []

    def __call__(self, ids: list[int]) -> Any:
        """Returns the logits of the token after `ids`."""
        self._layers.reserve(len(ids))
        for chunk in list_chunks(count_cached(self._ids, ids), len(ids)):
            x = self._layers.pass_blocks(self._params, ids[chunk], chunk.start)
        self._ids = list(ids)
        return self._layers.compute_logits(self._params, x)


def count_cached(former: Sequence[int], ids: Sequence[int]) -> int:
    """Returns how many of `ids` need not be computed after the text `former`.

    The last token is always computed, since no cache has its logits.
    """
    known = min(len(former), len(ids) - 1)
    return next((i for i in range(known) if former[i] != ids[i]), known)


def list_chunks(start: int, length: int) -> list[slice]:
    """Divides the rest of a text into passes, of which the last has a single token.

    Example:
        >>> [(chunk.start, chunk.stop) for chunk in list_chunks(3, 41)]
        [(3, 35), (35, 40), (40, 41)]
    """
    bounds = [*range(start, length - 1, CHUNK_TOKENS), length - 1, length]
    return list(itertools.starmap(slice, itertools.pairwise(bounds)))


def limit_window(config: Transformer, train: Train) -> Transformer:
    """Keeps a model that was not pretrained from attending further than in training."""
    if train.pretrained is not None:
        return config
    return replace(config, window=min(config.window or config.context, config.context))


def disable_adapters(tensors: Mapping[str, Any], train: Train) -> dict[str, Any]:
    """Returns weights by their dotted paths, with adapters that add nothing."""
    plain = {
        name: 0 * x if is_adapter_param(name) else x for name, x in tensors.items()
    }
    for name, (table, dim) in find_tables(tensors).items():
        assert train.adapt is not None
        # A stage's arrays have leading dims of size 1, and a deferred one takes slices.
        before = (slice(None),) * (len(tensors[table].shape) - 2 + dim)
        rows = [tensors[table][*before, x : x + 1] for x in train.adapt.tokens]
        plain[name] = plain[name] + np.reshape(rows, plain[name].shape).astype(
            plain[name].dtype
        )
    return plain


def sample_tokens(
    decoder: Decoder,
    prompt: Sequence[int],
    num_tokens: int,
    sampling: Sampling,
    vocab_size: int | None = None,
) -> Iterator[int]:
    """Yields token IDs that continue a prompt, all below the tokenizer's `vocab_size`.

    Raises:
        ValueError: If the prompt is empty, or the model has too few positions.
    """
    ids, length = list(prompt), len(prompt) + num_tokens
    if not prompt:
        raise ValueError("a prompt needs at least one token")
    if not 0 < sampling.top_p <= 1:
        raise ValueError(f"`top_p` must be above 0 and at most 1, not {sampling.top_p}")
    if not (isinstance(sampling.top_k, Integral) and sampling.top_k >= 0):
        raise ValueError(f"`top_k` must be a count or 0, not {sampling.top_k!r}")
    if length > (decoder.num_positions or length):
        raise ValueError(
            f"the model supports {decoder.num_positions} positions, but the prompt and "
            f"generated text have {length} tokens: lower `--tokens`"
        )
    while len(ids) < length:
        ids.append(decoder.draw(ids, sampling, vocab_size))
        yield ids[-1]
