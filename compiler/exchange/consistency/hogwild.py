"""Hogwild: gradients are taken at parameters whose coordinates differ in age.

    g_i = gradient at v_i,  v_i[k] = x(t - tau_ik)[k]
    g <- mean of g_i

with tau_ik uniform in 0 .. T, T = max_staleness, as if copies read the parameters while
others write them, without a lock. All copies apply the same mean and stay equal. Where
a copy is sharded over devices, each coordinate has the age that it would have in an
unsharded copy.

Cost: one mean of the gradients per step; T copies of the parameters in memory. A seed
determines the simulated races, so runs are reproducible to the last bit.
Special cases: `max_staleness = 0` is `synchronous`.
Pitfalls: the paper's convergence rates need sparse gradients, with which races are
rare; dense ones are taken at a mixture of versions at every step.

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
from diamond.compiler.random_bits import (
    Stream,
    fold_in,
    make_key,
    uniform,
    uniform_at,
)


def hogwild(
    *,
    max_staleness: int = 2,
    wire: Wire,
    global_positions: Callable[[int], jax.Array] | None = None,
) -> Rule:
    """Returns the rule that averages gradients taken at a mixture of versions.

    Args:
        max_staleness: Largest age of a coordinate, in steps.
        wire: The axis.
        global_positions: As in `ExchangeContext`.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> hogwild(max_staleness=2, wire=mesh_wire("host", 4)).equations[-1]
        'g <- mean[g]'
    """

    def draw_ages(index: int, leaf: jax.Array, clock: jax.Array) -> jax.Array:
        seed = fold_in(wire.seed_for(Stream.AGES), index)
        key = make_key(seed, clock, wire.rank())
        noise = (
            uniform_at(key, global_positions(index))
            if global_positions
            else uniform(key, leaf.shape)
        )
        # In 16 bits, numbers just below 1 would be rounded to 1.
        noise = noise.astype(jnp.promote_types(leaf.dtype, jnp.float32))
        return jnp.floor(noise * (max_staleness + 1)).astype("int32")

    def view(x: Leaves, state: Versions) -> Leaves:
        if state.past is None:
            return x
        return [
            leaf_at_age(leaf, past, state.clock, draw_ages(index, leaf, state.clock))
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
