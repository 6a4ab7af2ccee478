"""Simulates stragglers, for the parameter server's `backup` and for gradient coding.

The members of a mesh axis run in lockstep, so none is ever really late. Instead, each
is given a random latency at every step, and the slowest ones are the stragglers.
"""

import jax
import jax.numpy as jnp

from diamond.compiler.backend.random_bits import Stream, bits, make_key
from diamond.compiler.exchange.contract import Leaves, map_leaves
from diamond.compiler.exchange.wire import Wire


def sample_stragglers(
    step: jax.Array, num_stragglers: int, seed: int | jax.Array, num_members: int
) -> jax.Array:
    """Samples a `bool[num_members]` mask of exactly `num_stragglers` members.

    The mask depends only on `seed` and `step`, so members agree without communicating.

    Example:
        >>> int(sample_stragglers(jnp.uint32(3), 2, 7, 5).sum())
        2
    """
    ranks = jnp.arange(num_members)
    latencies = jax.vmap(lambda rank: bits(make_key(seed, step, rank), 1)[0])(ranks)
    # is_slower[i, j] is True if member j is slower than member i. Rank breaks ties.
    loses_tie = (latencies == latencies[:, None]) & (ranks > ranks[:, None])
    is_slower = (latencies > latencies[:, None]) | loses_tie
    return is_slower.sum(axis=1) < num_stragglers


def drop_stragglers(
    values: Leaves, step: jax.Array, num_stragglers: int, wire: Wire
) -> Leaves:
    """Zeroes a straggler's values and scales the others, so the mean skips it."""
    seed = wire.derive_seed(Stream.STRAGGLERS)
    is_straggler = sample_stragglers(step, num_stragglers, seed, wire.size)[wire.rank()]
    scale = wire.size * (1 / (wire.size - num_stragglers))
    return map_leaves(lambda v: jnp.where(is_straggler, 0, v * scale), values)
