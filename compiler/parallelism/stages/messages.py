"""Turns the array that a pipeline stage sends into bytes, and back.

A message is one vector of bytes, so it pays a link's latency once, whatever parts its
codec has. Its length follows from the array's shape. The receiver needs nothing but
that shape and the codec's settings, and neither side keeps any state.

All codecs read the array as `[tokens, channels]`, with the channels in its last dim. No
scale is shared between tokens, because their norms differ by orders of magnitude.

A codec here is that of a single cut between two stages, as `select_cut` returns it.
"""

import functools
import itertools
from typing import Any

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from diamond.compiler.exchange.compression.cast import cast
from diamond.compiler.exchange.contract import Codec
from diamond.compiler.exchange.own_codec import make_own_codec
from diamond.compiler.exchange.payloads.bucket import make_bucket, round_up
from diamond.compiler.exchange.payloads.compressed_mean import (
    find_block_counts,
    with_block_counts,
)
from diamond.compiler.exchange.payloads.integers import max_abs, quantize
from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.compiler.parallelism.stages import rotated, token_bits, token_prediction
from diamond.dsl.vocabulary import Cast, Int8, Rotated
from diamond.dsl.vocabulary.plugins import PluginCodec

StageCodec = Cast | Int8 | Rotated | PluginCodec
_MAX_INT8_LEVEL = 127
# `cast` scales a token to below 2^7, which all narrow types hold with room to spare.
_CAST_EXPONENT = 7
# With larger shifts, the factor or its reciprocal would not be a normal fp32.
_MAX_SHIFT = 126


def encode_message(
    codec: StageCodec,
    x: jax.Array,
    *,
    is_gradient: bool,
    activations: jax.Array | None = None,
) -> jax.Array:
    """Returns the `uint8` vector that stands for activations, or for their gradient.

    Under `gradient_bits`, a gradient needs its `activations`, as they were decoded.

    Example:
        >>> x = jnp.ones((4, 64, 16), jnp.bfloat16)
        >>> x.nbytes, encode_message(Rotated(bits=4), x, is_gradient=False).nbytes
        (8192, 2400)
    """
    leaves = jax.tree.leaves(_encode(codec, x, is_gradient, activations))
    parts = [jax.lax.bitcast_convert_type(leaf, jnp.uint8).ravel() for leaf in leaves]
    return jnp.concatenate(parts)


def decode_message(
    codec: StageCodec, message: jax.Array, like: Any, *, is_gradient: bool
) -> jax.Array:
    """Returns the array that a message stands for, in the shape and dtype of `like`."""
    layout = _encode.eval_shape(codec, like, is_gradient, like if is_gradient else None)
    leaves, treedef = jax.tree.flatten(layout)
    *cuts, _ = itertools.accumulate(leaf.size * leaf.dtype.itemsize for leaf in leaves)
    arrays = [
        # A bitcast to a wider type consumes a last dim that has the bytes of one value.
        jax.lax.bitcast_convert_type(
            part.reshape(-1, leaf.dtype.itemsize), leaf.dtype
        ).reshape(leaf.shape)
        for part, leaf in zip(jnp.split(message, cuts), leaves, strict=True)
    ]
    dtype = jnp.promote_types(like.dtype, jnp.float32)
    tokens: jax.Array = _decode(
        codec, jax.tree.unflatten(treedef, arrays), dtype, like.shape[-1]
    )
    return tokens.reshape(like.shape).astype(like.dtype)


