"""NumPy reference for `onebit(start)`: the communication half of 1-bit Adam.

After a warm-up, members (model replicas) exchange the signs of Adam's momentum instead
of their gradients g_i. The optimizer still expects a gradient, so the codec mirrors the
momentum m and returns the gradient that makes Adam arrive at the exchanged value. With
b1 from the scheme's Adam, the first `start` exchanges are uncompressed:

    mean = mean_i g_i
    m   <- b1 m + (1 - b1) mean

Afterwards, `warmup.restore_second_moment` freezes Adam's variance, and

    w_i  = b1 m + (1 - b1) g_i
    m'   = mean of the w_i through `sign(block=1024)` with error feedback
    mean = (m' - b1 m) / (1 - b1)
    m   <- m'

where w_i and m' are set to 0 wherever m is 0. Vectors and arrays of fewer than 1024
values are never compressed. Unlike the paper, we keep Adam's bias correction, and scale
a block by its mean magnitude, which gives a smaller error than its root mean square.

References:
    Tang, Gan, Awan, Rajbhandari, Li, Lian, Liu, Zhang and He, "1-bit Adam:
    Communication efficient large-scale training with Adam's convergence speed", arXiv
    2102.02888, 2021.
"""

from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary import OneBit, Sign
from diamond.runtime.reference import vectors
from diamond.runtime.reference.compression import sign, uncompressed
from diamond.runtime.reference.compression.blockwise import BlockCodec, Residual
from diamond.runtime.reference.vectors import Array, ExchangeContext, Leaves

_SIGN_CODEC = BlockCodec(sign.block_size, sign.round_trip)


class OneBitState(NamedTuple):
    """One member's mirror of Adam's momentum, and its quantization error."""

    momentum: tuple[Array, ...]  # m per compressed leaf, identical on all members.
    residual: Residual  # Error feedback of the sign codec.


def init(
    term: OneBit, leaves: Leaves, num_members: int, context: ExchangeContext
) -> list[OneBitState]:
    """Returns zero states for members with gradients shaped like `leaves`."""
    mask = uncompressed.are_compressed(term, leaves, context.paths)
    momentum = tuple(np.zeros_like(leaf) for leaf in uncompressed.select(leaves, mask))
    residuals = _SIGN_CODEC.init(_as_sign(term), leaves, num_members, context)
    return [OneBitState(momentum, residual) for residual in residuals]


def mean(
    term: OneBit,
    values: list[Leaves],
    states: list[OneBitState],
    context: ExchangeContext,
) -> tuple[Leaves, list[OneBitState]]:
    """Computes the effective gradient that every member passes to Adam.

    Args:
        term: Codec settings.
        values: Gradients, indexed `[member][leaf]`.
        states: Each member's state.
        context: Leaf paths, the exchange counter, and Adam's `b1`, which must be set.

    Returns:
        The effective gradient of each leaf, and each member's new state.
    """
    b1 = context.b1
    momentum = states[0].momentum
    assert b1 is not None
    mask = uncompressed.are_compressed(term, values[0], context.paths)

    def update_momentum(grads: Leaves) -> Leaves:
        """Returns Adam's next momentum for each compressed leaf."""
        pairs = zip(momentum, uncompressed.select(grads, mask), strict=True)
        return [b1 * m + (1 - b1) * g for m, g in pairs]

    def zero_inactive(leaves: Leaves) -> Leaves:
        # Entries with m = 0 never had a gradient, so their frozen variance is 0 too. A
        # sign cannot encode 0, and Adam would divide the spurious value by eps.
        pairs = zip(leaves, momentum, strict=True)
        return [np.where(m == 0, 0 * leaf, leaf) for leaf, m in pairs]

    if context.count < term.start:
        means = vectors.average_leaves(values)
        new_momentum = tuple(update_momentum(means))
        return means, [OneBitState(new_momentum, state.residual) for state in states]

    # Compressed leaves carry momentum, while dense leaves still carry gradients.
    messages = [
        uncompressed.merge(grads, mask, zero_inactive(update_momentum(grads)))
        for grads in values
    ]
    residuals = [state.residual for state in states]
    means, residuals = _SIGN_CODEC.mean(_as_sign(term), messages, residuals, context)
    new_momentum = tuple(zero_inactive(uncompressed.select(means, mask)))
    # Solve Adam's momentum update for the gradient.
    pairs = zip(new_momentum, momentum, strict=True)
    effective_grads = [(new - b1 * old) * (1 / (1 - b1)) for new, old in pairs]
    new_states = [OneBitState(new_momentum, residual) for residual in residuals]
    return uncompressed.merge(means, mask, effective_grads), new_states


def _as_sign(term: OneBit) -> Sign:
    """Returns the `sign` settings that compress the same leaves as `term`."""
    return Sign(block=uncompressed.ONE_BIT_BLOCK, feedback=True, exclude=term.exclude)
