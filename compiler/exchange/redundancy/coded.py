"""Gradient coding: the whole batch's gradient from any N - s of N members.

Members r with equal r // (s + 1) form a group, and each of them takes the s + 1 shares
of the batch that are the group's (fractional repetition). With s members late, every
group has one that is on time:

    g_r <- (s + 1) g_r    at the first member of each group that is on time
    g_r <- 0              at the others
    g   <- mean of g_r

Cost: s + 1 times the compute and the activations; the bytes of `synchronous`. Examples
are not sent: each host reads those of its members' groups.
Special cases: whoever is late, it is `synchronous` over N/(s + 1) members, up to the
order of sums, and to the random numbers of codecs and rules further inside, which each
member draws for itself.
Pitfalls: on a mesh, lateness is simulated: s members are drawn from the seed at each
step, and they send zeros. The all-reduce still waits for them, so no time is saved.
Whatever else needs all members is refused there: batch normalization, a loss that is
divided by the batch's weight, and one that compares examples.

References: R. Tandon, Q. Lei, A. G. Dimakis, N. Karampatziakis, Gradient Coding:
Avoiding Stragglers in Distributed Learning, arXiv 1612.03301, 2017 (without its cyclic
code, whose decoding is badly conditioned in fp32).
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.exchange.centralization.parameter_server import (
    sample_late_members,
)
from diamond.compiler.exchange.contract import Leaves, Rule
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import MeshAxis
from diamond.compiler.random_bits import Stream


class CodedState(NamedTuple):
    """What all members keep.

    Attributes:
        clock: `uint32[]`, steps so far, by which the late members are drawn.
    """

    clock: jax.Array


def coded(*, stragglers: int, wire: Wire) -> Rule:
    """Returns the rule that averages the gradients of one member of each group.

    Args:
        stragglers: Members that are late at each step.
        wire: The axis, whose size is a multiple of `stragglers + 1`.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> coded(stragglers=1, wire=mesh_wire("host", 4)).equations[0]
        '1 of 4 members late, drawn from the seed'
    """
    repeats = stragglers + 1

    def contribute(gradients: Leaves, x: Leaves, state: CodedState) -> Leaves:
        seed = wire.seed_for(Stream.LATENESS)
        is_late = sample_late_members(state.clock, stragglers, seed, wire.size)
        group, place = jnp.divmod(wire.rank(), repeats)
        first = jnp.argmin(is_late.reshape(-1, repeats)[group]).astype(place.dtype)
        # Not a product with 0, which would let a late member's NaN through.
        return [jnp.where(place == first, repeats * leaf, 0) for leaf in gradients]

    def apply_mean(
        gradients: Leaves, mean: Leaves, x: Leaves, state: CodedState
    ) -> tuple[Leaves, CodedState]:
        return mean, CodedState(state.clock + 1)

    return Rule(
        subject="gradients",
        every=1,
        init=lambda params, mean: CodedState(jnp.zeros((), jnp.uint32)),
        contribute=contribute,
        apply_mean=apply_mean,
        equations=(
            f"{stragglers} of {wire.size} members late, drawn from the seed",
            f"g <- {repeats} g at the first on time of each group of {repeats}, "
            "0 elsewhere",
            "g <- mean[g]",
        ),
    )


def repeat_rows(axes: Sequence[MeshAxis], examples: int) -> np.ndarray:
    """Returns the rows of a batch that the devices take, one device after another.

    Example:
        >>> repeat_rows([MeshAxis("host", 4, repeats=2)], 4).tolist()
        [0, 1, 0, 1, 2, 3, 2, 3]
    """
    splitting = [axis for axis in axes if axis.splits_batch]
    groups = [axis.size // axis.repeats for axis in splitting]
    rows = np.arange(examples).reshape(*groups, -1)
    for dim, axis in enumerate(splitting):
        rows = rows.repeat(axis.repeats, dim)
    return rows.reshape(-1)


def repeat_shapes(
    axes: Sequence[MeshAxis], shapes: Mapping[str, jax.ShapeDtypeStruct]
) -> dict[str, jax.ShapeDtypeStruct]:
    """Returns the shapes of a batch, or of a share, with the rows that are repeated."""
    repeats = math.prod(axis.repeats for axis in axes)
    return {
        name: jax.ShapeDtypeStruct((repeats * x.shape[0], *x.shape[1:]), x.dtype)
        for name, x in shapes.items()
    }
