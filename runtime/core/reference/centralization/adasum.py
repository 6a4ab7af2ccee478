"""NumPy reference for `allreduce(reduce = adasum)`: adaptive summation.

Adasum replaces the mean over model replicas (members). It averages parallel gradients
and adds orthogonal ones. Two values a and b of the same parameter array combine to

    A(a, b) = (1 - a.b / (2 |a|^2)) a + (1 - a.b / (2 |b|^2)) b

so A(a, a) = a, and A(a, b) = a + b if a.b = 0. N = 2^k members are reduced in a
binary tree, whose level l pairs the ranks that differ only in bit l. Dot products are
computed in the dtype of the values.

References:
    Maleki, Musuvathi, Mytkowicz, Saarikivi, Xu, Eksarevskiy, Ekanayake and Barsoum,
    "Scaling distributed training with adaptive summation", arXiv 2006.02924, 2020.
"""

import jax
import numpy as np

from diamond.runtime.core.reference.vectors import Array, Leaves


def reduce_pairwise(values: list[Leaves]) -> Leaves:
    """Reduces the members' arrays to the result that every member receives.

    Args:
        values: Arrays indexed `[member][leaf]`. The number of members must be a power
            of two. Each leaf is reduced separately.
    """
    # A is not associative, so the pairing order is part of the definition.
    while len(values) > 1:
        values = jax.tree.map(adaptive_sum, values[::2], values[1::2])
    return values[0]


def adaptive_sum(a: Array, b: Array) -> Array:
    """Returns A(a, b) for two arrays of the same shape.

    Example:
        >>> x, y = np.array([1.0, 0.0]), np.array([0.0, 1.0])
        >>> adaptive_sum(x, y), adaptive_sum(x, x)
        (array([1., 1.]), array([1., 0.]))
    """
    dot = (a * b).sum()
    return np.asarray(a * _compute_weight(dot, a) + b * _compute_weight(dot, b))


def _compute_weight(dot: float, operand: Array) -> float:
    """Returns the coefficient of `operand` in A, given the dot product a.b."""
    squared_norm: float = (operand * operand).sum()
    # A zero operand gets the coefficient 1 instead of 0/0.
    return 1 - dot * (1 / (2 * squared_norm)) if squared_norm > 0 else 1
