"""`topk(density)`: sends only the largest values, with their indices.

For each compressed leaf, with k = max(1, round(density size)),

    p_i  = v_i + e_i
    c_i  = p_i where |p_i| is among the k largest, ties to the lower index; else 0
    e_i <- p_i - c_i
    mean = (c_0 + c_1 + ...) (1/N)

Nothing is lost: what a member has sent and its residual add up to its inputs.

Stich, Cordonnier and Jaggi, "Sparsified SGD with memory", arXiv 1809.07599, 2018;
Alistarh, Hoefler, Johansson, Khirirat, Konstantinov and Renggli, "The convergence of
sparsified gradient methods", arXiv 1809.10505, 2018.
"""

from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import TopK
from diamond.runtime.reference.compression.leafwise import LeafContext
from diamond.runtime.reference.vectors import Array, average_decoded


class LeafResidual(NamedTuple):
    """The residual of one leaf at one member; None without feedback."""

    error: Array | None  # [the leaf's shape]


def init(term: TopK, leaf: Array, _: LeafContext) -> LeafResidual:
    """Returns a residual of 0."""
    return LeafResidual(np.zeros_like(leaf) if term.feedback else None)


def exchange(
    term: TopK, values: list[Array], memories: list[LeafResidual], _: LeafContext
) -> tuple[Array, list[LeafResidual]]:
    """Returns the mean of one leaf, and each member's new residual."""
    inputs = [
        add_residual(v, memory) for v, memory in zip(values, memories, strict=True)
    ]
    decoded = [keep_where(select_top_k(p, term.density), p) for p in inputs]
    if term.feedback:
        memories = [LeafResidual(p - c) for p, c in zip(inputs, decoded, strict=True)]
    return average_decoded(decoded), memories


def add_residual(v: Array, memory: LeafResidual) -> Array:
    """Returns v + e, or v without feedback."""
    return v if memory.error is None else v + memory.error


def count_selected(density: float, size: int) -> int:
    """Returns how many values of a leaf are sent.

    Example:
        >>> count_selected(0.01, 1000), count_selected(0.01, 7)
        (10, 1)
    """
    return max(1, round(density * size))


def select_top_k(p: Array, density: float) -> Array:
    """Returns a mask of the largest values; ties go to the lower index.

    Example:
        >>> select_top_k(np.array([[1.0, -3.0], [2.0, -2.0]]), density=0.5).tolist()
        [[False, True], [True, False]]
    """
    order = np.argsort(-np.abs(p), axis=None, kind="stable")
    is_kept = np.zeros(p.size, bool)
    is_kept[order[: count_selected(density, p.size)]] = True
    return is_kept.reshape(p.shape)


def keep_where(is_kept: Array, p: Array) -> Array:
    """Returns p where it is kept, 0 elsewhere."""
    return np.where(is_kept, p, 0)
