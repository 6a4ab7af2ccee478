"""Parameter server: S of N members each own a shard of parameters and optimizer state.

The servers are colocated with the N members of a mesh axis. The flattened parameters x
are split into S equal shards, and member j < S owns shard j. Other members hold zeros
of the same shape. Gradients v are pushed through a codec C with residual e, and updated
parameters are pulled uncompressed:

    m[j] = (1/N) sum_i C(v_i + e_i)[j]  at its owner    e_i <- v_i + e_i - C(v_i + e_i)
    x[j] <- the optimizer on m[j]                       x <- all-gather of x[j]

With `backup = b`, the gradients of b randomly chosen stragglers are dropped each step:

    v_i <- 0 if i is late, else v_i N / (N - b)

A late member keeps its residual and still pushes C(e_i). Under `asynchronous`,
`hogwild` and `pipelined`, gradients are dropped regardless of their staleness, after
`compensation` and before the delay of `pipelined`.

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
from diamond.compiler.exchange.contract import (
    SINGLE_MEMBER_REASON,
    Codec,
    Leaves,
    Mixer,
    Payload,
    ServerOps,
    map_leaves,
)
from diamond.compiler.exchange.payloads.bucket import (
    Bucket,
    get_leaf_shapes,
    make_bucket,
    pack,
    round_up,
    unpack,
)
from diamond.compiler.exchange.payloads.compressed_mean import (
    average_payloads,
    encode_with_residual,
    find_block_counts,
    increment_count,
    make_rounding_key,
    with_block_counts,
)
from diamond.compiler.exchange.payloads.owners import (
    gather_from_owners,
    select_local_row,
    send_to_owners,
    zero_unless_owner,
)
from diamond.compiler.exchange.wire import Wire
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
        wire: Collectives over the mesh axis.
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
    num_owners = wire.size if shards is None else shards
    # The leaves of a group are either all compressed or all uncompressed.
    codecs = [none() if group.leaves[0] in uncompressed else codec for group in groups]

    def init(values: Leaves) -> ServerState:
        """Allocates zero residuals, and a counter if anything is sampled."""
        rows = [_pack_rows(values, group, num_owners) for group in groups]
        residuals = [
            jnp.zeros(r.size, r.dtype) if group_codec.feedback else None
            for group_codec, r in zip(codecs, rows, strict=True)
        ]
        is_random = codec.is_random or backup > 0
        return ServerState(tuple(residuals), jnp.uint32(0) if is_random else None)

    def mean(
        values: Leaves, state: ServerState, pattern: int
    ) -> tuple[Leaves, ServerState]:
        """Pushes the gradients and returns this member's shard of their mean."""
        del pattern
        key = make_rounding_key(state.num_rounds, wire)
        if backup:
            assert state.num_rounds is not None
            values = _drop_if_late(values, state.num_rounds, backup, wire)
        shard_parts, residuals = [], []
        for group, group_codec, residual in zip(
            groups, codecs, state.worker, strict=True
        ):
            if group_codec.is_random:
                group_codec = _encode_by_leaf(group_codec, values, group, state, wire)
            counts = find_block_counts(
                group_codec, _make_layout(values, group, num_owners)
            )
            vector = _pack_rows(values, group, num_owners).reshape(-1)
            payload, residual = encode_with_residual(
                vector, residual, with_block_counts(group_codec, counts), key
            )
            # Rows are block-aligned, so an owner can decode its row in isolation.
            payloads = jax.tree.map(
                lambda part: send_to_owners(part.reshape(num_owners, -1), wire), payload
            )
            if counts is not None:
                counts = select_local_row(counts.reshape(num_owners, -1), wire)
            decoder = with_block_counts(group_codec, counts)
            row = average_payloads(payloads, wire.size, decoder, vector.dtype)
            shard_parts.append(row)
            residuals.append(residual)
        shard = zero_unless_owner(jnp.concatenate(shard_parts), num_owners, wire)
        return [shard], ServerState(tuple(residuals), increment_count(state.num_rounds))

    def local_shard(values: Leaves) -> jax.Array:
        """Slices this member's shard out of full leaves, without communication."""
        rows = [_pack_rows(values, group, num_owners) for group in groups]
        return select_local_row(jnp.concatenate(rows, axis=1), wire)

    def pull(shard: jax.Array, values: Leaves) -> Leaves:
        """Gathers all owners' shards into leaves shaped like `values`."""
        return _unpack_rows(gather_from_owners(shard, num_owners, wire), groups, values)

    return Mixer(
        init=init,
        mean=mean,
        equations=_format_equations(wire, codec, num_owners, backup),
        route="server",
        reason=_describe_owners(num_owners, wire.size),
        server=ServerOps(local_shard, pull),
    )


