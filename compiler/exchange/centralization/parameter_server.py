"""Parameter server: S of N replicas each own a shard of parameters and optimizer state.

The servers are colocated with the N replicas. The flattened parameters x are split into
S equal shards, and replica j < S owns shard j. Gradients v are pushed through a codec C
with residual e, and updated parameters are pulled uncompressed:

    m[j] = (1/N) sum_i C(v_i + e_i)[j]  at its owner    e_i <- v_i + e_i - C(v_i + e_i)
    x[j] <- the optimizer on m[j]                       x <- all-gather of x[j]

With `backup = b`, the gradients of b randomly chosen stragglers are dropped each step:

    v_i <- 0 if i is a straggler, else v_i N / (N - b)

If any phase has a rule under which the replicas differ (`local`, `elastic`,
`stale_synchronous` or a plugin's), each replica has its own parameters and optimizer
state, and any optimizer works. v is then whatever the rule sends, such as the
displacement of `local`. The replicas pull m instead of x, and each takes the rule's
step on it, so every replica has a copy of the outer optimizer's state or of the centre.
Optimizer states and batch statistics are averaged by an all-reduce.

The values that `topk`, `tile_topk` and `dgc` select may lie in any shard, so a replica
pushes its whole message to each owner. The sums that `randomk`, `powersgd` and
`gradiveq` need are pushed and pulled in their compressed form.

Under `launch --engine actors`, `local`, `elastic` and a plugin's rule meet in rounds,
where a `quorum` takes the place of `backup`. Under the other rules, and for `local`
with a [buffer](buffered.md), the launcher is the only server, and `shards` is ignored.
With `backup = b`, it updates once N - b gradients have arrived. If a site with its own
data is absent, a synchronous server skips that site's examples. An asynchronous server
that weights sites by size (`weights = examples`) does not rescale the remaining sites'
weights to make up for it.

Cost, for n bytes of parameters and payloads of p bytes: p(N-1)/N pushed and n(N-1)/N
pulled if S = N, and (p + n)(N-1)/S at each owner if S < N. An owner of selected values
receives p(N-1). Each owner that runs the optimizer stores 1/S of its state.

Special cases: without compression or stragglers, this equals an all-reduce. If the
server runs the optimizer, one that is not elementwise is rejected.

Pitfalls: with S < N the owners are a bottleneck, so S = N is fastest on equal links. A
sparse codec shortens only the push, and the pull then takes most of the time. On a mesh
with S = N, every replica receives all selected values, so under a rule such as `local`
it computes their mean itself, and no pull is sent.

References: M. Li et al., Scaling Distributed Machine Learning with the Parameter
Server, OSDI 2014; J. Chen et al., Revisiting Distributed Synchronous SGD, arXiv
1604.00981, 2016 (backup workers; here stragglers are drawn at random, not measured).

Implementation: Replicas that own no shard hold zeros of its shape.

A straggler keeps its residual and still pushes C(e_i). Under `asynchronous`, `hogwild`
and `pipelined`, gradients are dropped regardless of their staleness, after
`compensation` and before the delay of `pipelined`.
"""

import itertools
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.backend.random_bits import Stream, fold_in, make_key
from diamond.compiler.exchange.compression.none import none
from diamond.compiler.exchange.contract import (
    SINGLE_MEMBER_REASON,
    Codec,
    Compressor,
    Leaves,
    Mixer,
    Payload,
    ServerOps,
    State,
    Tree,
)
from diamond.compiler.exchange.payloads.bucket import ravel, round_up
from diamond.compiler.exchange.payloads.compressed_mean import (
    average_local_chunk,
    encode_with_residual,
    find_block_counts,
    increment_count,
    with_block_counts,
)
from diamond.compiler.exchange.payloads.owners import (
    gather_from_owners,
    select_local_row,
    send_to_owners,
    zero_unless_owner,
)
from diamond.compiler.exchange.payloads.shard_layout import (
    LeafGroup,
    make_group_bucket,
    pack_rows,
    unpack_rows,
)
from diamond.compiler.exchange.stragglers import drop_stragglers
from diamond.compiler.exchange.wire import Wire
from diamond.dsl.diagnostics.wording import format_count


class ServerState(NamedTuple):
    """Per-member state of the push.

    Attributes:
        residuals: One flat residual per `LeafGroup`, or None without error feedback.
        num_rounds: `uint32[]`, number of pushes so far. None if nothing is sampled.
        compressor: State of a compressor, which takes the place of `residuals`.
    """

    residuals: tuple[jax.Array | None, ...]
    num_rounds: jax.Array | None
    compressor: State = ()


