"""`onebit(start)`: Adam whose momentum is sent as signs once its variance is frozen.

With b1 from the scheme's Adam, and m for each compressed leaf (with at least 1024
values and two dims), equal on all members:

for the first `start` exchanges
    mean = mean_i g_i
    m   <- b1 m + (1 - b1) mean
from then on
    w_i  = b1 m + (1 - b1) g_i
    m'   = the mean of the w_i over `sign(block=1024)` with error feedback,
           both 0 where m is 0, since all gradients were 0 there
    mean = (m' - b1 m) (1/(1 - b1)), the gradient that turns Adam's m into m'
    m   <- m'

From then on the optimizer keeps Adam's second moment constant.

Tang, Gan, Awan, Rajbhandari, Li, Lian, Liu, Zhang and He, "1-bit Adam: Communication
efficient large-scale training with Adam's convergence speed", arXiv 2102.02888, 2021.
The scale is |p|_1/d, which has a smaller error than |p|_2/sqrt(d), and Adam's bias is
corrected.
"""

from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import OneBit, Sign
from diamond.runtime.reference.compression import blockwise, sign, uncompressed
from diamond.runtime.reference.compression.blockwise import BlockCodec, Residual
from diamond.runtime.reference.vectors import Array, ExchangeContext, Leaves

SIGNS = Sign(block=uncompressed.ONE_BIT_BLOCK, feedback=True)
CODEC = BlockCodec(sign.block_size, sign.round_trip, needs_mask=True)


class OneBitState(NamedTuple):
    """The state of one member."""

    momentum: tuple[Array, ...]  # [coded leaves]: m, the same at all members
    residual: Residual  # of the signs


def init(
    term: OneBit, leaves: Leaves, size: int, context: ExchangeContext
) -> list[OneBitState]:
    """Returns a momentum and residuals of 0."""
    is_coded = uncompressed.are_compressed(term, leaves, context.paths)
    part = uncompressed.select(leaves, is_coded)
    momentum = tuple(np.zeros_like(leaf) for leaf in part)
    residuals = blockwise.init_compressed(CODEC, SIGNS, part, size)
    return [OneBitState(momentum, residual) for residual in residuals]


def mean(
    term: OneBit,
    values: list[Leaves],
    states: list[OneBitState],
    context: ExchangeContext,
) -> tuple[Leaves, list[OneBitState]]:
    """Returns the gradient that every member gets, and each member's new state."""
    assert context.b1 is not None
    is_coded = uncompressed.are_compressed(term, values[0], context.paths)
    means = uncompressed.mean_of_all(values)
    if context.count < term.start:
        part = uncompressed.select(means, is_coded)
        momentum = decay_momentum(context.b1, states[0].momentum, part)
        return means, [state._replace(momentum=momentum) for state in states]
    parts = [uncompressed.select(leaves, is_coded) for leaves in values]
    part, new_states = _mean_by_signs(parts, states, context)
    return uncompressed.merge(means, is_coded, part), new_states


def _mean_by_signs(
    parts: list[Leaves], states: list[OneBitState], context: ExchangeContext
) -> tuple[Leaves, list[OneBitState]]:
    b1, before = context.b1 or 0.0, states[0].momentum
    momenta = [
        zero_where_unseen(list(decay_momentum(b1, before, part)), before)
        for part in parts
    ]
    residuals = [state.residual for state in states]
    after, new_residuals = blockwise.mean_compressed(
        CODEC, SIGNS, momenta, residuals, context
    )
    after = zero_where_unseen(after, before)
    pairs = zip(after, before, strict=True)
    grads = [(new - b1 * old) * (1 / (1 - b1)) for new, old in pairs]
    return grads, [OneBitState(tuple(after), residual) for residual in new_residuals]


def zero_where_unseen(leaves: Leaves, momentum: tuple[Array, ...]) -> Leaves:
    """Returns leaves with 0 where the momentum is 0."""
    pairs = zip(leaves, momentum, strict=True)
    return [np.where(m == 0, 0 * leaf, leaf) for leaf, m in pairs]


def decay_momentum(
    b1: float, momentum: tuple[Array, ...], leaves: Leaves
) -> tuple[Array, ...]:
    """Returns b1 m + (1 - b1) g of each leaf.

    Example:
        >>> decay_momentum(0.75, (np.array([4.0]),), [np.array([8.0])])
        (array([5.]),)
    """
    pairs = zip(momentum, leaves, strict=True)
    return tuple(b1 * m + (1 - b1) * g for m, g in pairs)
