"""NumPy reference for `ternary(clip)`: TernGrad's quantization to {-1, 0, 1}.

The N members (model replicas) agree on one scale s per parameter array (leaf), so that
only small integers have to be summed. `leafwise.LeafCodec` calls this module once per
compressed leaf v_i. With u sampled uniformly from [0, 1) per member and entry,

    sigma_i = sqrt(mean (v_i - mean v_i)^2)
    s_i     = min(max |v_i|, clip sigma_i), or max |v_i| if clip = 0
    s       = max_i s_i, rounded to float32
    v'_i    = v_i clipped to [-s, s]
    t_i     = sgn(v'_i) if u < |v'_i| / s, otherwise 0
    mean    = s (sum_i t_i) / N

E[mean] = mean_i v'_i, so the result is unbiased unless values are clipped. Unlike in
the paper, members clip at the shared scale s rather than at s_i.

References:
    Wen, Xu, Yan, Wu, Wang, Chen and Li, "TernGrad: Ternary gradients to reduce
    communication in distributed deep learning", arXiv 1705.07878, 2017.
"""

import numpy as np

from diamond.dsl.vocabulary import Ternary
from diamond.runtime.core.reference import noise
from diamond.runtime.core.reference.compression.leafwise import LeafContext
from diamond.runtime.core.reference.noise import Stream
from diamond.runtime.core.reference.vectors import Array, sum_in_order


def init(config: Ternary, leaf: Array, context: LeafContext) -> None:
    """Returns None, since the codec is stateless."""


def average_leaf(
    config: Ternary, values: list[Array], states: list[None], context: LeafContext
) -> tuple[Array, list[None]]:
    """Averages the members' ternarized values of one leaf.

    Args:
        config: Codec settings.
        values: v_i for each member, all of the same shape.
        states: None for each member.
        context: The leaf's seed and the exchange counter, which fix the samples u.

    Returns:
        The mean, with the shape and dtype of the leaf, and `states` unchanged.
    """
    dtype = values[0].dtype
    member_scales = [compute_scale(array, config.clip) for array in values]
    # The scale is transmitted as float32, whatever the training precision.
    scale = np.max(np.stack(member_scales)).astype(np.float32).astype(dtype)
    if scale == 0:
        # Everything clips to 0, and `ternarize` would divide by zero.
        return np.zeros_like(values[0]), states
    codes = []
    seed = context.derive_seed(Stream.TERNARIES)
    for rank, array in enumerate(values):
        samples = noise.sample_uniform(seed, context.exchange.index, rank, array.size)
        codes.append(
            ternarize(array, scale, samples.astype(dtype).reshape(array.shape))
        )
    return sum_in_order(codes).astype(dtype) * (scale * (1 / len(values))), states


def compute_scale(array: Array, clip: float) -> Array:
    """Returns s_i: max |array|, capped at `clip` standard deviations if `clip` > 0.

    Example:
        >>> compute_scale(np.array([1.0, -1.0, 1.0, -1.0]), clip=0.5)
        array(0.5)
    """
    scale = np.max(np.abs(array))
    if clip > 0:
        centered = array - np.sum(array) * (1 / array.size)
        sigma = np.sqrt(np.sum(centered * centered) * (1 / array.size))
        scale = np.minimum(scale, clip * sigma)
    return np.asarray(scale)


def ternarize(array: Array, scale: Array, samples: Array) -> Array:
    """Returns the int32 codes t_i, given uniform `samples` shaped like `array`.

    Example:
        >>> array = np.array([1.0, -3.0, 0.2])
        >>> ternarize(array, np.array(2.0), np.full(3, 0.4)).tolist()
        [1, -1, 0]
    """
    clipped = np.clip(array, -scale, scale)
    is_nonzero = samples < np.abs(clipped) * (1 / scale)
    digits: np.ndarray = np.where(is_nonzero, np.sign(clipped), 0).astype(np.int32)
    return digits