# With `jit`, all messages of one shape share a trace.
@functools.partial(jax.jit, static_argnums=(0, 2), inline=True)
def _encode(
    codec: StageCodec, x: jax.Array, is_gradient: bool, activations: jax.Array | None
) -> Any:
    tokens = widen_to_fp32(x).reshape(-1, x.shape[-1])
    match codec:
        case Rotated(gradient_bits=mean_bits) if is_gradient and mean_bits:
            assert activations is not None and not isinstance(mean_bits, tuple)
            activations = widen_to_fp32(activations).reshape(tokens.shape)
            return token_bits.encode(tokens, activations, mean_bits)
        case Rotated(bits=bits):
            assert isinstance(bits, int)
            if codec.predict and not is_gradient:
                return token_prediction.encode(tokens, bits)
            return rotated.encode(tokens, bits, is_gradient=is_gradient)
        case PluginCodec():
            own = _fit_own_codec(codec, width=tokens.shape[1])
            padding = -tokens.shape[1] % own.block
            vector = jnp.pad(tokens, ((0, 0), (0, padding))).ravel()
            token = make_bucket((tokens.shape[1:],), block=own.block)
            if (counts := find_block_counts(own, token)) is not None:
                own = with_block_counts(own, jnp.tile(counts, len(tokens)))
            return own.encode(vector, _derive_key(vector) if own.is_random else None)
        case Int8():
            width = tokens.shape[1]
            block = min(codec.block, width)
            padded = jnp.pad(tokens, ((0, 0), (0, -width % block)))
            levels, scales = quantize(padded.reshape(-1, block), _MAX_INT8_LEVEL)
            # The padding of a token's last block is not sent.
            levels = levels.reshape(padded.shape)[:, :width]
            return levels.astype(jnp.int8), scales.reshape(len(tokens), -1)
        case Cast(to="bf16"):
            return cast(to="bf16").encode(tokens, None), None
        case Cast():
            # Unscaled, gradients would underflow these types, and the activations of a
            # pretrained model would overflow them.
            _, exponents = jnp.frexp(max_abs(tokens))
            shifts = jnp.clip(_CAST_EXPONENT - exponents, -_MAX_SHIFT, _MAX_SHIFT)
            scaled = tokens * _make_powers_of_two(shifts, tokens.dtype)
            return cast(to=codec.to).encode(scaled, None), shifts.astype(jnp.int8)


@functools.partial(jax.jit, static_argnums=(0, 2, 3), inline=True)
def _decode(codec: StageCodec, payload: Any, dtype: DTypeLike, width: int) -> jax.Array:
    if isinstance(codec, PluginCodec):
        own = _fit_own_codec(codec, width)
        padded = own.decode(payload, dtype).reshape(-1, round_up(width, own.block))
        return padded[:, :width]
    if isinstance(payload, token_prediction.PredictedTokens):
        return token_prediction.decode(payload, dtype)
    if isinstance(payload, token_bits.TokenPlanes):
        return token_bits.decode(payload, dtype)
    if isinstance(codec, Rotated):
        assert isinstance(codec.bits, int)
        return rotated.decode(payload, codec.bits, dtype)
    codes, scales = payload
    if isinstance(codec, Int8):
        scales = jnp.repeat(scales, min(codec.block, width), axis=1)[:, :width]
        return jnp.multiply(codes.astype(dtype), scales.astype(dtype))
    values = cast(to=codec.to).decode(codes, dtype)
    return values if scales is None else values * _make_powers_of_two(-scales, dtype)


def _fit_own_codec(term: PluginCodec, width: int) -> Codec:
    """Builds a plugin's codec for tokens of this width."""
    fitted = term.fit_to_token(width)
    try:
        return make_own_codec(fitted)
    except ValueError as error:
        if fitted == term:
            raise
        raise ValueError(
            f"{error}\n  a pipeline lowers `block` to the {width} values of a token: "
            "choose a `block` of at most that, and settings that suit it"
        ) from error


def _derive_key(vector: jax.Array) -> jax.Array:
    """Returns a `uint32[]` key that differs between messages, without any state.

    It depends on the order of neighbouring values, which rounding errors rarely change.
    """
    positions = jnp.arange(len(vector) - 1, dtype=jnp.uint32)
    squares = jnp.where(vector[1:] > vector[:-1], positions * positions, 0)
    return jnp.sum(squares, dtype=jnp.uint32)


def _make_powers_of_two(exponents: jax.Array, dtype: DTypeLike) -> jax.Array:
    """Returns a column of exact powers, which `exp2` does not promise."""
    # In fp32, 23 bits of mantissa lie below an exponent with a bias of 127.
    words = (exponents.astype(jnp.int32) + 127) << 23
    return jax.lax.bitcast_convert_type(words, jnp.float32).astype(dtype)[:, None]
