"""NumPy reference for `rotated(bits)`, a codec for the boundaries of a pipeline.

The tokens of a message are whitened in two groups, rotated, and rounded to evenly
spaced levels. The equations are in `compiler/parallelism/stages/rotated.py`, and those
of `gradient_bits` and `predict` in `token_bits.py` and `token_prediction.py` beside it.
Here the rotation is one full matrix, and nothing is packed into bytes.

References:
    Vargaftik, Ben Basat, Portnoy, Mendelson, Ben-Itzhak and Mitzenmacher, "EDEN:
    Communication-efficient and robust distributed mean estimation for federated
    learning", arXiv 2108.08842, 2022.
"""

import numpy as np

from diamond.dsl.vocabulary import Cast, Rotated
from diamond.runtime.core.reference import noise
from diamond.runtime.core.reference.compression import cast
from diamond.runtime.core.reference.compression.blockwise import BlockContext
from diamond.runtime.core.reference.vectors import Array

# For 1 to 8 bits, the step and the squared error of the best evenly spaced levels for a
# standard normal value.
_STEPS = 1.596, 0.9957, 0.5860, 0.3352, 0.1881, 0.1041, 0.05687, 0.03076
_ERRORS = 0.3634, 0.1188, 0.03744, 0.01154, 0.003495, 0.001040, 0.0003043, 0.00008769
_TINY = float(np.finfo(np.float32).tiny)
_NUM_SLICES = 16
_EPSILON = 2.0**-60


def round_trip(
    config: Rotated, x: Array, *, is_gradient: bool, activations: Array | None = None
) -> Array:
    """Returns C(x) for a message of shape `[tokens, channels]`, in fp64.

    `config` is that of one cut. With `gradient_bits`, a gradient needs `activations`.
    """
    x = x.astype(np.float64)
    weights, is_huge = np.ones(len(x)), np.zeros(len(x), bool)
    if not is_gradient:
        norms = np.linalg.norm(x, axis=1)
        changes = np.linalg.norm(x - np.roll(x, 1, axis=0), axis=1)
        weights = np.where(changes > norms / 16, 1, 1 / len(x))
        logs = np.log(np.sqrt(norms**2 + _TINY))
        if np.any(is_nonzero := norms > 0):
            mean_log = np.average(logs[is_nonzero], weights=weights[is_nonzero])
            is_huge = logs > np.log(5) + mean_log
    means = np.empty_like(x)
    divisors = np.empty_like(x)
    for group in filter(np.any, (is_huge, ~is_huge)):
        tokens, mean = x[group], np.zeros(x.shape[1])
        if not is_gradient:
            mean = np.average(tokens, axis=0, weights=weights[group])
            mean = cast.round_trip(Cast(to="bf16"), mean, BlockContext())
        variance = np.average((tokens - mean) ** 2, axis=0, weights=weights[group])
        variance = 2 ** np.rint(np.log2(variance + _TINY))
        if not np.all(variance <= np.finfo(np.float32).max):
            return np.full_like(x, np.nan)
        means[group] = mean
        divisors[group] = np.sqrt(np.sqrt(variance) * np.sqrt(variance).mean())
    rotation = make_rotation(x.shape[1])
    y = (x - means) / divisors @ rotation.T
    assert isinstance(config.bits, int)
    if is_gradient and isinstance(config.gradient_bits, int | float):
        assert activations is not None
        squares = np.sum(activations.astype(np.float64) ** 2, axis=1)
        rounded = _round(_allocate_bits(config.gradient_bits, y, squares), y)
    elif config.predict and not is_gradient:
        rounded = _round_with_prediction(config.bits, y)
    else:
        rounded = _round(np.full(len(y), config.bits), y)
    return np.asarray(means + divisors * (rounded @ rotation))


def _round_with_prediction(mean_bits: int, y: Array) -> Array:
    """Rounds what two tokens of earlier slices leave unexplained of each token."""
    padded = np.pad(y, ((0, -len(y) % _NUM_SLICES), (0, 0)))
    decoded = np.zeros_like(padded)
    for start in range(_NUM_SLICES):
        tokens = padded[start::_NUM_SLICES]
        predictions = np.zeros_like(tokens)
        squares = np.sum(decoded**2, axis=1) + _EPSILON
        for token, prediction in zip(tokens, predictions, strict=True):
            for _ in range(2):
                residual = token - prediction
                products = decoded @ residual
                fits = products**2 / squares / (residual @ residual + _EPSILON)
                best = np.argmax(np.rint(4096 * fits))
                code = np.clip(np.rint(64 * products[best] / squares[best]), -127, 127)
                prediction += code / 64 * decoded[best]
        residuals = tokens - predictions
        bits = _allocate_bits(mean_bits, residuals, squares=np.ones(len(tokens)))
        decoded[start::_NUM_SLICES] = predictions + _round(bits, residuals)
    return decoded[: len(y)]


def _find_scales(y: Array) -> Array:
    """Returns the root mean square of each token, as it is sent."""
    # The 127 scales run from 2^(-71/4) to 2^(55/4). A smaller token arrives as zero.
    quarters = np.rint(4 * np.log2(np.sqrt(np.mean(y**2, axis=1))))
    scales: np.ndarray = np.where(
        quarters < -71, 0, 2 ** (np.minimum(quarters, 55) / 4)
    )
    return scales


def _allocate_bits(mean_bits: float, y: Array, squares: Array) -> Array:
    """Returns the bits of each rotated token, whose error counts `squares` times."""

    def round_log(values: Array) -> Array:
        return np.asarray(np.rint(2 * np.log2(values)))

    weights = round_log(_find_scales(y) ** 2) + np.clip(round_log(squares), -250, 250)
    priorities = np.add.outer(weights, round_log(-np.diff([1, *_ERRORS])))
    order = np.argsort(-priorities.ravel(), kind="stable")
    sent = order[: max(1, round(mean_bits * len(y)))]
    return np.bincount(sent // len(_ERRORS), minlength=len(y))


def _round(bits: Array, y: Array) -> Array:
    """Rounds each rotated token to its number of bits."""
    scales = _find_scales(y)
    rounded = np.zeros_like(y)
    for count, (step, error) in enumerate(zip(_STEPS, _ERRORS, strict=True), start=1):
        rows = (bits == count) & (scales > 0)
        steps = step * scales[rows, None]
        half = 2 ** (count - 1)
        levels = np.clip(np.floor(y[rows] / steps), -half, half - 1)
        rounded[rows] = (levels + 0.5) * steps / (1 - error)
    return rounded


def make_rotation(width: int) -> Array:
    """Returns the matrix R.

    Example:
        >>> np.allclose(make_rotation(12) @ make_rotation(12).T, np.eye(12))
        True
    """

    def make_dct(size: int) -> Array:
        j, k = np.indices((size, size))
        angles = np.pi * (2 * j + 1) * (2 * k + 1) / (4 * size)
        return np.asarray(np.sqrt(2 / size) * np.cos(angles))

    rows = max(n for n in range(1, width + 1) if width % n == 0 and n * n <= width)
    is_flipped = noise.sample_uniform(noise.Stream.SIGNS.value, 0, 0, width) < 0.5
    signs = np.where(is_flipped, -1, 1)
    return np.asarray(np.kron(make_dct(rows), make_dct(width // rows)) * signs)
