"""Tests user-defined codecs on synthetic data, and lists them for fingerprinting.

`compiler/exchange/own_codec.py` checks shapes and types. The faults that are sought
here show only in values, and a run would turn them into a poor or non-finite loss.
"""

import functools
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.exchange.own_codec import (
    NUM_TRIAL_BLOCKS,
    is_told_of_padding,
    make_codec_error,
    make_own_codec,
)
from diamond.compiler.passes.count_memory import count_bytes
from diamond.dsl.legality.timeline import iter_own_codecs
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.plugins import PluginCodec, describe_common_defaults
from diamond.runtime.core.tasks.user_code.digests import Computation
from diamond.runtime.failures import is_out_of_memory

# Two decodings of the same blocks may differ by this share of their norm. It leaves
# room for products that an accelerator computes in 16 bits.
_TOLERANCE = 1e-2
DIVERGENCE = "no better than sending zeros, so feedback may diverge"
# `explain` measures a codec's error on about this many values.
_NUM_SAMPLES = 2**14
# The effect of padding is measured on blocks with about this many values in all.
_NUM_PADDED_SAMPLES = 2**16
_NUM_PADDED_ROUNDS = 4
_DISTORTED_BY_PADDING = (
    "the zeros that pad a tensor's last block distort its values: write "
    "`encode(blocks, key, counts)`, and leave the padding out of a mean, a minimum or "
    "the like with `where=jnp.arange(blocks.shape[1]) < counts`"
)
# The checks run once, so optimizing them would take longer than it saves.
_UNOPTIMIZED = {"xla_backend_optimization_level": 0}


def check_own_codecs(scheme: Scheme) -> None:
    """Raises `ValueError` if a plugin's codec in the scheme decodes wrong values."""
    _check_each(scheme, _check_values)


def check_codec_padding(scheme: Scheme) -> None:
    """Raises `ValueError` if padding distorts the values of a plugin's codec.

    Call this only for a run without a checkpoint. Mending the codec changes its digest,
    so a run that has begun with it could otherwise not be resumed as it is.
    """
    _check_each(scheme, _check_padding)


def _check_each(scheme: Scheme, check: Callable[[PluginCodec], None]) -> None:
    for term in dict.fromkeys(term for _, term in iter_own_codecs(scheme)):
        try:
            check(term)
        except Exception as error:
            if not is_out_of_memory(error):
                raise
            problem = (
                f"a few blocks of {term.block:,} values do not fit in memory: lower "
                "`block`, or have the codec use less memory"
            )
            raise make_codec_error(term, problem) from None


def list_codec_code(scheme: Scheme) -> dict[str, Computation]:
    """Returns the computation of each codec of a plugin, for `list_own_code`."""
    code = {}
    for _, term in iter_own_codecs(scheme):
        round_trip = functools.partial(_round_trip, term)
        shapes = (jax.ShapeDtypeStruct((NUM_TRIAL_BLOCKS, term.block), jnp.float32),)
        code[f"codec `{format_term(term)}`"] = Computation(
            round_trip,
            shapes,
            probe=Computation(round_trip, shapes),
            untraced=describe_common_defaults(term),
        )
    return code


def describe_own_codecs(scheme: Scheme) -> str:
    """Returns the section of `explain` on the size and error of plugins' codecs."""
    lines = []
    for term in dict.fromkeys(term for _, term in iter_own_codecs(scheme)):
        shape = (math.ceil(_NUM_SAMPLES / term.block), term.block)
        blocks = np.random.default_rng(0).standard_normal(shape, np.float32)
        payload = jax.eval_shape(make_own_codec(term).encode, blocks.ravel(), None)
        bits = 8 * count_bytes(payload) / blocks.size
        decoded = np.asarray(jax.jit(functools.partial(_round_trip, term))(blocks))
        error = np.linalg.norm(decoded - blocks) / np.linalg.norm(blocks)
        figures = f"{bits:.3g} bits a value, relative error {error:.3g}"
        lines.append(f"  {format_term(term)}: {figures}")
        if error >= 1 and term.feedback:
            lines.append(
                f"    this is {DIVERGENCE}: check the codec, or set `feedback = false` "
                "if it is unbiased"
            )
    title = "codecs of plugins, tried on normally distributed values"
    return "\n".join([title, *lines]) if lines else ""


