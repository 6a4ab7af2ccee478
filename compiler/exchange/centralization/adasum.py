"""Adasum: adds orthogonal gradients and averages parallel ones.

Adasum replaces the mean over the N members of a mesh axis with a tree of pairwise
combinations, applied to each tensor separately:

    A(a, b) = a (1 - a.b / 2|a|^2) + b (1 - a.b / 2|b|^2)

At level l, a belongs to the member whose rank has bit l clear, and b to its partner.
The inner products always cover one full layer: they are summed over any axes that shard
the tensor, and computed per layer if a pipeline stacks layers in one tensor.

Cost, for n bytes on a device: n log2 N, in log2 N hops. Each sharding axis adds an
all-gather of three scalars per tensor and level. (The paper halves the vectors at each
level, which sends less but always needs a reduction of those scalars.)

Special cases: A(a, b) = a + b if a and b are orthogonal, and A(a, a) = a.

Pitfalls: N must be a power of two. The result is not a mean, so a learning rate tuned
for the mean is too large. If |a|^2 underflows, the coefficient of a is 1. Under
`local`, Adasum combines parameter displacements rather than the parameters themselves.

References: S. Maleki et al., Scaling Distributed Training with Adaptive Summation,
arXiv 2006.02924, 2020.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves, Mixer, ShardingAxis
from diamond.compiler.exchange.payloads.bucket import ravel
from diamond.compiler.exchange.payloads.sharded_sums import sum_over_shards
from diamond.compiler.exchange.topologies import doubling_pairs
from diamond.compiler.exchange.wire import Wire


class InnerProducts(NamedTuple):
    """a.b, |a|^2 and |b|^2: scalars, or `[num_layers]` for stacked tensors."""

    a_dot_b: jax.Array
    a_squared: jax.Array
    b_squared: jax.Array


def adasum(
    *,
    wire: Wire,
    sharding_axes: Sequence[ShardingAxis] = (),
    stacked: frozenset[int] = frozenset(),
) -> Mixer:
    """Returns a mixer whose `mean` computes the adaptive sum over a mesh axis.

    Args:
        wire: Collectives over the mesh axis.
        sharding_axes: Other mesh axes over which the tensors are sharded.
        stacked: Indices of the tensors whose leading dim stacks several layers.

    Raises:
        ValueError: If the number of members is not a power of two.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> adasum(wire=mesh_wire("host", 4)).route
        'tree'
    """
    levels = doubling_pairs(wire.size, "reduce = adasum")

    def mean(
        values: Leaves, state: tuple[()], pattern: int
    ) -> tuple[Leaves, tuple[()]]:
        """Combines the values with one partner per level of the tree."""
        del pattern
        for distance, partners in levels:
            vector, unravel = ravel(values)
            received = unravel(wire.permute(vector, partners))
            # Both partners order the operands alike, so their results are bitwise
            # equal.
            is_first = (wire.rank() & distance) == 0
            pairs = [
                (jnp.where(is_first, local, remote), jnp.where(is_first, remote, local))
                for local, remote in zip(values, received, strict=True)
            ]
            products = [
                compute_inner_products(a, b, is_stacked=index in stacked)
                for index, (a, b) in enumerate(pairs)
            ]
            totals = sum_over_shards(products, sharding_axes)
            values = [
                adaptive_sum(a, b, total)
                for (a, b), total in zip(pairs, totals, strict=True)
            ]
        return values, state

    axes = " and ".join(sharding.wire.axis for sharding in sharding_axes)
    note = f", a.b and |.|^2 summed over {axes}" if sharding_axes else ""
    return Mixer(
        init=lambda values: (),
        mean=mean,
        equations=(
            f"{{y}} = adasum over {wire.axis} of {{x}}, pair by pair:",
            "A(a, b) = a (1 - a.b / 2|a|^2) + b (1 - a.b / 2|b|^2), by tensors" + note,
        ),
        route="tree",
        reason="whole tensors are combined in pairs, then in pairs of pairs",
    )


def compute_inner_products(
    a: jax.Array, b: jax.Array, is_stacked: bool = False
) -> InnerProducts:
    """Reduces over all dims, except the leading one if it stacks layers."""
    first_dim = 1 if is_stacked else 0
    dims = tuple(range(first_dim, a.ndim))
    return InnerProducts(
        jnp.sum(a * b, dims), jnp.sum(a * a, dims), jnp.sum(b * b, dims)
    )


def adaptive_sum(a: jax.Array, b: jax.Array, products: InnerProducts) -> jax.Array:
    """Computes A(a, b) for local shards, given the full tensors' inner products.

    Example:
        >>> a, b = jnp.array([1.0, 0.0]), jnp.array([0.0, 2.0])
        >>> adaptive_sum(a, b, compute_inner_products(a, b))
        Array([1., 2.], dtype=float32)
    """

    def coefficient(square: jax.Array) -> jax.Array:
        # The reciprocal of a zero or subnormal squared norm may overflow.
        is_safe = square >= jnp.finfo(a.dtype).tiny
        inverse = 1 / (2 * jnp.where(is_safe, square, 1))
        factors = jnp.where(is_safe, 1 - products.a_dot_b * inverse, 1)
        # Broadcast per-layer factors over the remaining dims.
        return factors.reshape(factors.shape + (1,) * (a.ndim - factors.ndim))

    return a * coefficient(products.a_squared) + b * coefficient(products.b_squared)
