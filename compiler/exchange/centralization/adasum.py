"""Adasum: adds contributions that are orthogonal, and averages those that agree.

    A(a, b) = a (1 - a.b / 2|a|^2) + b (1 - a.b / 2|b|^2)

for each tensor, over the pairs of a tree: at level l, a is the value of the member
whose rank has bit l clear, and b that of its partner.

If a tensor is sharded over other axes, a.b, |a|^2 and |b|^2 are summed over these axes,
so that the result is that of whole tensors. Where a pipeline stacks several layers in
one tensor, each layer has its own sums, as without a pipeline.

Cost, for n bytes on a device: n log2 N, in log2 N hops. (The paper halves the vectors
at each level, which sends less, but also needs a sum of three numbers per tensor and
level.) For each axis that tensors are sharded over: an all-gather of three numbers per
tensor and level.
Special cases: the sum of contributions that are orthogonal; a where all are equal to a.
The result is not a mean: a learning rate tuned for the mean of N members is too large.
Pitfalls: N must be a power of two. Where |a|^2 is too small for a reciprocal its
coefficient is 1. Under `local` displacements are added, never parameters.

References: S. Maleki et al., Scaling Distributed Training with Adaptive Summation,
arXiv 2006.02924, 2020.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves, Mixer, ShardingAxis
from diamond.compiler.exchange.payloads.bucket import (
    leaf_shapes,
    make_bucket,
    pack,
    unpack,
)
from diamond.compiler.exchange.payloads.sharded_sums import sum_over_shards
from diamond.compiler.exchange.topologies import doubling_pairs
from diamond.compiler.exchange.wire import Wire


class Products(NamedTuple):
    """a.b, |a|^2 and |b|^2 of two tensors, or of each pair of their blocks."""

    both: jax.Array
    first: jax.Array
    second: jax.Array


def adasum(
    *,
    wire: Wire,
    sharding_axes: Sequence[ShardingAxis] = (),
    stacked: frozenset[int] = frozenset(),
) -> Mixer:
    """Returns the mixer that forms the adaptive sum over a mesh axis instead of a mean.

    Args:
        wire: The axis.
        sharding_axes: The axes over which tensors are sharded.
        stacked: Indices of the tensors whose first dim stacks several layers.

    Raises:
        ValueError: If the number of members is not a power of two.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> adasum(wire=mesh_wire("host", 4)).route
        'tree'
    """
    levels = tuple(doubling_pairs(wire.size, "reduce = adasum"))

    def mean(
        values: Leaves, state: tuple[()], pattern: int
    ) -> tuple[Leaves, tuple[()]]:
        del pattern
        for distance, partners in levels:
            bucket = make_bucket(leaf_shapes(values), block=1)
            others = unpack(
                wire.permute(pack(values, bucket), partners), bucket, values
            )
            # Both members of a pair add in the same order, so that they get equal bits.
            is_first = (wire.rank() & distance) == 0
            pairs = [
                (jnp.where(is_first, own, other), jnp.where(is_first, other, own))
                for own, other in zip(values, others, strict=True)
            ]
            products = [
                _products(a, b, is_stacked=index in stacked)
                for index, (a, b) in enumerate(pairs)
            ]
            products = sum_over_shards(products, sharding_axes)
            values = [
                _combine(*pair, p) for pair, p in zip(pairs, products, strict=True)
            ]
        return values, state

    axes = " and ".join(cut.wire.axis for cut in sharding_axes)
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


def adaptive_sum(a: jax.Array, b: jax.Array) -> jax.Array:
    """Returns A(a, b), of the shape of both.

    Example:
        >>> adaptive_sum(jnp.array([1.0, 0.0]), jnp.array([0.0, 2.0]))
        Array([1., 2.], dtype=float32)
    """
    return _combine(a, b, _products(a, b, is_stacked=False))


def _products(a: jax.Array, b: jax.Array, is_stacked: bool) -> Products:
    dims = tuple(range(int(is_stacked), a.ndim))
    return Products(*(jnp.sum(x * y, dims) for x, y in ((a, b), (a, a), (b, b))))


def _combine(a: jax.Array, b: jax.Array, products: Products) -> jax.Array:
    def coefficient(square: jax.Array) -> jax.Array:
        is_safe = square >= jnp.finfo(a.dtype).tiny
        inverse = 1 / (2 * jnp.where(is_safe, square, 1))
        factors = jnp.where(is_safe, 1 - products.both * inverse, 1)
        return factors.reshape(factors.shape + (1,) * (a.ndim - factors.ndim))

    return a * coefficient(products.first) + b * coefficient(products.second)
