"""A plugin's codec, for which the reference calls the user's own two functions.

So the engines check each other's padding, keys, feedback and collectives, but not the
user's mathematics.
"""

import functools
import inspect
from collections.abc import Callable

import jax
import numpy as np

from diamond.dsl.vocabulary.plugins import PluginCodec
from diamond.runtime.core.reference.compression.blockwise import BlockContext
from diamond.runtime.core.reference.vectors import Array


def round_trip(config: PluginCodec, values: Array, context: BlockContext) -> Array:
    """Returns C(values), with each block in the message and row that it is sent in."""
    assert context.places is not None and context.is_value is not None
    # A codec that does not ask for `counts` takes its padding for values.
    is_value = context.is_value.reshape(-1, config.block) | (not _takes_counts(config))
    blocks = np.where(is_value, values.reshape(-1, config.block), 0)
    keys = context.places.keys[:: config.block]
    rows = context.places.indices[:: config.block] // config.block
    decoded = blocks.copy()
    for key in np.unique(keys[rows >= 0]):
        is_sent = (keys == key) & (rows >= 0)
        message = np.zeros((rows[is_sent].max() + 1, config.block), values.dtype)
        message[rows[is_sent]] = blocks[is_sent]
        counts = np.full(len(message), config.block, np.int32)
        counts[rows[is_sent]] = is_value[is_sent].sum(axis=1)
        received = np.asarray(_jit_round_trip(config)(message, key, counts))
        decoded[is_sent] = received[rows[is_sent]]
    return np.where(is_value, decoded, 0).ravel()


def round_trip_tokens(config: PluginCodec, x: jax.Array) -> jax.Array:
    """Returns what a pipeline's next stage decodes of `x`, within a traced function."""
    width = x.shape[-1]
    config = config.fit_to_token(width)
    tokens = x.reshape(-1, width)
    zeros = np.zeros((len(tokens), -width % config.block), x.dtype)
    padded = jax.lax.concatenate([tokens, zeros], 1)
    # The key is the sum of the squared positions after which the values rise.
    positions = np.arange(padded.size - 1, dtype=np.uint32)
    rises = padded.ravel()[1:] > padded.ravel()[:-1]
    key = (rises * positions**2).sum(dtype=np.uint32)
    of_token = np.minimum(width - np.arange(0, width, config.block), config.block)
    counts = np.tile(of_token.astype(np.int32), len(tokens))
    decoded = _jit_round_trip(config)(padded.reshape(-1, config.block), key, counts)
    return decoded.reshape(padded.shape)[:, :width].reshape(x.shape)


@functools.lru_cache(maxsize=32)
def _jit_round_trip(config: PluginCodec) -> Callable[..., jax.Array]:
    with jax.ensure_compile_time_eval():
        encode, decode = config.function(**config.arguments())

    def send(blocks: jax.Array, word: jax.Array, counts: jax.Array) -> jax.Array:
        wide = blocks if blocks.dtype == np.float64 else blocks.astype(np.float32)
        key = jax.random.key(word, impl="threefry2x32")
        if _takes_counts(config):
            payload = encode(wide, key, counts=counts[:, None])
        else:
            payload = encode(wide, key)
        # Without the barrier, XLA may skip a rounding that `decode` undoes at once.
        decoded: jax.Array = decode(jax.lax.optimization_barrier(payload))
        return decoded.astype(blocks.dtype)

    return jax.jit(send)


@functools.lru_cache(maxsize=32)
def _takes_counts(config: PluginCodec) -> bool:
    with jax.ensure_compile_time_eval():
        encode, _ = config.function(**config.arguments())
    return "counts" in inspect.signature(encode).parameters