def _make_layout(values: Leaves, group: LeafGroup, num_owners: int) -> Bucket:
    shapes = get_leaf_shapes([values[leaf] for leaf in group.leaves])
    return make_bucket(shapes, block=group.block, num_chunks=num_owners)


def _pack_rows(values: Leaves, group: LeafGroup, num_owners: int) -> jax.Array:
    """Packs a group of leaves into `[S, m]`, with one row per owner."""
    leaves = [values[leaf] for leaf in group.leaves]
    return pack(leaves, _make_layout(values, group, num_owners)).reshape(num_owners, -1)


def _unpack_rows(
    rows: jax.Array, groups: tuple[LeafGroup, ...], template: Leaves
) -> Leaves:
    """Rebuilds all leaves from `[S, m]` shards, in which groups are side by side."""
    leaves = list(template)
    start = 0
    for group in groups:
        bucket = _make_layout(template, group, len(rows))
        stop = start + bucket.size // len(rows)
        vector = rows[:, start:stop].reshape(-1)
        unpacked = unpack(vector, bucket, [template[i] for i in group.leaves])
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
    seed = wire.derive_seed(Stream.ROUNDING)
    leaf_seeds = [fold_in(seed, leaf) for leaf in group.leaves]
    keys = [make_key(s, state.num_rounds, wire.rank()) for s in leaf_seeds]
    sizes = [round_up(values[leaf].size, group.block) for leaf in group.leaves]

    def encode(vector: jax.Array, key: jax.Array) -> Payload:
        del key
        pieces = jnp.split(vector, list(itertools.accumulate(sizes[:-1])))
        payloads = [codec.encode(v, k) for v, k in zip(pieces, keys, strict=True)]
        return jax.tree.map(lambda *parts: jnp.concatenate(parts), *payloads)

    return codec._replace(encode=encode)


def _drop_if_late(values: Leaves, step: jax.Array, num_late: int, wire: Wire) -> Leaves:
    """Zeroes a straggler's values and scales the others, so the mean skips it."""
    seed = wire.derive_seed(Stream.LATENESS)
    is_late = sample_late_members(step, num_late, seed, wire.size)[wire.rank()]
    scale = wire.size * (1 / (wire.size - num_late))
    return map_leaves(lambda v: jnp.where(is_late, 0, v * scale), values)


def sample_late_members(
    step: jax.Array, num_late: int, seed: int | jax.Array, num_members: int
) -> jax.Array:
    """Samples a `bool[num_members]` mask of exactly `num_late` simulated stragglers.

    The mask depends only on `seed` and `step`, so members agree without communicating.

    Example:
        >>> int(sample_late_members(jnp.uint32(3), 2, 7, 5).sum())
        2
    """
    members = jnp.arange(num_members)
    latencies = jax.vmap(lambda rank: bits(make_key(seed, step, rank), 1)[0])(members)
    # is_slower[i, j] is True if member j is slower than member i. Rank breaks ties.
    ties = (latencies == latencies[:, None]) & (members > members[:, None])
    is_slower = (latencies > latencies[:, None]) | ties
    return is_slower.sum(axis=1) < num_late


def _describe_owners(num_owners: int, num_members: int) -> str:
    if num_members == 1:
        return SINGLE_MEMBER_REASON
    if num_owners == num_members:
        return "each member owns one shard and its optimizer state"
    others = f"the {num_members - num_owners} others hold zeros"
    if num_owners == 1:
        return f"1 member owns all; {others}"
    return f"{num_owners} members own a shard each; {others}"


def _format_equations(
    wire: Wire, codec: Codec, num_owners: int, backup: int
) -> tuple[str, ...]:
    """Returns the update in symbols, for `diamondc explain`."""
    operand = "{x} + e" if codec.feedback else "{x}"
    message = "{x}" if codec.is_exact else f"C({operand})"
    lines = [] if codec.is_exact else [codec.equation]
    if backup:
        scale = f"{wire.size}/{wire.size - backup}"
        lines.append(f"{{x}} <- 0 at the {backup} latest, {{x}} {scale} elsewhere")
    owners = (
        "its owner" if num_owners == 1 else f"the owners of its {num_owners} shards"
    )
    lines.append(f"{{y}} = mean over {wire.axis} of {message}, at {owners}")
    if codec.feedback:
        lines.append(f"e <- {{x}} + e - {message}")
    return tuple(lines)
