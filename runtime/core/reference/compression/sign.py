"""NumPy reference for `sign(block)`: one bit per value and one scale per block.

For each block p of d values, the receiver decodes C(p):

    scale = (sum |p|) / d, or 0 if that is subnormal in float32
    C(p)  = scale if p >= 0, otherwise -scale

The squared error is |C(p) - p|^2 = (1 - |p|_1^2 / (d |p|_2^2)) |p|_2^2.
`blockwise.BlockCodec` adds padding, error feedback and the mean over replicas.

References:
    Bernstein, Wang, Azizzadenesheli and Anandkumar, "signSGD: Compressed optimisation
    for non-convex problems", arXiv 1802.04434, 2018.
    Karimireddy, Rebjock, Stich and Jaggi, "Error feedback fixes SignSGD and other
    gradient compression schemes", arXiv 1901.09847, 2019 (one scale per layer).
"""

import numpy as np

from diamond.dsl.vocabulary import Sign
from diamond.runtime.core.reference.compression.blockwise import BlockContext
from diamond.runtime.core.reference.vectors import Array

MAX_HALVINGS = 4  # Must match the summation order of the compiled codec.


def round_trip(config: Sign, values: Array, context: BlockContext) -> Array:
    """Replaces each value by its sign times the mean magnitude of its block.

    Args:
        config: Codec settings.
        values: Vector of shape `[num_blocks * config.block]`.
        context: Marks the padding, which is left out of the mean and decodes to 0.

    Returns:
        The decoded vector, with the shape and dtype of `values`.

    Example:
        >>> values = np.array([1.0, -2.0, 0.0, 5.0] * 2)
        >>> round_trip(Sign(block=8), values, BlockContext())
        array([ 2., -2.,  2.,  2.,  2., -2.,  2.,  2.])
    """
    blocks = values.reshape(-1, config.block)
    mask = np.ones_like(values, bool) if context.is_value is None else context.is_value
    mask = mask.reshape(blocks.shape)
    # A block can consist entirely of padding, hence the lower bound of 1.
    inverse_count = 1 / np.maximum(1, np.sum(mask, axis=1, keepdims=True))
    sums = _sum_blocks(np.where(mask, np.abs(blocks), 0))
    # The scale is transmitted as float32, whatever the training precision.
    scale = (sums * inverse_count.astype(values.dtype)).astype(np.float32)
    scale = np.where(scale < np.finfo(np.float32).tiny, 0, scale).astype(values.dtype)
    decoded = np.where(blocks >= 0, scale, -scale)
    return np.ravel(np.where(mask, decoded, 0))


def _sum_blocks(blocks: Array) -> Array:
    """Sums `[num_blocks, d]` to `[num_blocks, 1]`, first adding halves elementwise.

    The order is part of the codec's definition, because the last bit of the sum can
    decide how the scale rounds to float32.
    """
    for _ in range(MAX_HALVINGS):
        if blocks.shape[1] % 2 == 0:
            half = blocks.shape[1] // 2
            blocks = blocks[:, :half] + blocks[:, half:]
    return np.asarray(np.sum(blocks, axis=1, keepdims=True))
