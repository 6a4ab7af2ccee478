"""Parameter server: S of N members each own a shard of parameters and optimizer state.

The servers are colocated with the N replicas (members) of a mesh axis. The flattened
parameters x are split into S equal shards, and member j < S owns shard j. Other members
hold zeros of the same shape. Gradients v are pushed through a codec C with residual e,
and updated parameters are pulled uncompressed:

    m[j] = (1/N) sum_i C(v_i + e_i)[j]  at its owner    e_i <- v_i + e_i - C(v_i + e_i)
    x[j] <- the optimizer on m[j]                       x <- all-gather of x[j]

With `backup = b`, the gradients of b randomly chosen stragglers are dropped each step:

    v_i <- 0 if i is late, else v_i N / (N - b)

A late member keeps its residual and still pushes C(e_i). Under `asynchronous`,
`hogwild` and `pipelined`, gradients are dropped regardless of their staleness, after
`compensation` and before the delay of `pipelined`.

If S = N, the push is an all-to-all and the pull an all-gather. Otherwise a sequence of
permutations avoids sending gradients to members that own no shard:

    push, in hop h = 1 .. N-1:   owner j receives from member j - h
    pull, in hop h = 1 .. N-1:   member j + h receives from owner j

Cost, for n bytes of parameters and payloads of p bytes: p(N-1)/N pushed and n(N-1)/N
pulled if S = N, and (p + n)(N-1)/S at each owner if S < N. Each owner stores 1/S of the
optimizer state.

Special cases: without compression or backup workers, this equals a synchronous
all-reduce. Optimizers that are not elementwise are rejected.

Pitfalls: with S < N the owners are a bottleneck, so S = N is fastest on equal links.

References: M. Li et al., Scaling Distributed Machine Learning with the Parameter
Server, OSDI 2014; J. Chen et al., Revisiting Distributed Synchronous SGD, arXiv
1604.00981, 2016 (backup workers; here late members are drawn at random, not measured).
"""

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.compression.none import none
from diamond.compiler.exchange.contract import Codec, Leaves, Mixer, Payload, ServerOps
from diamond.compiler.exchange.payloads.bucket import (
    Bucket,
    leaf_shapes,
    make_bucket,
    pack,
    round_up,
    unpack,
)
from diamond.compiler.exchange.payloads.compressed_mean import (
    average_payloads,
    block_counts,
    encode_with_residual,
    increment_count,
    rounding_key,
    with_block_counts,
)
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import Pairs
from diamond.compiler.random_bits import Stream, bits, fold_in, make_key


class ServerState(NamedTuple):
    """Per-member state of the gradient push.

    Attributes:
        worker: One flat residual per `LeafGroup`, or None without error feedback.
        num_rounds: `uint32[]`, number of pushes so far. None if nothing is sampled.
    """

    worker: tuple[jax.Array | None, ...]
    num_rounds: jax.Array | None


class LeafGroup(NamedTuple):
    """Indices of leaves that are packed into one vector, aligned to `block`."""

    leaves: tuple[int, ...]
    block: int


def group_leaves(
    blocks: Sequence[int], uncompressed: Sequence[frozenset[int]], num_leaves: int
) -> tuple[LeafGroup, ...]:
    """Chooses a shard layout that is valid for every codec scheduled in a run.

    Optimizer state stays with its owner when the codec changes, so shard boundaries
    must not move. Leaves are grouped by the set of codecs that compress them, and each
    group is aligned to the block sizes of all those codecs.

    Args:
        blocks: Block size of each codec.
        uncompressed: For each codec, the indices of the leaves that it skips.
        num_leaves: Total number of leaves.

    Example:
        >>> group_leaves([4, 6], [frozenset(), frozenset({1})], 3)
        (LeafGroup(leaves=(0, 2), block=12), LeafGroup(leaves=(1,), block=4))
    """
    leaves_by_codecs: dict[tuple[bool, ...], list[int]] = {}
    for leaf in range(num_leaves):
        is_compressed = tuple(leaf not in skipped for skipped in uncompressed)
        leaves_by_codecs.setdefault(is_compressed, []).append(leaf)
    return tuple(
        LeafGroup(tuple(leaves), math.lcm(*itertools.compress(blocks, is_compressed)))
        for is_compressed, leaves in leaves_by_codecs.items()
    )


