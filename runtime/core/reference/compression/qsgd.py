"""NumPy reference for `qsgd(bits, bucket)`: unbiased stochastic quantization.

Each value is rounded at random to one of s + 1 evenly spaced magnitudes between 0 and
the norm of its bucket, where s = 2^(bits-1) - 1. For a bucket p, with u sampled
uniformly from [0, 1) per value, the receiver decodes C(p):

    norm  = sqrt(sum p^2) in float32
    level = min(floor(s |p| / norm + u), s), or 0 where norm is 0
    C(p)  = sgn(p) norm level / s

E[C(p)] = p, so no error feedback is needed. For a bucket of d values, the variance is
at most min(d/s^2, sqrt(d)/s) |p|^2. Levels have a fixed bit width here, whereas the
paper uses Elias coding. `blockwise.BlockCodec` adds padding and the mean over replicas.

References:
    Alistarh, Grubic, Li, Tomioka and Vojnovic, "QSGD: Communication-efficient SGD via
    gradient quantization and encoding", arXiv 1610.02132, 2017.
"""

import numpy as np

from diamond.dsl.vocabulary import Qsgd
from diamond.runtime.core.reference.compression.blockwise import BlockContext
from diamond.runtime.core.reference.vectors import Array


def round_trip(config: Qsgd, values: Array, context: BlockContext) -> Array:
    """Quantizes and dequantizes a vector, preserving its shape and dtype.

    Args:
        config: Codec settings.
        values: Vector of shape `[num_buckets * config.bucket]`.
        context: Provides the uniform samples u.

    Example:
        >>> round_trip(Qsgd(bits=2, bucket=2), np.array([0.6, -0.8]), BlockContext())
        array([ 0., -0.])
    """
    max_level = 2 ** (config.bits - 1) - 1
    buckets = values.reshape(-1, config.bucket)
    samples = context.sample(values.size).astype(values.dtype).reshape(buckets.shape)
    norm = np.sqrt(np.sum(buckets * buckets, axis=1, keepdims=True))
    # The norm is transmitted as float32, whatever the training precision.
    norm = norm.astype(np.float32).astype(values.dtype)
    is_zero = norm < np.finfo(np.float32).tiny
    safe_norm = np.where(is_zero, 1, norm)
    # Multiply by reciprocals, to round exactly as the compiled codec does.
    ratio = np.where(is_zero, 0, max_level * (1 / safe_norm))
    # floor(x + u) rounds up with probability frac(x). Floating-point error can push the
    # sum one level too high, hence the minimum.
    level = np.minimum(np.floor(np.abs(buckets) * ratio + samples), max_level)
    return np.ravel(np.sign(buckets) * level * (norm * (1 / max_level)))