def parameter_server(
    *,
    wire: Wire,
    codec: Codec,
    groups: tuple[LeafGroup, ...],
    uncompressed: frozenset[int] = frozenset(),
    num_owners: int,
    num_stragglers: int = 0,
    runs_optimizer: bool = True,
    compressor: Compressor | None = None,
) -> Mixer:
    """Returns a mixer that delivers each shard of the mean gradient to its owner.

    `mean` returns a single flat shard. After the optimizer has updated the matching
    parameter shard, `server.pull` reassembles the full parameters.

    Args:
        wire: Collectives over the mesh axis.
        codec: Encoding of the pushed gradients.
        groups: Shard layout, from `group_leaves`.
        uncompressed: Indices of the leaves that bypass the codec; a union of groups.
        num_owners: Number of shards S.
        num_stragglers: Number of members whose gradients are dropped at each step.
        runs_optimizer: If False, `mean` also pulls, and returns the whole mean.
        compressor: Computes the mean instead of `codec`, which must then be `none`.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> groups = (LeafGroup(indices=(0, 1, 2), block=1),)
        >>> wire = mesh_wire("host", 4)
        >>> parameter_server(wire=wire, codec=none(), groups=groups, num_owners=2).route
        'server'
    """

    def choose_codec(group: LeafGroup) -> Codec:
        return none() if uncompressed.issuperset(group.indices) else codec

    def init(values: Leaves) -> ServerState:
        """Allocates zero residuals, and a counter if anything is sampled."""
        residuals = []
        for group in groups:
            zeros = jnp.zeros_like(pack_rows(values, group, num_owners).reshape(-1))
            residuals.append(zeros if choose_codec(group).feedback else None)
        is_random = codec.is_random or num_stragglers > 0
        num_rounds = jnp.uint32(0) if is_random else None
        inner = () if compressor is None else compressor.init(values)
        return ServerState(tuple(residuals), num_rounds, inner)

    def encode_by_leaf(
        vector: jax.Array,
        residual: jax.Array | None,
        values: Leaves,
        group: LeafGroup,
        counts: jax.Array | None,
        num_rounds: jax.Array | None,
    ) -> tuple[Payload, jax.Array | None]:
        """Like `encode_with_residual`, but rounds each leaf with a separate key.

        A leaf's rounding must not depend on its offset in the packed vector, because
        that offset varies with the other codecs scheduled in the run.
        """
        assert num_rounds is not None
        compensated = vector if residual is None else vector + residual
        sizes = [round_up(values[i].size, group.block) for i in group.indices]
        starts = list(itertools.accumulate(sizes[:-1]))
        leaves = jnp.split(compensated, starts)
        codecs = [codec] * len(leaves)
        if counts is not None:
            by_leaf = jnp.split(counts, [start // codec.block for start in starts])
            codecs = [with_block_counts(codec, each) for each in by_leaf]
        seed = wire.derive_seed(Stream.ROUNDING)
        payloads = [
            fitted.encode(leaf, make_key(fold_in(seed, i), num_rounds, wire.rank()))
            for i, leaf, fitted in zip(group.indices, leaves, codecs, strict=True)
        ]
        payload = jax.tree.map(lambda *arrays: jnp.concatenate(arrays), *payloads)
        if residual is None:
            return payload, None
        decoded = with_block_counts(codec, counts).decode(payload, vector.dtype)
        return payload, compensated - decoded

    def push(values: Leaves, state: ServerState) -> tuple[jax.Array, ServerState]:
        """Sends each owner its blocks, and returns this member's shard of the mean."""
        mean_rows, residuals = [], []
        for group, residual in zip(groups, state.residuals, strict=True):
            group_codec = choose_codec(group)
            bucket = make_group_bucket(values, group, num_owners)
            counts = find_block_counts(group_codec, bucket)
            vector = pack_rows(values, group, num_owners).reshape(-1)
            if group_codec.is_random:
                payload, residual = encode_by_leaf(
                    vector, residual, values, group, counts, state.num_rounds
                )
            else:
                payload, residual = encode_with_residual(
                    vector, residual, with_block_counts(group_codec, counts), key=None
                )
            row, _ = average_local_chunk(
                payload, counts, group_codec, wire, vector.dtype, num_owners
            )
            mean_rows.append(row)
            residuals.append(residual)
        shard = zero_unless_owner(jnp.concatenate(mean_rows), num_owners, wire)
        return shard, state._replace(residuals=tuple(residuals))

    def mean(
        values: Leaves, state: ServerState, pattern: int
    ) -> tuple[Leaves, ServerState]:
        """Pushes the values and returns their mean, or this member's shard of it."""
        if num_stragglers:
            assert state.num_rounds is not None
            values = drop_stragglers(values, state.num_rounds, num_stragglers, wire)
        if compressor is None:
            shard, state = push(values, state)
            result = [shard] if runs_optimizer else pull(shard, values)
        else:
            owners = _route_to_owners(wire, num_owners)
            result, inner = compressor.mean(values, state.compressor, owners, pattern)
            state = state._replace(compressor=inner)
            if runs_optimizer:
                result = [local_shard(result)]
            elif compressor.route == "gather" and num_owners < wire.size:
                # Only the owners have received the messages.
                result = pull(local_shard(result), values)
        return result, state._replace(num_rounds=increment_count(state.num_rounds))

    def local_shard(values: Leaves) -> jax.Array:
        """Slices this member's shard out of full leaves, without communication."""
        rows = [pack_rows(values, group, num_owners) for group in groups]
        return select_local_row(jnp.concatenate(rows, axis=1), wire)

    def pull(shard: jax.Array, values: Leaves) -> Leaves:
        """Gathers all owners' shards into leaves shaped like `values`."""
        return unpack_rows(gather_from_owners(shard, num_owners, wire), groups, values)

    equations = _format_equations(wire, codec, compressor, num_owners, num_stragglers)
    if not runs_optimizer:
        equations += ("every replica pulls {y}",)
    return Mixer(
        init=init,
        mean=mean,
        equations=equations,
        route="server",
        reason=_describe_owners(num_owners, wire.size, runs_optimizer),
        cycle=(0,) if compressor is None else compressor.cycle,
        server=ServerOps(local_shard, pull) if runs_optimizer else None,
    )


def _route_to_owners(wire: Wire, num_owners: int) -> Wire:
    """Returns a wire whose sums and gathers pass through the owners.

    Every member pulls the result of a sum, but only the owners get that of a gather.
    """

    def gather(array: jax.Array) -> jax.Array:
        return send_to_owners(jnp.broadcast_to(array, (num_owners, *array.shape)), wire)

    def add(tree: Tree) -> Tree:
        vector, unravel = ravel(tree, num_chunks=num_owners)
        total = send_to_owners(vector.reshape(num_owners, -1), wire).sum(axis=0)
        return unravel(gather_from_owners(total, num_owners, wire).reshape(-1))

    is_all = num_owners == wire.size
    return wire._replace(sum=add, all_gather=wire.all_gather if is_all else gather)


def _describe_owners(num_owners: int, num_members: int, runs_optimizer: bool) -> str:
    if num_members == 1:
        return SINGLE_MEMBER_REASON
    if num_owners == num_members:
        owned = "and its optimizer state" if runs_optimizer else "of the mean"
        return f"each replica owns one shard {owned}"
    others = f"the {num_members - num_owners} others hold zeros"
    if num_owners == 1:
        return f"1 replica owns all; {others}"
    return f"{num_owners} replicas own a shard each; {others}"


def _format_equations(
    wire: Wire,
    codec: Codec,
    compressor: Compressor | None,
    num_owners: int,
    num_stragglers: int,
) -> tuple[str, ...]:
    """Returns the update in symbols, for `diamondc explain`."""
    operand = "{x} + e" if codec.feedback else "{x}"
    message = "{x}" if codec.is_exact else f"C({operand})"
    lines = [] if codec.is_exact else [codec.equation]
    if num_stragglers:
        scale = f"{wire.size}/{wire.size - num_stragglers}"
        stragglers = format_count(num_stragglers, "random straggler")
        lines.append(f"{{x}} <- 0 at {stragglers}, {{x}} {scale} elsewhere")
    owners = (
        "its owner" if num_owners == 1 else f"the owners of its {num_owners} shards"
    )
    if compressor is not None:
        mean_over = f"mean over {wire.axis}, at {owners}, of"
        return *lines, *(x.replace("mean of", mean_over) for x in compressor.equations)
    lines.append(f"{{y}} = mean over {wire.axis} of {message}, at {owners}")
    if codec.feedback:
        lines.append(f"e <- {{x}} + e - {message}")
    return tuple(lines)
