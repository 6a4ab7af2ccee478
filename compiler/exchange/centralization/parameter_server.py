"""Parameter server: S of N members each own a shard of parameters and optimizer state.

    m[j] = (1/N) sum_i C(v_i + e_i)[j]  at its owner    e_i <- v_i + e_i - C(v_i + e_i)
    x[j] <- the optimizer on m[j]                       x <- everyone's shards

The parameters, flattened, are cut into S equal shards, and member j < S owns shard j:
only it keeps the optimizer's state for it. Members that own nothing hold zeros of the
same shape. Gradients may be compressed when they are pushed; parameters are pulled
uncompressed. With `backup = b` the gradients of b members are ignored in each step, as
if they were late. A seed decides which ones:

    v_i <- 0 if i is late, else v_i N / (N - b)

Late gradients are dropped, not pushed at a later step. The residual e_i is kept: a late
member still pushes C(e_i). Under `asynchronous`, `hogwild` and `pipelined`, which have
delays of their own, b of the N gradients of a step are ignored whatever their age,
after `compensation` and before the delay of `pipelined`.

If all members own a shard, an all-to-all pushes and an all-gather pulls. If only some
do, a sequence of permutations sends nothing to members that own nothing:

    push, in hop h = 1 .. N-1:   owner j receives from member j - h
    pull, in hop h = 1 .. N-1:   member j + h receives from owner j

Cost, for n bytes of parameters and payloads of p bytes: p(N-1)/N pushed and n(N-1)/N
pulled where S = N; (p + n)(N-1)/S at an owner, the busiest member, where S < N.
Memory: each owner keeps 1/S of the optimizer's state.
Special cases: with `none` and no backup it is a synchronous all-reduce, for every
elementwise optimizer; others are refused.
Pitfalls: with S < N the owners do more work than the others: S = N is fastest on equal
links.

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
    """What a member keeps; None for what it does not need.

    Attributes:
        worker: For each group of leaves, `[n]`, the residual of what this member
            pushed.
        uses: `uint32[]`, pushes so far, for random codecs and backup workers.
    """

    worker: tuple[jax.Array | None, ...]
    uses: jax.Array | None


class LeafGroup(NamedTuple):
    """Leaves that are sharded as one vector, in units of a block."""

    leaves: tuple[int, ...]
    block: int


def group_leaves(
    blocks: Sequence[int], uncompressed: Sequence[frozenset[int]], num: int
) -> tuple[LeafGroup, ...]:
    """Groups leaves so that all codecs of a run have the same shards.

    The optimizer's state of a shard stays with its owner when the codec changes, so the
    layout must suit all codecs of the run: leaves are grouped by which of them compress
    them, and the block of a group is a multiple of all of theirs.

    Args:
        blocks: For each codec of the run, its block.
        uncompressed: For each codec of the run, the leaves that it does not compress.
        num: How many leaves there are.

    Example:
        >>> group_leaves([4, 6], [frozenset(), frozenset({1})], 3)
        (LeafGroup(leaves=(0, 2), block=12), LeafGroup(leaves=(1,), block=4))
    """
    leaves_by_codecs: dict[tuple[bool, ...], list[int]] = {}
    for leaf in range(num):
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
    """Returns the mean at the owners of its shards, over a mesh axis.

    Args:
        wire: The axis.
        codec: Form of what is pushed.
        groups: The layout of the leaves.
        uncompressed: Indices of the leaves that are pushed uncompressed; whole groups.
        shards: How many members own a shard; all by default.
        backup: How many members are late at each step.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> groups = group_leaves([1], [frozenset()], 3)
        >>> wire = mesh_wire("host", 4)
        >>> parameter_server(wire=wire, codec=none(), groups=groups).route
        'server'
    """
    size, shards = wire.size, shards or wire.size
    codecs = [none() if group.leaves[0] in uncompressed else codec for group in groups]

    def init(values: Leaves) -> ServerState:
        rows = [_rows(values, group, shards) for group in groups]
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
        key = rounding_key(state.uses, wire)
        if backup:
            assert state.uses is not None
            seed = wire.seed_for(Stream.LATENESS)
            is_late = sample_late_members(state.uses, backup, seed, size)[wire.rank()]
            scale = size * (1 / (size - backup))
            values = jax.tree.map(lambda v: jnp.where(is_late, 0, v * scale), values)
        shard_parts, residuals = [], []
        for group, group_codec, residual in zip(
            groups, codecs, state.worker, strict=True
        ):
            if group_codec.is_random:
                group_codec = _encode_by_leaf(group_codec, values, group, state, wire)
            counts = block_counts(group_codec, _bucket(values, group, shards))
            row, residual = _push(
                _rows(values, group, shards), counts, residual, group_codec, key, wire
            )
            shard_parts.append(row)
            residuals.append(residual)
        shard = zero_unless_owner(jnp.concatenate(shard_parts), shards, wire)
        return [shard], ServerState(tuple(residuals), increment_count(state.uses))

    def local_shard(values: Leaves) -> jax.Array:
        rows = [_rows(values, group, shards) for group in groups]
        return own_row(jnp.concatenate(rows, axis=1), wire)

    def pull(shard: jax.Array, values: Leaves) -> Leaves:
        return _unpack_rows(gather_from_owners(shard, shards, wire), groups, values)

    return Mixer(
        init=init,
        mean=mean,
        equations=_equations(wire, codec, shards, backup),
        route="server",
        reason=_reason(shards, size),
        server=ServerOps(local_shard, pull),
    )


def _bucket(values: Leaves, group: LeafGroup, shards: int) -> Bucket:
    shapes = leaf_shapes([values[leaf] for leaf in group.leaves])
    return make_bucket(shapes, block=group.block, chunks=shards)


def _rows(values: Leaves, group: LeafGroup, shards: int) -> jax.Array:
    """Returns a group of leaves as `[S, m]`, a row for each owner."""
    leaves = [values[leaf] for leaf in group.leaves]
    return pack(leaves, _bucket(values, group, shards)).reshape(shards, -1)


def _unpack_rows(
    rows: jax.Array, groups: tuple[LeafGroup, ...], template: Leaves
) -> Leaves:
    """Returns the leaves that everyone's shards, `[S, m]`, make up."""
    leaves, start = list(template), 0
    for group in groups:
        bucket = _bucket(template, group, len(rows))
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
    """Returns a random codec with random numbers of its own for each leaf of a group.

    How a leaf is rounded must not depend on the leaves and the padding before it, which
    differ with the other codecs of the run.
    """
    assert state.uses is not None
    seed, rank = wire.seed_for(Stream.ROUNDING), wire.rank()
    keys = [make_key(fold_in(seed, leaf), state.uses, rank) for leaf in group.leaves]
    sizes = [round_up(values[leaf].size, group.block) for leaf in group.leaves]

    def encode(vector: jax.Array, key: jax.Array) -> Payload:
        del key
        pieces = jnp.split(vector, list(itertools.accumulate(sizes[:-1])))
        payloads = [codec.encode(v, k) for v, k in zip(pieces, keys, strict=True)]
        return jax.tree.map(lambda *parts: jnp.concatenate(parts), *payloads)

    return codec._replace(encode=encode)


