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
from diamond.runtime.core.reference import vectors
from diamond.runtime.core.reference.compression import sign
from diamond.runtime.core.reference.compression.blockwise import BlockCodec, Residual
from diamond.runtime.core.reference.compression.leaf_selection import (
    ONE_BIT_BLOCK,
    find_compressed_leaves,
)
from diamond.runtime.core.reference.context import ExchangeContext
from diamond.runtime.core.reference.vectors import Array, Leaves

_SIGN_CODEC = BlockCodec(sign.round_trip, block_size=lambda config: config.block)


class OneBitState(NamedTuple):
    """One member's mirror of Adam's momentum, and its quantization error."""

    momentum: tuple[Array, ...]  # m per compressed leaf, identical on all members.
    residual: Residual  # Error feedback of the sign codec.


def init(
    config: OneBit, leaves: Leaves, num_members: int, context: ExchangeContext
) -> OneBitState:
    """Returns a zero state for a member with gradients shaped like `leaves`."""
    indices = find_compressed_leaves(config, leaves, context.paths)
    momentum = tuple(np.zeros_like(leaves[i]) for i in indices)
    residual = _SIGN_CODEC.init(_as_sign(config), leaves, num_members, context)
    return OneBitState(momentum, residual)


def all_reduce(
    config: OneBit,
    values: list[Leaves],
    states: list[OneBitState],
    context: ExchangeContext,
) -> tuple[Leaves, list[OneBitState]]:
    """Computes the effective gradient that every member passes to Adam.

    Args:
        config: Codec settings.
        values: Gradients, indexed `[member][leaf]`.
        states: Each member's state.
        context: Leaf paths, the exchange counter, and Adam's `b1`, which must be set.

    Returns:
        The effective gradient of each leaf, and each member's new state.
    """
    b1 = context.b1
    assert b1 is not None
    indices = find_compressed_leaves(config, values[0], context.paths)
    momentum = dict(zip(indices, states[0].momentum, strict=True))
    if context.index < config.start:
        means = vectors.average_leaves(values)
        new_momentum = tuple(b1 * m + (1 - b1) * means[i] for i, m in momentum.items())
        return means, [OneBitState(new_momentum, state.residual) for state in states]

    # Compressed leaves carry momentum, while dense leaves still carry gradients.
    messages = [list(grads) for grads in values]
    for message in messages:
        for i, m in momentum.items():
            message[i] = _zero_inactive(b1 * m + (1 - b1) * message[i], m)
    residuals = [state.residual for state in states]
    means, residuals = _SIGN_CODEC.all_reduce(
        _as_sign(config), messages, residuals, context
    )
    new_momentum = tuple(_zero_inactive(means[i], m) for i, m in momentum.items())
    # Solve Adam's momentum update for the gradient.
    for i, new_m in zip(indices, new_momentum, strict=True):
        means[i] = (new_m - b1 * momentum[i]) * (1 / (1 - b1))
    return means, [OneBitState(new_momentum, residual) for residual in residuals]


def _zero_inactive(leaf: Array, momentum: Array) -> Array:
    # Entries with m = 0 never had a gradient, so their frozen variance is 0 too. A sign
    # cannot encode 0, and Adam would divide the spurious value by eps.
    return np.where(momentum == 0, 0 * leaf, leaf)


def _as_sign(config: OneBit) -> Sign:
    """Returns the `sign` settings that compress the same leaves as `config`."""
    return Sign(block=ONE_BIT_BLOCK, feedback=True, exclude=config.exclude)
