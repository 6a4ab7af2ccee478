"""NumPy reference for `randomk(density)`: sparsification at shared random indices.

All N members (model replicas) sample the same k = max(1, round(density size)) indices
of their array v_i. No indices need to be sent, and an all-reduce can sum the values:

    with feedback:     p_i = v_i + e_i,  e_i <- p_i with 0 at the indices
    without feedback:  p_i = v_i (size/k)
    if unsent = keep:  p_i = v_i
    mean = sum_i p_i / N at the indices, and 0 elsewhere

The paper samples any k indices, whereas here they are stratified over the array.
`leafwise.LeafCodec` calls `average_leaf` once per compressed parameter array (leaf),
with residuals e_i from `topk.init`.

References:
    Stich, Cordonnier and Jaggi, "Sparsified SGD with memory", arXiv 1809.07599, 2018.
"""

import numpy as np

from diamond.dsl.vocabulary import RandomK
from diamond.runtime.core.reference import noise
from diamond.runtime.core.reference.compression.leafwise import LeafContext
from diamond.runtime.core.reference.compression.topk import LeafResidual, count_selected
from diamond.runtime.core.reference.noise import Stream
from diamond.runtime.core.reference.vectors import Array, add_residuals, average


def average_leaf(
    config: RandomK,
    values: list[Array],
    states: list[LeafResidual],
    context: LeafContext,
) -> tuple[Array, list[LeafResidual]]:
    """Averages a random subset of one leaf's entries over the members.

    Args:
        config: Codec settings.
        values: v_i for each member, all of the same shape.
        states: Each member's residual.
        context: The leaf's seed and the exchange counter, which fix the indices.

    Returns:
        The mean, as a dense array shaped like the leaf, and the new residuals.
    """
    shape, size = values[0].shape, values[0].size
    k = count_selected(config.density, size)
    is_sent = np.isin(np.arange(size), sample_indices(context, k, size)).reshape(shape)
    inputs = add_residuals(values, [state.residual for state in states])
    if context.exchange.is_unsent_kept:
        # The rule recognizes what was sent by a mean other than 0.
        mean = average(inputs)
        mean = np.where(mean == 0, np.finfo(mean.dtype).tiny, mean)
        return np.where(is_sent, mean, 0), states
    if config.feedback:
        states = [LeafResidual(np.where(is_sent, 0, array)) for array in inputs]
    else:
        # Dividing by the selection probability makes the mean unbiased.
        inputs = [array * (size / k) for array in inputs]
    return average([np.where(is_sent, array, 0) for array in inputs]), states


def sample_indices(context: LeafContext, k: int, size: int) -> Array:
    """Samples `k` distinct indices below `size`, each with probability k/size.

    The range is divided into `k` strides, and one index is sampled from each. All
    indices are then rotated by the same random shift.
    """
    seed = context.derive_seed(Stream.INDICES)
    # All members use the stream of rank 0, so they agree on the indices.
    words = noise.sample_bits(seed, context.exchange.index, rank=0, size=k + 1)
    offsets, shift = words[:k].astype(np.int64), int(words[k])
    stride = size // k
    one_per_stride = np.arange(k) * stride + offsets % stride
    # Without the cyclic shift, the last `size % k` entries would never be selected.
    return np.asarray((one_per_stride + shift) % size)
