"""Top-k: sends only the largest values of each tensor, with their indices.

    p   = v + e
    c   = the k largest |p|, ties to the lower index; 0 elsewhere
    y   = (1/N) sum_i c_i
    e  <- p - c

with k = density times the tensor's values, rounded, and 1 at least.

Cost: each member sends k values and k indices of 4 bytes to every other member:
8k(N-1) bytes in fp32, which is less than a dense mean only if density < 1/N. Memory: e,
the size of the values.
Special cases: density 1 is the plain mean. What is sent and the residual e add up to p,
so nothing is lost. Vectors are sent uncompressed.

References: S. Stich, J.-B. Cordonnier, M. Jaggi, Sparsified SGD with Memory, arXiv
1809.07599, 2018; D. Alistarh et al., The Convergence of Sparsified Gradient Methods,
arXiv 1809.10505, 2018.
"""

from typing import NamedTuple

from diamond.compiler.exchange.contract import Compressor, Leaves
from diamond.compiler.exchange.payloads.per_tensor import add_residual, zeros_like
from diamond.compiler.exchange.payloads.sparse import (
    largest_indices,
    sparse_mean,
    zero_at,
)
from diamond.compiler.exchange.wire import Wire

GATHER_REASON = "each member sends other indices, so an all-reduce cannot sum them"


class TopKState(NamedTuple):
    """The residual, shaped like the values; None without feedback."""

    lost: Leaves | None  # e; checkpoints contain the name


def topk(*, density: float = 0.01, feedback: bool = True) -> Compressor:
    """Returns the mean of each member's largest values.

    Args:
        density: Fraction of each tensor's values that is sent.
        feedback: Add the values that were not sent to those of the next exchange.

    Example:
        >>> topk(density=0.1).route
        'gather'
    """

    def init(values: Leaves) -> TopKState:
        return TopKState(zeros_like(values) if feedback else None)

    def mean(
        values: Leaves, state: TopKState, wire: Wire, pattern: int
    ) -> tuple[Leaves, TopKState]:
        del pattern
        totals = add_residual(values, state.lost)
        indices = largest_indices(totals, density)
        residual = zero_at(totals, indices) if feedback else None
        return sparse_mean(totals, indices, wire), TopKState(residual)

    chosen = f"the largest {density:g} of each tensor, 0 elsewhere"
    without_feedback = (f"{{y}} = mean of c({{x}}), c(p) = {chosen}",)
    with_feedback = (
        f"c(p) = {chosen}",
        "{y} = mean of c({x} + e)",
        "e <- {x} + e - c({x} + e)",
    )
    return Compressor(
        init=init,
        mean=mean,
        equations=with_feedback if feedback else without_feedback,
        route="gather",
        reason=GATHER_REASON,
    )
