"""NumPy reference for `topk(density)`: magnitude sparsification with error feedback.

Each of N members (model replicas) sends only the k = max(1, round(density size))
largest entries of an array v_i, along with their indices:

    p_i  = v_i + e_i
    c_i  = p_i at the k largest |p_i|, and 0 elsewhere
    e_i <- p_i - c_i
    mean = (sum_i c_i) / N

With feedback, entries are delayed but never lost: a member's messages and its residual
e_i add up to its inputs. `leafwise.LeafCodec` calls `init` and `average_leaf` once per
compressed parameter array (leaf). `randomk` and `dgc` reuse the helpers.

References:
    Stich, Cordonnier and Jaggi, "Sparsified SGD with memory", arXiv 1809.07599, 2018;
    Alistarh, Hoefler, Johansson, Khirirat, Konstantinov and Renggli, "The convergence
    of sparsified gradient methods", arXiv 1809.10505, 2018.
"""

from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import RandomK, TileTopK, TopK
from diamond.runtime.core.reference.compression.leafwise import LeafContext
from diamond.runtime.core.reference.vectors import Array, add_residuals, average_decoded


class LeafResidual(NamedTuple):
    """The entries of one leaf that a member has not sent yet."""

    residual: Array | None  # e_i, shaped like the leaf. None without error feedback.


def init(
    config: TopK | TileTopK | RandomK, leaf: Array, context: LeafContext
) -> LeafResidual:
    """Returns a zero residual shaped like `leaf`, if `config` enables feedback."""
    return LeafResidual(np.zeros_like(leaf) if config.feedback else None)


def average_leaf(
    config: TopK, values: list[Array], states: list[LeafResidual], context: LeafContext
) -> tuple[Array, list[LeafResidual]]:
    """Averages the members' sparsified values of one leaf.

    Args:
        config: Codec settings.
        values: v_i for each member, all of the same shape.
        states: Each member's residual.
        context: Unused, since the codec is deterministic.

    Returns:
        The mean, as a dense array shaped like the leaf, and the new residuals.
    """
    inputs = add_residuals(values, [state.residual for state in states])
    sent = [np.where(select_top_k(array, config.density), array, 0) for array in inputs]
    if config.feedback:
        pairs = zip(inputs, sent, strict=True)
        states = [LeafResidual(array - sparse) for array, sparse in pairs]
    return average_decoded(sent), states


def count_selected(density: float, size: int) -> int:
    """Returns k, the number of entries sent from a leaf with `size` entries.

    Example:
        >>> count_selected(0.01, 1000), count_selected(0.01, 7)
        (10, 1)
    """
    return max(1, round(density * size))


def select_top_k(array: Array, density: float) -> Array:
    """Returns a boolean mask, shaped like `array`, of the k largest magnitudes.

    Example:
        >>> select_top_k(np.array([[1.0, -3.0], [2.0, -2.0]]), density=0.5).tolist()
        [[False, True], [True, False]]
    """
    # The stable sort breaks ties in favor of the lower index.
    order = np.argsort(-np.abs(array), axis=None, kind="stable")
    mask = np.zeros(array.size, bool)
    mask[order[: count_selected(density, array.size)]] = True
    return mask.reshape(array.shape)
