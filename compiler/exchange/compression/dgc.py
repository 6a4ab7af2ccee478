"""Deep gradient compression: top-k of accumulated momentum.

    u  <- momentum u + v
    w  <- w + u
    y   = (1/N) sum_i c_i     c = the k largest |w|, ties to the lower index
    u, w <- 0 at this member's own indices

Each member applies momentum before it sends, so that a value that waits grows as it
would under momentum. Sending a value resets its momentum to 0 (momentum factor
masking). Vectors and excluded tensors are sent uncompressed. The caller applies the
same momentum to their mean y (see `dense_momentum`), or they would move by less:

    u  <- momentum u + y
    y   = u

The optimizer must have no momentum of its own. With `warmup`, the compiler first runs
stages of density 1/4, 1/16, ..., which share the state.

Cost: each member sends k values and k indices of 4 bytes to every other member:
8k(N-1) bytes in fp32. Memory: u and w, each the size of the values; u alone for
uncompressed tensors.
Special cases: for compressed tensors, density 1 is the plain mean for any momentum,
since all of it is reset; momentum 0 is top-k with feedback.

References: Y. Lin et al., Deep Gradient Compression: Reducing the Communication
Bandwidth for Distributed Training, arXiv 1712.01887, 2018. We choose exactly k values
where the paper estimates a threshold from a sample, and leave gradient clipping to the
optimizer.
"""

from typing import NamedTuple

import jax

from diamond.compiler.exchange.compression.topk import GATHER_REASON
from diamond.compiler.exchange.contract import (
    Compressor,
    Leaves,
    format_sum,
)
from diamond.compiler.exchange.payloads.per_tensor import add_residual, zeros_like
from diamond.compiler.exchange.payloads.sparse import (
    largest_indices,
    sparse_mean,
    zero_at,
)
from diamond.compiler.exchange.wire import Wire


class DgcState(NamedTuple):
    """What a member keeps, shaped like the values; checkpoints contain the names."""

    momentum: Leaves  # u
    waiting: Leaves  # w, the residual: accumulated momentum that was not sent


def dgc(*, density: float = 0.001, momentum: float = 0.9) -> Compressor:
    """Returns the mean of each member's largest accumulated momenta.

    Args:
        density: Fraction of each tensor's values that is sent.
        momentum: The momentum of each member.

    Example:
        >>> dgc(density=0.1).route
        'gather'
    """

    def init(values: Leaves) -> DgcState:
        return DgcState(zeros_like(values), zeros_like(values))

    def mean(
        values: Leaves, state: DgcState, wire: Wire, pattern: int
    ) -> tuple[Leaves, DgcState]:
        del pattern
        momenta = jax.tree.map(lambda u, v: momentum * u + v, state.momentum, values)
        totals = add_residual(momenta, state.waiting)
        indices = largest_indices(totals, density)
        residual = zero_at(totals, indices)
        return sparse_mean(totals, indices, wire), DgcState(
            zero_at(momenta, indices), residual
        )

    equations = (
        f"u <- {format_sum((momentum, 'u'), (1, '{x}'))}",
        "w <- w + u",
        f"{{y}} = mean of c, c = the largest {density:g} of each tensor of w",
        "u, w <- 0 at the values in c",
    )
    return Compressor(
        init,
        mean,
        equations,
        route="gather",
        reason=GATHER_REASON,
        dense_momentum=momentum,
    )
