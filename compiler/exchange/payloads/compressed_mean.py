"""The mean of encoded values: by an all-reduce, by gathering, or in two phases.

    y = (1/N) sum_i C(v_i + e_i)            e_i <- v_i + e_i - C(v_i + e_i)

with e = 0 without feedback. There are three routes, of which the one that sends least
is taken:

* sum: an all-reduce sums an exact codec's values, multiplied by 1/N;
* gather: everyone sends its payload to all and averages what it decodes;
* two phases: the vector is cut into N chunks; member j averages everyone's chunk j,
  adds the error of its own last encoding, encodes the result and sends it to all:

      m_j = (1/N) sum_i C(v_i + e_i)[j] + s_j     y[j] = C(m_j)     s_j <- m_j - C(m_j)

Cost, for a payload of p bytes: sum 2p(N-1)/N; gather p(N-1); two phases 2p(N-1)/N. At N
= 2, gather and two phases send the same bytes, and gather rounds once less.
Special cases: with `none` it is the plain mean of data parallelism; with N = 1 only the
codec's rounding is left.

References: S. Zheng, Z. Huang, J. Kwok, Communication-Efficient Distributed Blockwise
Momentum SGD with Error-Feedback, arXiv 1905.10936, 2019, for feedback at the worker
and at the server. Each member serves one chunk, as in H. Tang et al., 1-bit Adam,
arXiv 2102.02888, 2021.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Codec, Compressor, Leaves
from diamond.compiler.exchange.payloads.bucket import (
    Bucket,
    count_block_values,
    leaf_shapes,
    make_bucket,
    pack,
    unpack,
)
from diamond.compiler.exchange.payloads.finite_sums import overflow_safe_scale
from diamond.compiler.exchange.payloads.uncompressed import uncompressed_mean
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import Route
from diamond.compiler.random_bits import Stream, make_key

# Members whose payloads are added without a loop, so that XLA fuses the additions. More
# would make programs large.
MAX_UNROLLED = 16


class FeedbackState(NamedTuple):
    """State of a codec on one device; None where the codec needs none.

    Attributes:
        worker: `[n]`, the residual of what this member sends.
        server: `[n / N]`, the residual of the chunk that this member averages.
        uses: `uint32[]`, exchanges so far, for random codecs.
    """

    worker: jax.Array | None
    server: jax.Array | None
    uses: jax.Array | None = None


def compressed_mean(codec: Codec, size: int) -> Compressor:
    """Returns the compressor that averages encoded values over `size` members.

    Args:
        codec: Encodes the values.
        size: Members along the axis.
    """
    route, reason = _choose_route(codec, size)
    if route == "sum":
        return Compressor(
            init=lambda values: (),
            mean=lambda values, state, wire, pattern: (
                uncompressed_mean(values, wire),
                state,
            ),
            equations=("{y} = mean of {x}",),
            route="sum",
            reason=reason,
            is_exact=True,
        )
    chunks = size if route == "two_phase" else 1

    def make_layout(values: Leaves) -> Bucket:
        return make_bucket(leaf_shapes(values), block=codec.block, chunks=chunks)

    def init(values: Leaves) -> FeedbackState:
        uses = jnp.uint32(0) if codec.is_random else None
        if not codec.feedback:
            return FeedbackState(None, None, uses)
        bucket, dtype = make_layout(values), _dtype_of(values)
        worker = jnp.zeros(bucket.elements, dtype)
        server = None
        if route == "two_phase":
            server = jnp.zeros(bucket.elements // size, dtype)
        return FeedbackState(worker, server, uses)

    def mean(
        values: Leaves, state: FeedbackState, wire: Wire, pattern: int
    ) -> tuple[Leaves, FeedbackState]:
        del pattern
        bucket, dtype = make_layout(values), _dtype_of(values)
        counts = block_counts(codec, bucket)
        vector_codec = with_block_counts(codec, counts)
        payload, worker = encode_with_residual(
            pack(values, bucket),
            state.worker,
            vector_codec,
            rounding_key(state.uses, wire),
        )
        if route == "gather":
            payloads = jax.tree.map(wire.all_gather, payload)
            vector = average_payloads(payloads, size, vector_codec, dtype)
            server = None
        else:
            chunk, chunk_codec = average_local_chunk(
                payload, counts, codec, wire, dtype
            )
            # The server uses a member number above those of all workers, so that its
            # rounding errors are independent of theirs.
            key = rounding_key(state.uses, wire, wire.size)
            payload, server = encode_with_residual(
                chunk, state.server, chunk_codec, key
            )
            # Every member decodes all chunks, so the codec is not that of its own
            # chunk. It may decode padding to any value: unpacking drops it.
            payload = jax.tree.map(
                lambda part: wire.all_gather(part).reshape(-1, *part.shape[1:]), payload
            )
            vector = codec.decode(payload, dtype)
        return unpack(vector, bucket, values), FeedbackState(
            worker, server, increment_count(state.uses)
        )

    equations = _equations(codec, route)
    return Compressor(
        init, mean, equations, route, reason, skip_reason=codec.skip_reason
    )


def block_counts(codec: Codec, bucket: Bucket) -> jax.Array | None:
    """Returns how many values a codec's blocks hold; None if it does not matter."""
    return count_block_values(bucket, codec.block) if codec.with_counts else None