def _push(
    rows: jax.Array,
    counts: jax.Array | None,
    residual: jax.Array | None,
    codec: Codec,
    key: jax.Array,
    wire: Wire,
) -> tuple[jax.Array, jax.Array | None]:
    """Returns the mean of everyone's row for this member, and the new residual."""
    payload, residual = encode_with_residual(
        rows.reshape(-1), residual, with_block_counts(codec, counts), key
    )
    payloads = jax.tree.map(
        lambda part: send_to_owners(part.reshape(len(rows), -1), wire), payload
    )
    row_counts = (
        None if counts is None else own_row(counts.reshape(len(rows), -1), wire)
    )
    row_codec = with_block_counts(codec, row_counts)
    return average_payloads(payloads, wire.size, row_codec, rows.dtype), residual


def sample_late_members(
    uses: jax.Array, backup: int, seed: int | jax.Array, size: int
) -> jax.Array:
    """Returns which members are late, `bool[N]`: those that draw the largest numbers.

    Args:
        uses: Pushes before this one.
        backup: How many are late.
        seed: Seed of the draws.
        size: Members along the axis.

    Example:
        >>> int(sample_late_members(jnp.uint32(3), 2, 7, 5).sum())
        2
    """
    members = jnp.arange(size)
    numbers = jax.vmap(lambda member: bits(make_key(seed, uses, member), 1)[0])(members)
    ties = (numbers == numbers[:, None]) & (members > members[:, None])
    is_higher = (numbers > numbers[:, None]) | ties
    return is_higher.sum(axis=1) < backup


def _reason(shards: int, size: int) -> str:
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
    """Sends rows to their owners; returns what all sent to this one, `[N, m]`.

    Args:
        rows: `[S, m]`, row j for owner j.
        wire: The axis.

    Example:
        >>> from diamond.compiler.exchange.wire import MessageRecorder
        >>> tape = MessageRecorder()
        >>> send_to_owners(jnp.ones((1, 6)), tape.wire("host", 3)).shape
        (3, 6)
        >>> [message.elements for message in tape.messages]
        [6, 6]
    """
    size, shards, rank = wire.size, len(rows), wire.rank()
    if shards == size:
        return wire.all_to_all(rows)
    received = [_row(rows, rank)]
    for hop in range(1, size):
        pairs: Pairs = tuple(((j - hop) % size, j) for j in range(shards))
        received.append(wire.permute(_row(rows, (rank + hop) % size), pairs))
    # Hop h came from the member h places before this one; rows go by the sender's rank.
    return jnp.stack(received)[(rank - jnp.arange(size)) % size]


def gather_from_owners(shard: jax.Array, shards: int, wire: Wire) -> jax.Array:
    """Returns every owner's shard, `[S, m]`.

    Args:
        shard: `[m]`, this member's; ignored where it owns none.
        shards: How many members own one.
        wire: The axis.
    """
    size, rank = wire.size, wire.rank()
    if shards == size:
        return wire.all_gather(shard)
    rows = jnp.zeros((shards, *shard.shape), shard.dtype)
    rows = rows.at[rank].set(shard, mode="drop")
    for hop in range(1, size):
        pairs: Pairs = tuple((j, (j + hop) % size) for j in range(shards))
        owner = (rank - hop) % size
        rows = rows.at[owner].set(wire.permute(shard, pairs), mode="drop")
    return rows


def own_row(rows: jax.Array, wire: Wire) -> jax.Array:
    """Returns this member's row of `[S, m]`; zeros where it owns none."""
    if len(rows) == wire.size:
        return rows[wire.rank()]
    return zero_unless_owner(_row(rows, wire.rank()), len(rows), wire)


def zero_unless_owner(shard: jax.Array, shards: int, wire: Wire) -> jax.Array:
    """Returns a shard, or zeros on the members that own none."""
    if shards == wire.size:
        return shard
    return jnp.where(wire.rank() < shards, shard, 0)


def _row(rows: jax.Array, rank: jax.Array) -> jax.Array:
    """Returns the row of a rank; any row where it owns none."""
    return rows[jnp.minimum(rank, len(rows) - 1)]
