"""NumPy reference for `gradiveq(slice, keep, every)`: PCA compression of gradients.

Each member (model replica) flattens a gradient array (leaf) into rows of `slice`
values, and sends only `keep` PCA coefficients per row. All members share the basis, so
they can average the coefficients without decoding them. Every `every`-th exchange,
starting with the first, is uncompressed and refits the basis to the mean gradient.

The mean is exact if `keep == slice` and the basis has full rank. Unlike the paper,
which computes an exact PCA over several steps, this codec uses power iteration and
supports error feedback. `leafwise.LeafCodec` calls it once per compressed leaf.

References:
    Yu, Lin, Narra, Li, Li, Kim, Schwing, Annavaram and Avestimehr, "GradiVeQ: Vector
    quantization for bandwidth-efficient gradient aggregation in distributed CNN
    training", arXiv 1811.03617, 2018.
"""

from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Gradiveq
from diamond.runtime.core.reference.compression.leafwise import LeafContext
from diamond.runtime.core.reference.compression.orthonormal import gram_schmidt
from diamond.runtime.core.reference.noise import Stream
from diamond.runtime.core.reference.vectors import Array, add_residuals, average


class GradiveqState(NamedTuple):
    """One member's PCA model and residual for one leaf."""

    basis: Array  # Principal axes, shape [slice, keep], identical on all members.
    center: Array  # Mean of the rows, shape [slice], identical on all members.
    residual: Array | None  # Shaped like the leaf. None without error feedback.


def init(config: Gradiveq, leaf: Array, context: LeafContext) -> GradiveqState:
    """Returns a random orthonormal basis with a zero center and a zero residual."""
    size = config.slice * config.keep
    samples = context.sample_initial(Stream.BASES, size, leaf.dtype)
    basis = gram_schmidt(samples.reshape(config.slice, config.keep))
    residual = np.zeros_like(leaf) if config.feedback else None
    return GradiveqState(basis, np.zeros(config.slice, leaf.dtype), residual)


def average_leaf(
    config: Gradiveq,
    values: list[Array],
    states: list[GradiveqState],
    context: LeafContext,
) -> tuple[Array, list[GradiveqState]]:
    """Averages one leaf over the members, refitting the basis when that is due.

    Args:
        config: Codec settings.
        values: Each member's gradient, all of the same shape.
        states: Each member's state.
        context: The leaf's seed, and the exchange counter that schedules refits.

    Returns:
        The mean, shaped like the leaf, and the new states.
    """
    inputs = add_residuals(values, [state.residual for state in states])
    basis, center = states[0].basis, states[0].center
    if context.exchange.index % config.every == 0:
        mean = average(inputs)
        initial = init(config, mean, context)
        # Power iteration cannot revive a zero column, so restart those columns.
        basis = np.where(basis.any(axis=0), basis, initial.basis)
        basis, center = _fit_pca(_to_rows(mean, config.slice), basis)
        return mean, [GradiveqState(basis, center, initial.residual)] * len(values)

    def decode(coefficients: Array) -> Array:
        rows: Array = coefficients @ basis.T + center
        return rows.ravel()[: values[0].size].reshape(values[0].shape)

    # Each member's coefficients have shape [num_rows, keep].
    codes = [(_to_rows(array, config.slice) - center) @ basis for array in inputs]
    new_states = []
    for array, code in zip(inputs, codes, strict=True):
        residual = array - decode(code) if config.feedback else None
        new_states.append(GradiveqState(basis, center, residual))
    return decode(average(codes)), new_states


def _fit_pca(rows: Array, basis: Array) -> tuple[Array, Array]:
    """Returns the basis and center of `rows`, by two power iterations from `basis`."""
    center = np.sum(rows, axis=0) * (1 / len(rows))
    centered = rows - center
    # Squares of small gradients underflow. Rescaling leaves the principal axes intact.
    absmax = np.max(np.abs(centered))
    is_zero = absmax < np.finfo(rows.dtype).tiny
    centered = np.zeros_like(centered) if is_zero else centered * (1 / absmax)
    scatter = centered.T @ centered  # [slice, slice]
    for _ in range(2):
        basis = gram_schmidt(scatter @ basis)
    return basis, center


def _to_rows(leaf: Array, width: int) -> Array:
    """Flattens a leaf into rows of `width` values, zero-padding the last row.

    Example:
        >>> _to_rows(np.array([1.0, 2.0, 3.0]), 2)
        array([[1., 2.],
               [3., 0.]])
    """
    return np.pad(leaf.ravel(), (0, -leaf.size % width)).reshape(-1, width)
