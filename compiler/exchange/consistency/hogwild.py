"""Hogwild: evaluates gradients at parameters whose coordinates differ in staleness.

This simulates lock-free SGD, in which replica i reads the parameters x while others are
writing them:

    g_i = gradient at v_i,  v_i[k] = x(t - tau_ik)[k]
    g <- mean of g_i

The age tau_ik of coordinate k is uniform in 0 .. T, with T = `max_staleness`. Ages do
not depend on how a replica is sharded. All replicas apply the same mean and stay
identical.

Cost: one mean of the gradients per step; T copies of the parameters in memory. A seed
determines the simulated races, so runs are reproducible to the last bit.

Special cases: `max_staleness = 0` is `synchronous`.

Pitfalls: the paper's convergence rates assume sparse gradients, for which races are
rare. Dense gradients see a mixture of versions at every step.

References: F. Niu et al., HOGWILD!: A Lock-Free Approach to Parallelizing Stochastic
Gradient Descent, arXiv 1106.5730, 2011. Here no write is lost, as if adds were atomic.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves, Rule
from diamond.compiler.exchange.staleness import (
    Versions,
    init_versions,
    leaf_at_age,
    push_version,
)
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.random_bits import Stream, fold_in, make_key, uniform, uniform_at


def hogwild(
    *,
    max_staleness: int = 2,
    wire: Wire,
    global_positions: Callable[[int], jax.Array] | None = None,
) -> Rule:
    """Returns a consistency rule that simulates lock-free parameter reads.

    Args:
        max_staleness: Largest age of a coordinate, in steps.
        wire: The replica axis, which provides the seed and this replica's rank.
        global_positions: Maps a leaf index to the flat positions of the local shard's
            values in the full tensor. None if replicas are not sharded.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> hogwild(max_staleness=2, wire=mesh_wire("host", 4)).equations[-1]
        'g <- mean[g]'
    """

    def sample_ages(index: int, leaf: jax.Array, clock: jax.Array) -> jax.Array:
        seed = fold_in(wire.seed_for(Stream.AGES), index)
        key = make_key(seed, clock, wire.rank())
        # Index the noise by global position, so that sharding does not change ages.
        noise = (
            uniform_at(key, global_positions(index))
            if global_positions
            else uniform(key, leaf.shape)
        )
        # A 16-bit float would round samples up to 1, giving an age out of range.
        noise = noise.astype(jnp.promote_types(leaf.dtype, jnp.float32))
        return jnp.floor(noise * (max_staleness + 1)).astype("int32")

    def view(x: Leaves, state: Versions) -> Leaves:
        """Returns the mixture of versions at which the gradient is evaluated."""
        if state.past is None:
            return x
        return [
            leaf_at_age(leaf, past, state.clock, sample_ages(index, leaf, state.clock))
            for index, (leaf, past) in enumerate(zip(x, state.past, strict=True))
        ]

    def apply_mean(
        gradients: Leaves, mean: Leaves, x: Leaves, state: Versions
    ) -> tuple[Leaves, Versions]:
        return mean, push_version(x, state)

    return Rule(
        subject="gradients",
        every=1,
        init=lambda params, mean: init_versions(params, max_staleness),
        contribute=lambda gradients, x, state: gradients,
        apply_mean=apply_mean,
        equations=(
            "g is taken at x of tau steps ago, tau drawn for each coordinate, "
            f"evenly in 0 .. {max_staleness}",
            "g <- mean[g]",
        ),
        begin=lambda params, state: init_versions(params, max_staleness),
        view=view,
    )
