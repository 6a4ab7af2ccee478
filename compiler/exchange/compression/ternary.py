"""Ternary: sends each value as -1, 0 or 1 times a shared scale (TernGrad).

    s_i = min(max |v|, clip sigma(v)) of each tensor        clip = 0: max |v|
    s   = max_i s_i
    t_i = sgn(v) with probability min(|v|, s) / s, else 0
    y   = (s/N) sum_i t_i

As the scale is shared, the codes can be added as integers, and their sum is exact.

Cost: 4 bytes per tensor for the scales. Then, for n values, up to N = 5 each member
gathers all codes, n (N-1)/4 bytes. Beyond, each member adds up one chunk and sends
8-bit sums to all (16-bit with more than 127 members), 1.25 n (N-1)/N bytes.
Special cases: unbiased where nothing is clipped; there is no feedback. Vectors are sent
uncompressed.

References: W. Wen et al., TernGrad: Ternary Gradients to Reduce Communication in
Distributed Deep Learning, arXiv 1705.07878, 2017. The paper adds on a server; here each
member adds one chunk.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Compressor, Leaves
from diamond.compiler.exchange.payloads import integers
from diamond.compiler.exchange.payloads.bucket import (
    leaf_shapes,
    make_bucket,
    pack,
    unpack,
)
from diamond.compiler.exchange.payloads.finite_sums import power_of_two_below
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import Route
from diamond.compiler.random_bits import Stream, fold_in, make_key, uniform

MAX_GATHERED = 5
MAX_IN_8_BITS = 127
_BITS, _CODES_A_BYTE = 2, 4


class TernaryState(NamedTuple):
    """`uses` is `uint32[]`, exchanges so far."""

    uses: jax.Array


def ternary(*, clip: float = 2.5, size: int) -> Compressor:
    """Returns the mean of stochastic ternaries.

    Args:
        clip: Standard deviations of a tensor at which its values are clipped; 0 for no
            clipping.
        size: Members along the axis.

    Example:
        >>> ternary(size=5).route, ternary(size=6).route
        ('gather', 'two_phase')
    """
    route, reason = _choose_route(size)

    def mean(
        values: Leaves, state: TernaryState, wire: Wire, pattern: int
    ) -> tuple[Leaves, TernaryState]:
        del pattern
        scales = _shared_scales(values, clip, wire)
        codes = _draw_codes(values, scales, state.uses, wire)
        chunks = 1 if route == "gather" else wire.size
        bucket = make_bucket(
            leaf_shapes(values), block=1, chunks=_CODES_A_BYTE * chunks
        )
        total = _sum_codes(pack(codes, bucket).reshape(chunks, -1), wire)
        means = jax.tree.map(
            lambda total, s: total.astype(s.dtype) * (s * (1 / wire.size)),
            unpack(total, bucket, values),
            scales,
        )
        return means, TernaryState(state.uses + 1)

    return Compressor(
        init=lambda values: TernaryState(jnp.uint32(0)),
        mean=mean,
        equations=_equations(clip),
        route=route,
        reason=reason,
    )


def _shared_scales(values: Leaves, clip: float, wire: Wire) -> Leaves:
    """Returns the largest scale over the members of each leaf, `[]`, in one message."""
    leaves, tree = jax.tree.flatten(values)
    scales = jnp.stack([_scale(leaf, clip) for leaf in leaves]).astype(jnp.float32)
    # Backends differ in whether a maximum keeps NaN; all of them keep infinity.
    shared = wire.max(jnp.where(jnp.isnan(scales), jnp.inf, scales))
    typed = [shared[i].astype(leaf.dtype) for i, leaf in enumerate(leaves)]
    return jax.tree.unflatten(tree, typed)  # type: ignore[no-any-return]


def _scale(leaf: jax.Array, clip: float) -> jax.Array:
    largest = jnp.max(jnp.abs(leaf))
    if not clip:
        return largest
    share, unit = 1 / leaf.size, power_of_two_below(largest)
    # Scaled first, since the squares of large values overflow.
    scaled = leaf * (1 / unit)
    centred = scaled - jnp.sum(scaled) * share
    sigma = jnp.sqrt(jnp.sum(centred * centred) * share) * unit
    return jnp.minimum(largest, clip * sigma)


def _draw_codes(values: Leaves, scales: Leaves, uses: jax.Array, wire: Wire) -> Leaves:
    """Returns -1, 0 or 1 for each value, `int8`."""
    seed = wire.seed_for(Stream.TERNARIES)

    def draw(number: int, leaf: jax.Array, scale: jax.Array) -> jax.Array:
        key = make_key(fold_in(seed, number), uses, wire.rank())
        threshold = uniform(key, leaf.shape).astype(leaf.dtype)
        # In two factors, since the reciprocal of a very large scale underflows to 0.
        unit = 1 / power_of_two_below(scale)
        inverse = 1 / jnp.where(scale == 0, 1, scale * unit)
        probability = jnp.abs(jnp.clip(leaf, -scale, scale)) * unit * inverse
        return jnp.where(threshold < probability, jnp.sign(leaf), 0).astype(jnp.int8)

    return [
        None if leaf is None else draw(number, leaf, scale)
        for number, (leaf, scale) in enumerate(zip(values, scales, strict=True))
    ]


def _sum_codes(chunks: jax.Array, wire: Wire) -> jax.Array:
    """Returns the sum of everyone's codes, `[n]`.

    Args:
        chunks: `int8[1, n]`, to be sent to all members; or `int8[N, n / N]`, of which
            each member adds up one chunk and sends the sums to all.
        wire: The axis, of N members.
    """
    packed = integers.pack((chunks + 1).astype(jnp.uint8), _BITS)
    is_whole = len(chunks) == 1
    received = wire.all_gather(packed[0]) if is_whole else wire.all_to_all(packed)
    codes = integers.unpack(received, _BITS, chunks.shape[1]).astype(jnp.int8) - 1
    if is_whole:
        return jnp.sum(codes, axis=0, dtype=jnp.int8)
    dtype = jnp.int8 if wire.size <= MAX_IN_8_BITS else jnp.int16
    return wire.all_gather(jnp.sum(codes, axis=0, dtype=dtype)).reshape(-1)


def _choose_route(size: int) -> tuple[Route, str]:
    if size == 1:
        return "gather", "one member: nothing is sent"
    if size <= MAX_GATHERED:
        return (
            "gather",
            f"with {size} members, gathering sends no more bytes than two phases",
        )
    return (
        "two_phase",
        "an 8-bit sum is smaller than the codes of all members",
    )


def _equations(clip: float) -> tuple[str, ...]:
    own = f"min(max|{{x}}|, {clip:g} sigma)" if clip else "max|{x}|"
    return (
        f"s = the largest {own} of any member, by tensor",
        "t = sgn({x}) with probability min(|{x}|, s)/s, else 0",
        "{y} = s times the mean of t",
    )
