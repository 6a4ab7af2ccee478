"""NumPy reference for `dgc(density, momentum)`: Deep Gradient Compression.

Each of N members (model replicas) applies momentum to its gradient v_i locally,
accumulates the result, and sends the k largest entries. `leafwise.LeafCodec` calls this
module once per parameter array (leaf). For a compressed leaf,

    u_i <- momentum u_i + v_i
    w_i <- w_i + u_i
    c_i  = w_i at the k largest |w_i|, as in `topk`, and 0 elsewhere
    u_i, w_i <- 0 at the entries sent
    mean = (sum_i c_i) / N

At density 1 both buffers are cleared every time, which gives the plain mean. An
uncompressed (dense) leaf gets ordinary momentum after averaging:

    u    <- momentum u + mean_i v_i
    mean  = u

Unlike the paper, this codec does not clip gradients, and it computes the top-k
threshold exactly instead of sampling it.

References:
    Lin, Han, Mao, Wang and Dally, "Deep gradient compression: Reducing the
    communication bandwidth for distributed training", arXiv 1712.01887, 2017.
"""

from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Dgc
from diamond.runtime.core.reference.compression.leafwise import LeafContext
from diamond.runtime.core.reference.compression.topk import select_top_k
from diamond.runtime.core.reference.vectors import Array, average_decoded


class DgcState(NamedTuple):
    """One member's buffers for a compressed leaf, both shaped like the leaf."""

    momentum: Array  # u_i
    residual: Array  # w_i, the accumulated momentum that has not been sent yet.


class DenseMomentum(NamedTuple):
    """One member's buffer for a dense leaf."""

    momentum: Array  # u, shaped like the leaf and identical on all members.


def init(config: Dgc, leaf: Array, context: LeafContext) -> DgcState:
    """Returns zero buffers for a compressed leaf."""
    return DgcState(np.zeros_like(leaf), np.zeros_like(leaf))


def average_leaf(
    config: Dgc, values: list[Array], states: list[DgcState], context: LeafContext
) -> tuple[Array, list[DgcState]]:
    """Averages the members' sparsified momentum for one leaf.

    Args:
        config: Codec settings, with any warm-up already resolved to a density.
        values: Each member's gradient v_i, all of the same shape.
        states: Each member's buffers.
        context: Unused, since the codec is deterministic.

    Returns:
        The mean, as a dense array shaped like the leaf, and the new buffers.
    """
    decoded, new_states = [], []
    for grad, state in zip(values, states, strict=True):
        momentum = config.momentum * state.momentum + grad
        residual = state.residual + momentum
        is_sent = select_top_k(residual, config.density)
        decoded.append(np.where(is_sent, residual, 0))
        # Clearing the momentum too is the paper's "momentum factor masking". It stops
        # stale momentum from pushing an entry that has just been applied.
        momentum = np.where(is_sent, 0, momentum)
        new_states.append(DgcState(momentum, np.where(is_sent, 0, residual)))
    return average_decoded(decoded), new_states


def init_dense(config: Dgc, leaf: Array) -> DenseMomentum:
    """Returns a zero buffer for a dense leaf."""
    return DenseMomentum(np.zeros_like(leaf))


def update_dense(
    config: Dgc, mean: Array, states: list[DenseMomentum]
) -> tuple[Array, list[DenseMomentum]]:
    """Applies momentum to a dense leaf's mean, returning u and the new buffers."""
    states = [
        DenseMomentum(config.momentum * state.momentum + mean) for state in states
    ]
    return states[0].momentum, states