def _round_trip(term: PluginCodec, blocks: jax.Array) -> jax.Array:
    codec = make_own_codec(term)
    payload = codec.encode(blocks.ravel(), None)
    return codec.decode(payload, blocks.dtype).reshape(blocks.shape)


def _check_values(term: PluginCodec) -> None:
    sender = make_own_codec(term)
    other = make_own_codec(term)  # Each process calls the user's function itself.

    def decode_three_ways(blocks: jax.Array) -> list[jax.Array]:
        payload = sender.encode(blocks.ravel(), None)
        later_rows = [x[len(x) // len(blocks) :] for x in payload]
        vectors = [
            sender.decode(payload, blocks.dtype),
            other.decode(other.encode(blocks.ravel(), None), blocks.dtype),
            other.decode(later_rows, blocks.dtype),
        ]
        return [vector.reshape(-1, term.block) for vector in vectors]

    shape = (NUM_TRIAL_BLOCKS + 2, term.block)
    blocks = np.random.default_rng(0).standard_normal(shape, np.float32)
    blocks[-1] = 0
    run = jax.jit(decode_three_ways, compiler_options=_UNOPTIMIZED)
    whole, repeated, later = jax.device_get(run(blocks))
    if not np.isfinite(whole[:-1]).all():
        problem = "normally distributed values are decoded as NaN or infinity"
    elif not np.isfinite(whole[-1]).all():
        problem = (
            "a block of zeros is decoded as NaN or infinity, and padding and unused "
            "weights make such blocks: divide by `jnp.where(scale > 0, scale, 1)`"
        )
    elif np.linalg.norm(whole - repeated) > _TOLERANCE * np.linalg.norm(whole):
        problem = (
            "the same blocks and key give different results: draw random numbers from "
            "`key` with `jax.random`, and give random constants a fixed seed"
        )
    elif not np.linalg.norm(whole[1:] - later) <= _TOLERANCE * np.linalg.norm(whole):
        problem = (
            "`decode` gives other values for a part of the payload, which is all that "
            "a receiver may get: decode each block from its own row and fixed constants"
        )
    else:
        return
    raise make_codec_error(term, problem)


def _check_padding(term: PluginCodec) -> None:
    """Refuses a codec that sends values clearly worse in a padded block."""
    if term.block == 1 or is_told_of_padding(term):
        return
    run = jax.jit(functools.partial(_round_trip, term), compiler_options=_UNOPTIMIZED)
    shape = (math.ceil(_NUM_PADDED_SAMPLES / term.block), term.block)
    noise = np.random.default_rng(0).standard_normal(shape, np.float32)
    # About a sixteenth of a block stays real. The count is odd, since a codec that
    # rotates its blocks would see pairs of similar values cancel.
    is_real = np.arange(term.block) < (term.block // 16 | 1)
    # Zeros change a block's minimum or maximum only if its values have one sign.
    for blocks in (noise, noise + 10, noise - 10):
        full = np.asarray(run(blocks))[:, is_real]
        residual = np.zeros_like(blocks)
        # With feedback, what the padding decodes to returns in the next message.
        for shift in range(_NUM_PADDED_ROUNDS if term.feedback else 1):
            sent = np.where(is_real, np.roll(blocks, shift, axis=0), residual)
            decoded = np.asarray(run(sent))
            residual = sent - decoded
            values, padded = sent[:, is_real], decoded[:, is_real]
            if not _is_as_good(padded, np.roll(full, shift, axis=0), values):
                raise make_codec_error(term, _DISTORTED_BY_PADDING)


def _is_as_good(padded: np.ndarray, full: np.ndarray, values: np.ndarray) -> bool:
    """Returns whether `values` decode about as well in padded blocks as in full ones.

    Padding may well make a codec more exact, as it does one that keeps a block's
    largest values. So only a doubled squared error counts, or a halved size.
    """
    rounding = np.finfo(np.float32).resolution * np.linalg.norm(values)
    allowed = math.sqrt(2) * np.linalg.norm(full - values) + rounding
    is_shrunk = 2 * abs(np.vdot(padded, values)) < abs(np.vdot(full, values))
    return bool(not is_shrunk and np.linalg.norm(padded - values) <= allowed)
