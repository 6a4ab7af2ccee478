"""Staleness: random delays from a seed, and the old parameters that late copies read.

Versions are kept in a ring buffer: the parameters at the beginning of step t replace
those of step t - T in slot t mod T, so that a step only writes one version.

Delays are drawn from a seeded distribution:

    delay = number of thresholds c_k <= u,     u uniform in [0, 1)

with c_k = P(delay <= k), so that a delay follows the distribution, truncated at a
bound:

* uniform: 0, 1, ..., round(2 mean) are equally likely;
* geometric: P(delay > k) = q^(k+1) with q = mean / (1 + mean);
* constant: round(mean), always.

u is a hash of the distribution's seed, the axis, the step and the member's rank along
the axis and the outer axes (see `random_bits`), so that a resumed run draws the same
delays as one that was never stopped.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.exchange.contract import Leaves
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.random_bits import Stream, make_key, uniform


class Versions(NamedTuple):
    """Parameters of the last T steps.

    Attributes:
        clock: `int32[]`, steps so far.
        past: `[T, ...]` per leaf; None if T is 0.
    """

    clock: jax.Array
    past: Leaves | None


def init_versions(params: Leaves, depth: int) -> Versions:
    """Returns `depth` versions equal to the parameters, the initial state."""

    def repeat(leaf: jax.Array) -> jax.Array:
        return jnp.broadcast_to(leaf, (depth, *leaf.shape))

    past = jax.tree.map(repeat, params) if depth else None
    return Versions(jnp.int32(0), past)


def leaf_at_age(
    leaf: jax.Array, past: jax.Array, clock: jax.Array, age: jax.Array
) -> jax.Array:
    """Returns a leaf as it was some steps ago.

    Args:
        leaf: As it is now.
        past: `[T, ...]`, its versions.
        clock: Steps so far.
        age: Steps, 0 .. T: `int32[]`, or one per coordinate, like the leaf.
    """
    slot = (clock - age) % len(past)
    if age.shape == leaf.shape:
        before = jnp.take_along_axis(past, slot[None], axis=0)[0]
    else:
        before = jax.lax.dynamic_index_in_dim(past, slot, keepdims=False)
    # The current version is not in the ring yet: it is pushed at the end of the step.
    version: jax.Array = jnp.where(age == 0, leaf, before)
    return version


def push_version(x: Leaves, versions: Versions) -> Versions:
    """Returns the versions with the parameters of this step in place of the oldest."""
    clock = versions.clock
    if versions.past is None:
        return Versions(clock + 1, None)

    def replace_oldest(leaf: jax.Array, past: jax.Array) -> jax.Array:
        ring: jax.Array = jax.lax.dynamic_update_index_in_dim(
            past, leaf, clock % len(past), 0
        )
        return ring

    return Versions(clock + 1, jax.tree.map(replace_oldest, x, versions.past))


class DelayDistribution(NamedTuple):
    """A distribution of delays.

    Attributes:
        thresholds: c_0 <= c_1 <= ...; their number is the longest delay.
        seed: Seed of the draws.
        name: The distribution in words, for equations.
    """

    thresholds: tuple[float, ...]
    seed: int
    name: str

    def sample(self, clock: jax.Array, wire: Wire) -> jax.Array:
        """Draws this member's delay, `int32[]`, at a step of its own clock."""
        seed = wire.seed_for(Stream.DELAYS, seed=self.seed)
        uniform_draw = uniform(make_key(seed, clock, wire.rank()), 1)
        reached = jnp.asarray(self.thresholds, jnp.float32) <= uniform_draw
        return reached.sum(dtype=jnp.int32)


def make_distribution(
    *, distribution: str, mean: float, seed: int, bound: int
) -> DelayDistribution:
    """Returns a distribution of delays of at most `bound` steps.

    Args:
        distribution: `uniform`, `geometric` or `constant`.
        mean: Mean of the distribution, before it is truncated.
        seed: Seed of the draws.
        bound: The longest delay.

    Example:
        >>> make_distribution(
        ...     distribution="uniform", mean=1.0, seed=0, bound=4
        ... ).thresholds
        (0.3333333333333333, 0.6666666666666666)
        >>> make_distribution(
        ...     distribution="geometric", mean=1.0, seed=0, bound=3
        ... ).thresholds
        (0.5, 0.75, 0.875)
        >>> make_distribution(
        ...     distribution="constant", mean=3.0, seed=0, bound=2
        ... ).thresholds
        (0.0, 0.0)
    """
    name = f"{distribution}, mean {mean:g}, cut off at {bound}"
    if distribution == "geometric":
        stays = mean / (1 + mean)
        return DelayDistribution(
            tuple(1 - stays ** (k + 1) for k in range(bound)), seed, name
        )
    longest = round(2 * mean) if distribution == "uniform" else round(mean)
    shares = (
        np.arange(1, longest + 1) / (longest + 1)
        if distribution == "uniform"
        else [0.0] * longest
    )
    return DelayDistribution(tuple(map(float, shares[:bound])), seed, name)
