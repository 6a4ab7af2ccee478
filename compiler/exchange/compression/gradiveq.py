"""GradiVeQ: sends coefficients in a basis that is learned from earlier means.

Each tensor is reshaped into rows X of `slice` values. At every L-th exchange, starting
with the first, the values are sent uncompressed, and their mean gives a new basis:

    y   = (1/N) sum_i p_i         p = v + e
    mu <- mean row of X(y)
    U  <- orthonormal columns of S U, twice        S = (X - mu)^T (X - mu)
          from U, with its initial columns in place of those that are 0
    e  <- 0

At the other exchanges:

    z   = (1/N) sum_i (X(p_i) - mu) U
    y   = z U^T + mu
    e  <- p - ((X(p) - mu) U U^T + mu)

The map is linear, so an all-reduce can sum the coefficients. Two steps of subspace
iteration from the last basis replace a full decomposition: the basis follows the means
for the cost of two thin matrix products.

Cost: an all-reduce of `keep` numbers for every `slice` values, and of all values once
in L exchanges: 2 b c (N-1)/N bytes for c numbers of b bytes.
Memory: one copy of the values for e; (`keep` + 1) `slice` values per tensor for U and
mu.
Special cases: `every = 1` is the plain mean; so is `keep = slice` for tensors of more
rows than that. Vectors are sent uncompressed.
Pitfalls: the rows of a mean span at most R - 1 directions for R rows, so that a tensor
smaller than `slice` times `keep` sends more coefficients than it can use: use smaller
slices, or `exclude` it. Feedback, which the paper does not have, accumulates what the
basis cannot represent and sends all of it at once at the next uncompressed exchange: on
the digits it broke training (14 % of held-out digits right, against 97 % without).

References: M. Yu et al., GradiVeQ: Vector Quantization for Bandwidth-Efficient Gradient
Aggregation in Distributed CNN Training, arXiv 1811.03617, 2018. Feedback and subspace
iteration are our additions.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Compressor, Leaves
from diamond.compiler.exchange.payloads.bucket import round_up
from diamond.compiler.exchange.payloads.per_tensor import (
    add_residual,
    gram_schmidt,
    matmul,
    mean_in_one_message,
    noise_matrix,
    zeros_like,
)
from diamond.compiler.exchange.wire import Wire

LEARNING, CODING = 0, 1


class Basis(NamedTuple):
    """A tensor's basis: orthonormal `columns`, `[slice, keep]`; `middle`, `[slice]`."""

    columns: jax.Array
    middle: jax.Array


class GradiveqState(NamedTuple):
    """What one device keeps.

    Attributes:
        bases: One `Basis` per tensor; equal along the axis.
        lost: The residual, like the values; None without feedback.
    """

    bases: Leaves
    lost: Leaves | None


def gradiveq(
    *,
    slice: int = 256,
    keep: int = 32,
    every: int = 20,
    feedback: bool = False,
    seed: int = 0,
) -> Compressor:
    """Returns the mean of coefficients in a learned basis.

    Args:
        slice: Values per row.
        keep: Coefficients per row.
        every: Exchanges from one basis to the next.
        feedback: Add the error of the coefficients to the next exchange.
        seed: Seed of the initial bases.

    Raises:
        ValueError: If `keep` is more than `slice`.

    Example:
        >>> gradiveq(slice=8, keep=2, every=3).cycle
        (0, 1, 1)
    """
    if keep > slice:
        raise ValueError(
            f"`keep = {keep}` coefficients of `slice = {slice}` values: at most "
            f"{slice} can be kept"
        )

    def initial_columns(values: Leaves) -> Leaves:
        """Returns orthonormal noise, `[slice, keep]` per leaf."""
        size = (slice, keep)
        return [
            v if v is None else gram_schmidt(noise_matrix(seed, index, size, v.dtype))
            for index, v in enumerate(values)
        ]

    def init(values: Leaves) -> GradiveqState:
        bases = jax.tree.map(
            lambda columns: Basis(columns, jnp.zeros(slice, columns.dtype)),
            initial_columns(values),
        )
        return GradiveqState(bases, zeros_like(values) if feedback else None)

    def mean(
        values: Leaves, state: GradiveqState, wire: Wire, pattern: int
    ) -> tuple[Leaves, GradiveqState]:
        totals = add_residual(values, state.lost)
        if pattern == LEARNING:
            means = mean_in_one_message(totals, wire)
            bases = jax.tree.map(
                _update_basis, means, state.bases, initial_columns(values)
            )
            # All values were sent uncompressed, so the residual is zero.
            return means, GradiveqState(bases, zeros_like(values) if feedback else None)
        own = jax.tree.map(_encode, totals, state.bases)
        shared = mean_in_one_message(own, wire)
        means = jax.tree.map(_decode, totals, shared, state.bases)
        if not feedback:
            return means, state
        sent = jax.tree.map(_decode, totals, own, state.bases)
        residual = jax.tree.map(lambda p, c: p - c, totals, sent)
        return means, GradiveqState(state.bases, residual)

    return Compressor(
        init=init,
        mean=mean,
        equations=_equations(slice, keep, every, feedback),
        route="sum",
        reason="all members use one basis, so an all-reduce can sum the coefficients",
        cycle=(LEARNING, *[CODING] * (every - 1)),
    )


def _rows(leaf: jax.Array, width: int) -> jax.Array:
    """Returns a leaf's values in rows of `width`, the last one padded with zeros."""
    flat = leaf.reshape(-1)
    return jnp.pad(flat, (0, round_up(flat.size, width) - flat.size)).reshape(-1, width)


def _update_basis(leaf: jax.Array, basis: Basis, initial: jax.Array) -> Basis:
    """Takes two steps of subspace iteration towards the main directions of the rows."""
    rows = _rows(leaf, basis.middle.size)
    middle = jnp.sum(rows, axis=0) * (1 / len(rows))
    centred = rows - middle
    # Scaled to a largest value of 1, since the squares of small gradients underflow.
    largest = jnp.max(jnp.abs(centred))
    is_small = largest < jnp.finfo(rows.dtype).tiny
    centred = jnp.where(is_small, 0, centred * (1 / jnp.where(is_small, 1, largest)))
    # A column of zeros would stay zeros for good.
    columns = jnp.where(jnp.any(basis.columns != 0, axis=0), basis.columns, initial)
    for _ in range(2):
        columns = gram_schmidt(matmul(centred.T, matmul(centred, columns)))
    return Basis(columns, middle)


def _encode(leaf: jax.Array, basis: Basis) -> jax.Array:
    return matmul(_rows(leaf, basis.middle.size) - basis.middle, basis.columns)


def _decode(template: jax.Array, coefficients: jax.Array, basis: Basis) -> jax.Array:
    rows = matmul(coefficients, basis.columns.T) + basis.middle
    return rows.reshape(-1)[: template.size].reshape(template.shape)


def _equations(slice: int, keep: int, every: int, feedback: bool) -> tuple[str, ...]:
    total = "{x} + e" if feedback else "{x}"
    rows = f"X({total})" if feedback else f"X{total}"
    lines = [
        f"X(v) = {slice} values per row, U = {keep} columns",
        f"once in {every}: {{y}} = mean of {total}; U, mu <- of X({{y}})",
        f"else: {{y}} = (mean of {rows} - mu) U U^T + mu",
    ]
    if feedback:
        lines.append("e <- what U and mu lose of {x} + e, 0 once in " + str(every))
    return tuple(lines)
