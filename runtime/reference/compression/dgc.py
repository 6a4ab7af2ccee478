"""`dgc(density, momentum)`: top-k of the accumulated momentum of the gradients.

For each compressed leaf,

    u_i <- momentum u_i + v_i
    w_i <- w_i + u_i
    c_i  = w_i at the places of its k greatest |w_i|, as in `topk`; 0 elsewhere
    u_i, w_i <- 0 at those places
    mean = (c_0 + c_1 + ...) (1/N)

With density 1 nothing is held back and momentum has no effect: the result is the mean.
Momentum is also applied to the mean of each dense leaf:

    u    <- momentum u + mean_i v_i
    mean  = u

Lin, Han, Mao, Wang and Dally, "Deep gradient compression: Reducing the communication
bandwidth for distributed training", arXiv 1712.01887, 2017. Gradients are not clipped
here, and the threshold is exact, not sampled.
"""

from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Dgc
from diamond.runtime.reference.compression.leafwise import LeafContext
from diamond.runtime.reference.compression.topk import keep_where, select_top_k
from diamond.runtime.reference.vectors import Array, average_decoded


class DgcState(NamedTuple):
    """The unsent momentum and residual of one leaf at one member."""

    momentum: Array  # [the leaf's shape]: u
    total: Array  # [the leaf's shape]: w


def init(_: Dgc, leaf: Array, __: LeafContext) -> DgcState:
    """Returns zeros."""
    return DgcState(np.zeros_like(leaf), np.zeros_like(leaf))


class DenseMomentum(NamedTuple):
    """The momentum of one dense leaf at one member."""

    momentum: Array  # [the leaf's shape]: u


def init_dense(_: Dgc, leaf: Array) -> DenseMomentum:
    """Returns zeros."""
    return DenseMomentum(np.zeros_like(leaf))


def update_dense(
    term: Dgc, mean: Array, memories: list[DenseMomentum]
) -> tuple[Array, list[DenseMomentum]]:
    """Applies momentum to the mean of one dense leaf; returns it with the new state."""
    new_memories = [
        DenseMomentum(term.momentum * memory.momentum + mean) for memory in memories
    ]
    return new_memories[0].momentum, new_memories


def exchange(
    term: Dgc, values: list[Array], memories: list[DgcState], _: LeafContext
) -> tuple[Array, list[DgcState]]:
    """Returns the mean of one leaf, and each member's new state."""
    decoded, new_memories = [], []
    for v, memory in zip(values, memories, strict=True):
        u = term.momentum * memory.momentum + v
        w = memory.total + u
        is_sent = select_top_k(w, term.density)
        decoded.append(keep_where(is_sent, w))
        new_memories.append(DgcState(keep_where(~is_sent, u), keep_where(~is_sent, w)))
    return average_decoded(decoded), new_memories
