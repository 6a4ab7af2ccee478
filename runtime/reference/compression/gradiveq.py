"""`gradiveq(slice, keep, every)`: sends coefficients in a basis of the mean's slices.

Each compressed leaf is flattened, padded with zeros, and split into rows of K = slice
values, X [slices, K]. A basis U [K, d], d = keep, and a centre mu [K] are the same at
all members; U is random and orthonormal at first, mu is 0. With p_i = v_i + e_i,

every `every` exchanges, starting with the first, p_i is sent uncompressed:
    mean = mean_i p_i, and its rows are X
    mu  <- the mean of the rows
    S    = (X - mu)^T (X - mu)
    U   <- GS(S U), twice: two steps of the power method for its principal axes,
           from U, with columns that are 0 replaced by the initial ones
    e_i <- 0
else
    y    = mean_i (X_i - mu) U
    mean = y U^T + mu
    e_i <- p_i - ((X_i - mu) U U^T + mu)

where GS makes columns orthonormal. X - mu is divided by its largest value first, since
squares of small numbers underflow; this changes no direction. The mean is exact if keep
= slice and U has full rank. Means are sum_i x_i (1/N).

Yu, Lin, Narra, Li, Li, Kim, Schwing, Annavaram and Avestimehr, "GradiVeQ: Vector
quantization for bandwidth-efficient gradient aggregation in distributed CNN training",
arXiv 1811.03617, 2018. The paper computes the principal axes exactly, from several
steps, and drops the rest; here that is fed back.
"""

from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Gradiveq
from diamond.runtime.reference import noise
from diamond.runtime.reference.compression.leafwise import LeafContext
from diamond.runtime.reference.compression.orthonormal import gram_schmidt
from diamond.runtime.reference.noise import Stream
from diamond.runtime.reference.vectors import Array, average


class GradiveqState(NamedTuple):
    """The state of one leaf at one member."""

    basis: Array  # [K, d]: U, the same at all members
    mean: Array  # [K]: mu, the same at all members
    error: Array | None  # [the leaf's shape]: e_i; None without feedback


def init(term: Gradiveq, leaf: Array, context: LeafContext) -> GradiveqState:
    """Returns a random basis, with a centre and an error of 0."""
    basis = first_basis(term, context, leaf.dtype)
    error = np.zeros_like(leaf) if term.feedback else None
    return GradiveqState(basis, np.zeros(term.slice, leaf.dtype), error)


def first_basis(term: Gradiveq, context: LeafContext, dtype: Any) -> Array:
    """Returns random orthonormal columns."""
    seed = context.derive_init_seed(Stream.BASES)
    u = noise.uniform(seed, 0, 0, term.slice * term.keep).astype(dtype)
    return gram_schmidt(2 * u.reshape(term.slice, term.keep) - 1)


def exchange(
    term: Gradiveq,
    values: list[Array],
    memories: list[GradiveqState],
    context: LeafContext,
) -> tuple[Array, list[GradiveqState]]:
    """Returns the mean of one leaf, and each member's new state."""
    inputs = [
        v if memory.error is None else v + memory.error
        for v, memory in zip(values, memories, strict=True)
    ]
    if context.count % term.every == 0:
        mean = average(inputs)
        start = first_basis(term, context, mean.dtype)
        learned = update_basis(to_rows(mean, term.slice), memories[0], start)
        return mean, [learned] * len(values)
    return project(inputs, memories[0], term.slice)


def update_basis(rows: Array, memory: GradiveqState, start: Array) -> GradiveqState:
    """Returns the state with the centre and the principal axes of some rows."""
    centre = np.sum(rows, axis=0) * (1 / len(rows))
    centred = rows - centre
    is_zero = ~memory.basis.any(axis=0)
    centred = scale_rows(centred)
    spread, basis = centred.T @ centred, np.where(is_zero, start, memory.basis)
    for _ in range(2):
        basis = gram_schmidt(spread @ basis)
    error = None if memory.error is None else np.zeros_like(memory.error)
    return GradiveqState(basis, centre, error)


def scale_rows(rows: Array) -> Array:
    """Divides rows by their largest value; returns zeros if it is not a normal number.

    Example:
        >>> scale_rows(np.array([[1e-30, -2e-30]]))
        array([[ 0.5, -1. ]])
    """
    largest = np.max(np.abs(rows))
    if largest < np.finfo(rows.dtype).tiny:
        return np.zeros_like(rows)
    return np.asarray(rows * (1 / largest))


def project(
    inputs: list[Array], memory: GradiveqState, width: int
) -> tuple[Array, list[GradiveqState]]:
    """Returns the mean of the projections onto the basis, and their errors."""
    basis, centre, shape = memory.basis, memory.mean, inputs[0].shape
    coefficients = [(to_rows(p, width) - centre) @ basis for p in inputs]
    mean = from_rows(average(coefficients) @ basis.T + centre, shape)
    if memory.error is None:
        return mean, [memory] * len(inputs)
    decoded = [from_rows(y @ basis.T + centre, shape) for y in coefficients]
    errors = [p - c for p, c in zip(inputs, decoded, strict=True)]
    return mean, [memory._replace(error=e) for e in errors]


def to_rows(leaf: Array, width: int) -> Array:
    """Splits a leaf into rows, the last padded with zeros.

    Example:
        >>> to_rows(np.array([1.0, 2.0, 3.0]), 2)
        array([[1., 2.],
               [3., 0.]])
    """
    return np.pad(leaf.ravel(), (0, -leaf.size % width)).reshape(-1, width)


def from_rows(rows: Array, shape: tuple[int, ...]) -> Array:
    """Undoes `to_rows`."""
    return rows.ravel()[: np.prod(shape, dtype=int)].reshape(shape)