def parameter_server(
    *,
    wire: Wire,
    codec: Codec,
    groups: tuple[LeafGroup, ...],
    uncompressed: frozenset[int] = frozenset(),
    shards: int | None = None,
    backup: int = 0,
) -> Mixer:
    """Returns a mixer that delivers each shard of the mean gradient to its owner.

    `mean` returns a single flat shard. After the optimizer has updated the matching
    parameter shard, `server.pull` reassembles the full parameters.

    Args:
        wire: Collectives over the replica axis.
        codec: Encoding of the pushed gradients.
        groups: Shard layout, from `group_leaves`.
        uncompressed: Indices of the leaves that bypass the codec; a union of groups.
        shards: Number of owners S. None means every member.
        backup: Number of stragglers whose gradients are dropped at each step.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> groups = group_leaves([1], [frozenset()], 3)
        >>> wire = mesh_wire("host", 4)
        >>> parameter_server(wire=wire, codec=none(), groups=groups).route
        'server'
    """
    size, shards = wire.size, shards or wire.size
    # The leaves of a group are either all compressed or all uncompressed.
    codecs = [none() if group.leaves[0] in uncompressed else codec for group in groups]

    def init(values: Leaves) -> ServerState:
        rows = [_pack_rows(values, group, shards) for group in groups]
        residuals = [
            jnp.zeros(r.size, r.dtype) if group_codec.feedback else None
            for group_codec, r in zip(codecs, rows, strict=True)
        ]
        is_random = codec.is_random or backup
        return ServerState(tuple(residuals), jnp.uint32(0) if is_random else None)

    def mean(
        values: Leaves, state: ServerState, pattern: int
    ) -> tuple[Leaves, ServerState]:
        del pattern
        key = rounding_key(state.num_rounds, wire)
        if backup:
            assert state.num_rounds is not None
            seed = wire.seed_for(Stream.LATENESS)
            is_late = sample_late_members(state.num_rounds, backup, seed, size)[
                wire.rank()
            ]
            # Rescale, so that the mean over N members averages the N - b on time.
            scale = size * (1 / (size - backup))
            values = jax.tree.map(lambda v: jnp.where(is_late, 0, v * scale), values)
        shard_parts, residuals = [], []
        for group, group_codec, residual in zip(
            groups, codecs, state.worker, strict=True
        ):
            if group_codec.is_random:
                group_codec = _encode_by_leaf(group_codec, values, group, state, wire)
            counts = block_counts(group_codec, _make_layout(values, group, shards))
            vector = _pack_rows(values, group, shards).reshape(-1)
            payload, residual = encode_with_residual(
                vector, residual, with_block_counts(group_codec, counts), key
            )
            # Rows are block-aligned, so an owner can decode its row in isolation.
            payloads = jax.tree.map(
                lambda part: send_to_owners(part.reshape(shards, -1), wire), payload
            )
            if counts is not None:
                counts = _local_row(counts.reshape(shards, -1), wire)
            decoder = with_block_counts(group_codec, counts)
            shard_parts.append(average_payloads(payloads, size, decoder, vector.dtype))
            residuals.append(residual)
        shard = _zero_unless_owner(jnp.concatenate(shard_parts), shards, wire)
        return [shard], ServerState(tuple(residuals), increment_count(state.num_rounds))

    def local_shard(values: Leaves) -> jax.Array:
        rows = [_pack_rows(values, group, shards) for group in groups]
        return _local_row(jnp.concatenate(rows, axis=1), wire)

    def pull(shard: jax.Array, values: Leaves) -> Leaves:
        return _unpack_rows(gather_from_owners(shard, shards, wire), groups, values)

    return Mixer(
        init=init,
        mean=mean,
        equations=_equations(wire, codec, shards, backup),
        route="server",
        reason=_describe_owners(shards, size),
        server=ServerOps(local_shard, pull),
    )


def _make_layout(values: Leaves, group: LeafGroup, shards: int) -> Bucket:
    shapes = leaf_shapes([values[leaf] for leaf in group.leaves])
    return make_bucket(shapes, block=group.block, chunks=shards)


def _pack_rows(values: Leaves, group: LeafGroup, shards: int) -> jax.Array:
    """Packs a group of leaves into `[S, m]`, with one row per owner."""
    leaves = [values[leaf] for leaf in group.leaves]
    return pack(leaves, _make_layout(values, group, shards)).reshape(shards, -1)


def _unpack_rows(
    rows: jax.Array, groups: tuple[LeafGroup, ...], template: Leaves
) -> Leaves:
    """Rebuilds all leaves from `[S, m]` shards, in which groups are side by side."""
    leaves, start = list(template), 0
    for group in groups:
        bucket = _make_layout(template, group, len(rows))
        stop = start + bucket.elements // len(rows)
        unpacked = unpack(
            rows[:, start:stop].reshape(-1), bucket, [template[i] for i in group.leaves]
        )
        for index, leaf in zip(group.leaves, unpacked, strict=True):
            leaves[index] = leaf
        start = stop
    return leaves


def _encode_by_leaf(
    codec: Codec, values: Leaves, group: LeafGroup, state: ServerState, wire: Wire
) -> Codec:
    """Wraps a stochastic codec so that each leaf is rounded with a separate key.

    A leaf's rounding must not depend on its offset in the packed vector, because that
    offset varies with the other codecs scheduled in the run.
    """
    assert state.num_rounds is not None
    seed, rank = wire.seed_for(Stream.ROUNDING), wire.rank()
    keys = [
        make_key(fold_in(seed, leaf), state.num_rounds, rank) for leaf in group.leaves
    ]
    sizes = [round_up(values[leaf].size, group.block) for leaf in group.leaves]

    def encode(vector: jax.Array, key: jax.Array) -> Payload:
        del key
        pieces = jnp.split(vector, list(itertools.accumulate(sizes[:-1])))
        payloads = [codec.encode(v, k) for v, k in zip(pieces, keys, strict=True)]
        return jax.tree.map(lambda *parts: jnp.concatenate(parts), *payloads)

    return codec._replace(encode=encode)


