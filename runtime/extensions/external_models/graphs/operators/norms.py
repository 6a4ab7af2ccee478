"""Implements PyTorch's layer, group and batch normalization.

As in PyTorch, each operator returns a tuple of its output, the mean, and the reciprocal
of the standard deviation. Batch normalization also returns the new running mean and
variance. Its argument `axes` names axes of the device mesh. It averages its statistics
over the devices along those axes, and so normalizes by the examples of all those
devices.
"""

import jax.numpy as jnp
from jax import Array, lax

from diamond.runtime.extensions.external_models.graphs.operators.draws import Sizes
from diamond.runtime.extensions.external_models.graphs.operators.table import row

Arrays = tuple[Array, ...]


def _compute_moments(x: Array, dims: Sizes, axes: tuple[str, ...] = ()) -> Arrays:
    """Returns the mean and the variance over `dims`, and over the mesh axes `axes`.

    The mean is subtracted before squaring, so that a large mean costs no precision.
    """
    mean = lax.pmean(x.mean(dims, keepdims=True), axes)
    return mean, lax.pmean(jnp.square(x - mean).mean(dims, keepdims=True), axes)


def _scale_and_shift(x: Array, weight: Array | None, bias: Array | None) -> Array:
    x = x if weight is None else x * weight
    return x if bias is None else x + bias


@row("native_layer_norm")
def _layer_norm(
    x: Array, normalized_shape: Sizes, weight: Array, bias: Array, eps: float
) -> Arrays:
    mean, variance = _compute_moments(x, range(-len(normalized_shape), 0))
    scale = lax.rsqrt(variance + eps)
    y = _scale_and_shift((x - mean) * scale, weight, bias)
    return y, *lax.stop_gradient((mean, scale))


@row("native_group_norm")
def _group_norm(
    x: Array,
    weight: Array | None,
    bias: Array | None,
    N: int,
    C: int,
    HxW: int,
    group: int,
    eps: float,
) -> Arrays:
    groups = x.reshape(N, group, -1)
    mean, variance = _compute_moments(groups, [2])
    scale = lax.rsqrt(variance + eps)
    y = _scale_and_shift(((groups - mean) * scale).reshape(N, C, HxW).mT, weight, bias)
    return y.mT.reshape(x.shape), mean[..., 0], scale[..., 0]


@row("_native_batch_norm_legit_functional", "_native_batch_norm_legit.no_stats")
@row("_native_batch_norm_legit_no_training")
def _batch_norm(
    x: Array,
    weight: Array | None,
    bias: Array | None,
    momentum: float,
    eps: float,
    axes: tuple[str, ...],
    training: bool = False,
    running_mean: Array | float = 0.0,
    running_var: Array | float = 1.0,
) -> Arrays:
    x = jnp.moveaxis(x, 1, -1)
    mean, variance = running = jnp.array([running_mean, running_var])
    if training:
        mean, variance = map(jnp.ravel, _compute_moments(x, range(x.ndim - 1), axes))
        count = x.size // len(mean) * lax.axis_size(axes)
        if count == 1:
            raise ValueError("a channel has only one value: train on a larger batch")
        new = jnp.array([mean, variance * (count / (count - 1))])
        running = (1 - momentum) * running.reshape(2, -1) + momentum * new
    scale = lax.rsqrt(variance + eps)
    y = _scale_and_shift(x - mean, scale if weight is None else scale * weight, bias)
    return jnp.moveaxis(y, -1, 1), *lax.stop_gradient((mean, scale, *running))
