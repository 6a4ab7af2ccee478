"""`randomk(density)`: sends values at random indices that all members share.

For each compressed leaf of `size` values, with k = max(1, round(density size)), the
range is split into k strides of size // k values. One index is drawn in each, and all
are shifted cyclically by a common offset. The k + 1 random words b only depend on the
leaf and on the count of exchanges:

    index_j = (j stride + b_j mod stride + b_k mod size) mod size        for j < k

so that the indices differ and each value is chosen with probability k/size. Then

    with feedback     p_i = v_i + e_i;  e_i <- p_i with 0 at the indices
    without           p_i = v_i (size/k), which makes the mean unbiased
    mean = sum_i p_i (1/N) at the indices, 0 elsewhere

As all members use the same indices, these are not sent, and an all-reduce sums the
values.

Stich, Cordonnier and Jaggi, "Sparsified SGD with memory", arXiv 1809.07599, 2018. The
paper draws any k indices; here they are spread over the leaf.
"""

import numpy as np

from diamond.dsl.vocabulary import RandomK
from diamond.runtime.reference import noise
from diamond.runtime.reference.compression.leafwise import LeafContext
from diamond.runtime.reference.compression.topk import (
    LeafResidual,
    add_residual,
    count_selected,
    keep_where,
)
from diamond.runtime.reference.noise import Stream
from diamond.runtime.reference.vectors import Array, average


def init(term: RandomK, leaf: Array, _: LeafContext) -> LeafResidual:
    """Returns a residual of 0."""
    return LeafResidual(np.zeros_like(leaf) if term.feedback else None)


def exchange(
    term: RandomK,
    values: list[Array],
    memories: list[LeafResidual],
    context: LeafContext,
) -> tuple[Array, list[LeafResidual]]:
    """Returns the mean of one leaf, and each member's new residual."""
    shape, size = values[0].shape, values[0].size
    num = count_selected(term.density, size)
    positions = sample_indices(context, num, size)
    is_kept = np.isin(np.arange(size), positions).reshape(shape)
    inputs = [
        add_residual(v, memory) for v, memory in zip(values, memories, strict=True)
    ]
    if term.feedback:
        memories = [LeafResidual(keep_where(~is_kept, p)) for p in inputs]
    else:
        inputs = [p * (size / num) for p in inputs]
    return average([keep_where(is_kept, p) for p in inputs]), memories


def sample_indices(context: LeafContext, num: int, size: int) -> Array:
    """Returns the indices that are sent, in the order in which they are drawn."""
    seed = context.derive_seed(Stream.INDICES)
    words = noise.bits(seed, context.count, 0, num + 1).astype(np.int64)
    stride = size // num
    starts = np.arange(num) * stride
    return np.asarray((starts + words[:num] % stride + words[num] % size) % size)
