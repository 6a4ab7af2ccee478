"""Parameter history and random delays for simulating asynchronous training.

Replicas on a mesh run in lockstep, so the asynchronous, Hogwild and stale synchronous
rules simulate staleness. Past parameters are stored in a ring buffer of depth T. Step t
overwrites slot t mod T, so each step writes only one version.

Delays are sampled by inverting the CDF c_k = P(delay <= k), truncated at a bound:

    delay = number of thresholds c_k <= u,     u uniform in [0, 1)

u is a hash of the seed, the axis, the step and the replica's rank along this and all
outer axes, so a resumed run sees the same delays as an uninterrupted one.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.backend.random_bits import Stream, make_key, uniform
from diamond.compiler.exchange.contract import Leaves, Rule, map_leaves
from diamond.compiler.exchange.wire import Wire
from diamond.dsl.vocabulary import Delays


class Versions(NamedTuple):
    """A ring buffer of the parameters at the start of each of the last T steps.

    Attributes:
        clock: `int32[]`, number of steps so far.
        past: `[T, *leaf.shape]` per leaf, or None if T is 0.
    """

    clock: jax.Array
    past: Leaves | None


def init_versions(params: Leaves, depth: int) -> Versions:
    """Returns a ring buffer whose `depth` slots all hold the current parameters."""
    if depth == 0:
        return Versions(jnp.int32(0), None)
    past = map_leaves(lambda x: jnp.broadcast_to(x, (depth, *x.shape)), params)
    return Versions(jnp.int32(0), past)


def read_version(
    leaf: jax.Array, past: jax.Array, clock: jax.Array, age: jax.Array
) -> jax.Array:
    """Returns the value that a parameter had `age` steps ago.

    Args:
        leaf: Current value of the parameter.
        past: The parameter's ring buffer, `[T, *leaf.shape]`.
        clock: Number of steps so far.
        age: Integer in 0 .. T, either a scalar or one per element of `leaf`.
    """
    slot = (clock - age) % len(past)
    if age.shape == leaf.shape:
        stale = jnp.take_along_axis(past, slot[None], axis=0)[0]
    else:
        stale = jax.lax.dynamic_index_in_dim(past, slot, keepdims=False)
    # The current version is not in the ring yet: it is pushed at the end of the step.
    version: jax.Array = jnp.where(age == 0, leaf, stale)
    return version


def push_version(params: Leaves, versions: Versions) -> Versions:
    """Overwrites the oldest version with `params` and advances the clock."""
    clock = versions.clock
    if versions.past is None:
        return Versions(clock + 1, None)
    past = [
        jax.lax.dynamic_update_index_in_dim(ring, leaf, clock % len(ring), 0)
        for leaf, ring in zip(params, versions.past, strict=True)
    ]
    return Versions(clock + 1, past)


def make_stale_rule(
    depth: int, view: Callable[[Leaves, Versions], Leaves], equations: tuple[str, ...]
) -> Rule:
    """Returns a rule that averages gradients and records the parameters at every step.

    Args:
        depth: Number of past versions to store.
        view: `(params, versions) -> params` at which to evaluate the gradient.
        equations: The rule in symbols, for display.
    """
    return Rule(
        subject="gradients",
        init=lambda params, mean: init_versions(params, depth),
        begin=lambda params, state: init_versions(params, depth),
        view=view,
        # `params` precede this step's update, so they have age 1 at the next step.
        apply_mean=lambda _, mean, params, state: (mean, push_version(params, state)),
        equations=equations,
    )


class DelayDistribution(NamedTuple):
    """A seeded distribution over integer delays.

    Attributes:
        thresholds: The CDF c_0 <= c_1 <= ..., whose length is the maximum delay.
        seed: Seed for sampling, independent of the run's seed.
        description: Human-readable summary for the plan's equations.
    """

    thresholds: tuple[float, ...]
    seed: int
    description: str

    def sample(self, clock: jax.Array, wire: Wire) -> jax.Array:
        """Samples this replica's `int32[]` delay at `clock`, inside `shard_map`."""
        seed = wire._replace(seed=self.seed).derive_seed(Stream.REPLICA_DELAYS)
        quantile = uniform(make_key(seed, clock, wire.rank()), 1)
        is_reached = jnp.asarray(self.thresholds, jnp.float32) <= quantile
        return is_reached.sum(dtype=jnp.int32)


def make_delay_distribution(delays: Delays, bound: int) -> DelayDistribution:
    """Builds a distribution over delays of at most `bound` steps.

    Args:
        delays: Seed, mean before truncation, and kind of distribution: "uniform" over
            0 .. round(2 mean), "constant" at round(mean), or "geometric" with
            P(delay > k) = (mean / (1 + mean))^(k + 1).
        bound: Maximum delay in steps.

    Example:
        >>> make_delay_distribution(Delays("uniform", mean=1.0), 4).thresholds
        (0.3333333333333333, 0.6666666666666666)
        >>> make_delay_distribution(Delays("geometric", mean=1.0), 3).thresholds
        (0.5, 0.75, 0.875)
        >>> make_delay_distribution(Delays("constant", mean=3.0), 2).thresholds
        (0.0, 0.0)
    """
    distribution, mean = delays.distribution, delays.mean
    description = f"{distribution}, mean {mean:g}, cut off at {bound}"
    if distribution == "geometric":
        ratio = mean / (1 + mean)
        cdf = [1 - ratio ** (k + 1) for k in range(bound)]
    elif distribution == "uniform":
        max_delay = round(2 * mean)
        cdf = [(k + 1) / (max_delay + 1) for k in range(max_delay)]
    else:
        cdf = [0.0] * round(mean)
    # Truncating the CDF moves the probability of all longer delays onto `bound`.
    return DelayDistribution(tuple(cdf[:bound]), delays.seed, description)