def sample_late_members(
    step: jax.Array, num_late: int, seed: int | jax.Array, size: int
) -> jax.Array:
    """Samples a `bool[size]` mask of exactly `num_late` simulated stragglers.

    The mask depends only on `seed` and `step`, so members agree without communicating.

    Example:
        >>> int(sample_late_members(jnp.uint32(3), 2, 7, 5).sum())
        2
    """
    members = jnp.arange(size)
    latencies = jax.vmap(lambda member: bits(make_key(seed, step, member), 1)[0])(
        members
    )
    # is_slower[i, j] is True if member j is slower than member i. Rank breaks ties.
    ties = (latencies == latencies[:, None]) & (members > members[:, None])
    is_slower = (latencies > latencies[:, None]) | ties
    return is_slower.sum(axis=1) < num_late


def _describe_owners(shards: int, size: int) -> str:
    if size == 1:
        return "one member: nothing is sent"
    if shards == size:
        return "each member owns one shard and its optimizer state"
    owners = (
        "1 member owns all" if shards == 1 else f"{shards} members own a shard each"
    )
    return f"{owners}; the {size - shards} others hold zeros"


def _equations(wire: Wire, codec: Codec, shards: int, backup: int) -> tuple[str, ...]:
    sends = "{x}" if codec.is_exact else "C({x} + e)" if codec.feedback else "C({x})"
    lines = [] if codec.is_exact else [codec.equation]
    if backup:
        scale = f"{wire.size}/{wire.size - backup}"
        lines.append(f"{{x}} <- 0 at the {backup} latest, {{x}} {scale} elsewhere")
    owners = "its owner" if shards == 1 else f"the owners of its {shards} shards"
    lines.append(f"{{y}} = mean over {wire.axis} of {sends}, at {owners}")
    if codec.feedback:
        lines.append(f"e <- {{x}} + e - {sends}")
    return tuple(lines)


def send_to_owners(rows: jax.Array, wire: Wire) -> jax.Array:
    """Sends row j of an `[S, m]` array to member j.

    Returns:
        `[N, m]`, the rows received from all members. Meaningful only on owners.

    Example:
        >>> from diamond.compiler.exchange.wire import MessageRecorder
        >>> recorder = MessageRecorder()
        >>> send_to_owners(jnp.ones((1, 6)), recorder.wire("host", 3)).shape
        (3, 6)
        >>> [message.elements for message in recorder.messages]
        [6, 6]
    """
    size, shards, rank = wire.size, len(rows), wire.rank()
    if shards == size:
        return wire.all_to_all(rows)
    received = [_clamped_row(rows, rank)]
    for hop in range(1, size):
        pairs: Pairs = tuple(((j - hop) % size, j) for j in range(shards))
        received.append(wire.permute(_clamped_row(rows, (rank + hop) % size), pairs))
    # Hop h came from member `rank - h`. Reorder the rows by sender.
    return jnp.stack(received)[(rank - jnp.arange(size)) % size]


def gather_from_owners(shard: jax.Array, shards: int, wire: Wire) -> jax.Array:
    """Gathers the `[m]` shards of the first S members into `[S, m]` on all members."""
    size, rank = wire.size, wire.rank()
    if shards == size:
        return wire.all_gather(shard)
    rows = jnp.zeros((shards, *shard.shape), shard.dtype)
    # Ranks of non-owners are out of bounds, so "drop" discards their writes.
    rows = rows.at[rank].set(shard, mode="drop")
    for hop in range(1, size):
        pairs: Pairs = tuple((j, (j + hop) % size) for j in range(shards))
        owner = (rank - hop) % size
        rows = rows.at[owner].set(wire.permute(shard, pairs), mode="drop")
    return rows


def _local_row(rows: jax.Array, wire: Wire) -> jax.Array:
    """Returns this member's row of `[S, m]`, or zeros if it is not an owner."""
    if len(rows) == wire.size:
        return rows[wire.rank()]
    return _zero_unless_owner(_clamped_row(rows, wire.rank()), len(rows), wire)


def _zero_unless_owner(shard: jax.Array, shards: int, wire: Wire) -> jax.Array:
    """Replaces `shard` with zeros on members that are not owners."""
    if shards == wire.size:
        return shard
    return jnp.where(wire.rank() < shards, shard, 0)


def _clamped_row(rows: jax.Array, rank: jax.Array) -> jax.Array:
    """Returns `rows[rank]`, or the last row as a placeholder for a non-owner."""
    return rows[jnp.minimum(rank, len(rows) - 1)]
