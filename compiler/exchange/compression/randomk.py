"""Random-k: sends values at random indices, which are the same on every member.

    P = k indices, drawn for each exchange, equal on all members
    p   = v + e
    y   = (1/N) sum_i p_i at P, 0 elsewhere
    e  <- p with zeros at P

Without feedback, y = (size/k) (1/N) sum_i v_i at P, which is unbiased. With k = density
times the tensor's n values, rounded, and at least 1, there is one index in each of k
runs of n // k values, all shifted by one offset:

    P_j = (j (n // k) + r_j + offset) mod n          r_j < n // k, offset < n

so that all differ and each index is equally likely, without sorting.

Cost: an all-reduce of k values: 2 b k (N-1)/N bytes for values of b bytes; no indices
are sent. Memory: one copy of the values for e.
Special cases: density 1 is the plain mean. Vectors are sent uncompressed.

References: S. Stich, J.-B. Cordonnier, M. Jaggi, Sparsified SGD with Memory, arXiv
1809.07599, 2018, whose indices are any k of n.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Compressor, Leaves
from diamond.compiler.exchange.payloads.per_tensor import (
    add_residual,
    mean_in_one_message,
    zeros_like,
)
from diamond.compiler.exchange.payloads.sparse import (
    num_kept,
    scatter,
    take,
    zero_at,
)
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.random_bits import Stream, bits, fold_in, make_key


class RandomKState(NamedTuple):
    """`lost` is the residual or None; `uses` is `uint32[]`, exchanges so far."""

    lost: Leaves | None
    uses: jax.Array


def randomk(*, density: float = 0.05, feedback: bool = True) -> Compressor:
    """Returns the mean of values at shared random indices.

    Args:
        density: Fraction of each tensor's values that is sent.
        feedback: Add the values that were not sent to those of the next exchange;
            otherwise, scale up the values that are sent.

    Example:
        >>> randomk(density=0.1).route
        'sum'
    """

    def init(values: Leaves) -> RandomKState:
        return RandomKState(zeros_like(values) if feedback else None, jnp.uint32(0))

    def mean(
        values: Leaves, state: RandomKState, wire: Wire, pattern: int
    ) -> tuple[Leaves, RandomKState]:
        del pattern
        totals = add_residual(values, state.lost)
        seed = wire.seed_for(Stream.INDICES)

        def draw_indices(number: int, leaf: jax.Array) -> jax.Array:
            # Drawn as member 0, since all members must have the same indices.
            key = make_key(fold_in(seed, number), state.uses, 0)
            return random_indices(key, num_kept(density, leaf.size), leaf.size)

        indices = [
            None if leaf is None else draw_indices(number, leaf)
            for number, leaf in enumerate(totals)
        ]
        sent = jax.tree.map(take, totals, indices)
        if not feedback:
            # Without feedback, scaling keeps the mean unbiased.
            sent = jax.tree.map(lambda s, v: s * (v.size / s.size), sent, totals)
        means = jax.tree.map(scatter, mean_in_one_message(sent, wire), indices, totals)
        residual = zero_at(totals, indices) if feedback else None
        return means, RandomKState(residual, state.uses + 1)

    return Compressor(
        init=init,
        mean=mean,
        equations=_equations(density, feedback),
        route="sum",
        reason="all members send the same indices, so an all-reduce can sum the values",
    )


def random_indices(key: jax.Array, num: int, size: int) -> jax.Array:
    """Returns `num` different indices below `size`, `int32[num]`.

    Example:
        >>> indices = random_indices(make_key(1, 0, 0), 3, 10)
        >>> len(set(indices.tolist())), all(0 <= index < 10 for index in indices)
        (3, True)
    """
    numbers = bits(key, num + 1)
    run = size // num
    starts = jnp.arange(num, dtype=jnp.uint32) * jnp.uint32(run)
    inside = numbers[:num] % jnp.uint32(run)
    offset = numbers[num] % jnp.uint32(size)
    indices: jax.Array = (starts + inside + offset) % jnp.uint32(size)
    return indices.astype(jnp.int32)


def _equations(density: float, feedback: bool) -> tuple[str, ...]:
    indices = f"P = {density:g} of each tensor's indices, equal on all members"
    if not feedback:
        return indices, "{y} = (size/k) mean of {x} at P, 0 elsewhere"
    residual = "e <- {x} + e, 0 at P"
    return indices, "{y} = mean of {x} + e at P, 0 elsewhere", residual