def with_block_counts(codec: Codec, counts: jax.Array | None) -> Codec:
    """Returns the codec for blocks with these counts of values; None: all full."""
    if codec.with_counts is None or counts is None:
        return codec
    return codec.with_counts(counts)


def _dtype_of(values: Leaves) -> Any:
    return jax.tree.leaves(values)[0].dtype


def increment_count(uses: jax.Array | None) -> jax.Array | None:
    """Returns the count of exchanges plus one; None if there is no count."""
    return None if uses is None else uses + 1


def encode_with_residual(
    vector: jax.Array, residual: jax.Array | None, codec: Codec, key: jax.Array
) -> tuple[Any, jax.Array | None]:
    """Encodes a vector plus the residual of earlier ones; returns the new residual.

    Without feedback, the residual is None.
    """
    if residual is None:
        return codec.encode(vector, key), None
    total = vector + residual
    payload = codec.encode(total, key)
    if codec.round_trip is not None:
        return payload, total - codec.round_trip(total, key)
    return payload, total - codec.decode(payload, vector.dtype)


def average_local_chunk(
    payload: Any, counts: jax.Array | None, codec: Codec, wire: Wire, dtype: Any
) -> tuple[jax.Array, Codec]:
    """Returns the mean of this member's chunk over all members: phase one of two.

    Args:
        payload: What this member sends, chunk after chunk.
        counts: How many values its blocks hold; see `block_counts`.
        codec: Its codec.
        wire: The axis, of as many members as there are chunks.
        dtype: Element type of the mean.

    Returns:
        The mean, and the codec for the blocks of this member's chunk.
    """
    chunk_counts = (
        None if counts is None else counts.reshape(wire.size, -1)[wire.rank()]
    )
    chunk_codec = with_block_counts(codec, chunk_counts)
    payloads = jax.tree.map(
        lambda part: wire.all_to_all(part.reshape(wire.size, -1, *part.shape[1:])),
        payload,
    )
    return average_payloads(payloads, wire.size, chunk_codec, dtype), chunk_codec


def average_payloads(payloads: Any, size: int, codec: Codec, dtype: Any) -> jax.Array:
    """Returns the mean of everyone's payloads, `[size, ...]` each, decoded.

    They are added in the order of the members, so that all get equal bits.
    """
    share, power = overflow_safe_scale(size)

    def add(total: jax.Array, payload: Any) -> tuple[jax.Array, None]:
        return total + codec.decode(payload, dtype) * share, None

    first = codec.decode(jax.tree.map(lambda part: part[0], payloads), dtype) * share
    rest = jax.tree.map(lambda part: part[1:], payloads)
    total, _ = jax.lax.scan(add, first, rest, unroll=min(size, MAX_UNROLLED))
    return (total * (power * (1 / size))).astype(dtype)


def _choose_route(codec: Codec, size: int) -> tuple[Route, str]:
    if codec.is_exact:
        return "sum", "an all-reduce can sum the values"
    if size == 1:
        return "gather", "one member: nothing is sent"
    if size == 2:
        reason = "two members: as many bytes as two phases, and one rounding less"
        return "gather", reason
    reason = (
        f"an all-reduce cannot sum encoded values; two phases send 2/{size} of a gather"
    )
    return "two_phase", reason


def rounding_key(uses: jax.Array | None, wire: Wire, offset: int = 0) -> jax.Array:
    """Returns this member's key of an exchange; any key if the codec is not random.

    Args:
        uses: Exchanges so far; None if the codec is not random.
        wire: The axis.
        offset: Added to the member's number, for a second draw in one exchange.
    """
    if uses is None:
        return jnp.zeros((), jnp.uint32)
    return make_key(wire.seed_for(Stream.ROUNDING), uses, wire.rank() + offset)


def _equations(codec: Codec, route: Route) -> tuple[str, ...]:
    sent = "{x} + e" if codec.feedback else "{x}"
    lines = [codec.equation]
    if route == "gather":
        lines.append(f"{{y}} = mean of C({sent})")
    else:
        residual = " + s" if codec.feedback else ""
        lines.append(f"m = mean of C({sent}){residual}, by chunks")
        lines.append("{y} = C(m)")
    if codec.feedback:
        lines.append(f"e <- {{x}} + e - C({sent})")
        if route == "two_phase":
            lines.append("s <- m - C(m)")
    return tuple(lines)
