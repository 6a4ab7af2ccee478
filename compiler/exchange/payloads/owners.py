"""Moves shards between the N members of a mesh axis and the S members that own them.

A parameter server splits a vector into S rows of m values, and member j < S owns row j.
All members run the same program inside `shard_map`, so the other N - S members compute
on placeholders of the same shape.
"""

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import Pairs


def send_to_owners(rows: jax.Array, wire: Wire) -> jax.Array:
    """Sends row j of an `[S, m]` array to member j.

    If S < N, permutations replace the all-to-all, so that non-owners receive nothing.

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
    num_members, rank = wire.size, wire.rank()
    if len(rows) == num_members:
        return wire.all_to_all(rows)
    received = [_get_clamped_row(rows, rank)]
    for hop in range(1, num_members):
        pairs: Pairs = tuple(((j - hop) % num_members, j) for j in range(len(rows)))
        row = _get_clamped_row(rows, (rank + hop) % num_members)
        received.append(wire.permute(row, pairs))
    # Hop h came from member `rank - h`. Reorder the rows by sender.
    return jnp.stack(received)[(rank - jnp.arange(num_members)) % num_members]


def gather_from_owners(shard: jax.Array, num_owners: int, wire: Wire) -> jax.Array:
    """Gathers the `[m]` shards of the first S members into `[S, m]` on all members."""
    num_members, rank = wire.size, wire.rank()
    if num_owners == num_members:
        return wire.all_gather(shard)
    rows = jnp.zeros((num_owners, *shard.shape), shard.dtype)
    # Ranks of non-owners are out of bounds, so "drop" discards their writes.
    rows = rows.at[rank].set(shard, mode="drop")
    for hop in range(1, num_members):
        pairs: Pairs = tuple((j, (j + hop) % num_members) for j in range(num_owners))
        owner = (rank - hop) % num_members
        rows = rows.at[owner].set(wire.permute(shard, pairs), mode="drop")
    return rows


def select_local_row(rows: jax.Array, wire: Wire) -> jax.Array:
    """Returns this member's row of `[S, m]`, or zeros if it is not an owner."""
    if len(rows) == wire.size:
        return rows[wire.rank()]
    return zero_unless_owner(_get_clamped_row(rows, wire.rank()), len(rows), wire)


def zero_unless_owner(shard: jax.Array, num_owners: int, wire: Wire) -> jax.Array:
    """Replaces `shard` with zeros on members that are not owners."""
    if num_owners == wire.size:
        return shard
    return jnp.where(wire.rank() < num_owners, shard, 0)


def _get_clamped_row(rows: jax.Array, rank: jax.Array) -> jax.Array:
    """Returns `rows[rank]`, or the last row as a placeholder for a non-owner."""
    return rows[jnp.minimum(rank, len(rows) - 1)]
