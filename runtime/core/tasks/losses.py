"""The built-in losses: cross-entropy, binary cross-entropy, squared error and Huber.

Each returns one value per example, computed in at least float32, so that training and
evaluation can share it. With class weights or ignored targets, the result is instead a
`Mean`, a (sum, weight) pair that is divided only after summing over all devices.
Cross-entropy also accepts logits whose class dim is sharded over devices, and the
`FactoredLogits` of long sequences.
"""

import functools
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.backend.labels import label
from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.kernels.cross_entropy.one_pass import ReducedLogits
from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.step.mean import Mean
from diamond.compiler.step.task import Batch
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, CrossEntropy, Huber, Loss
from diamond.runtime.core.data.dataset import EXAMPLE_WEIGHT
from diamond.runtime.core.models.factored_logits import (
    Logits,
    TargetLogits,
    mark_classes,
)
from diamond.runtime.core.tasks.targets import to_classes

# A loss as users write it: (model, batch) -> scalar or `Mean`.
LossFn = Callable[[Any, Any], Any]
# (outputs, targets) -> one loss per example.
ExampleLosses = Callable[[Any, jax.Array], jax.Array | Mean]


def make_example_losses(
    config: Loss, num_outputs: int | None = None, group: DeviceGroup | None = None
) -> ExampleLosses:
    """Returns the per-example loss function for a loss setting.

    Args:
        config: The loss and its options. `weights = balanced` must already have been
            resolved by `balance_classes`.
        num_outputs: Output width of the unsharded model. Required with `group`.
        group: Tensor-parallel devices over which the logits may be sharded.

    Returns:
        A function `(outputs, targets) -> losses` of shape `[examples]`. For weighted
        cross-entropy, it returns a `Mean` of two such arrays.

    Example:
        >>> from diamond.dsl.vocabulary.losses import MeanSquaredError
        >>> losses = make_example_losses(MeanSquaredError())
        >>> losses(jnp.ones((2, 1)), jnp.array([1.0, 3.0])).tolist()
        [0.0, 4.0]
    """
    match config:
        case CrossEntropy():
            return functools.partial(_apply_cross_entropy, config, num_outputs, group)
        case BinaryCrossEntropy():
            return binary_cross_entropy
        case Huber():
            return functools.partial(huber, delta=config.delta)
        case _:
            return mean_squared_error


def _apply_cross_entropy(
    config: CrossEntropy,
    num_outputs: int | None,
    group: DeviceGroup | None,
    logits: Logits,
    targets: jax.Array,
) -> jax.Array | Mean:
    """Computes the cross-entropy with its options, for targets in any encoding."""
    if logits.shape[-1] == num_outputs:
        group = None  # Every device has all classes.
    num_classes = logits.shape[-1] if group is None else num_outputs
    assert num_classes is not None
    settings = group, config.smoothing, config.z_loss, num_classes
    classes = to_classes(targets, (*logits.shape[:-1], num_classes), config.ignore)
    if not config.is_weighted:
        return cross_entropy(logits, classes, *settings)
    losses = _compute_target_losses(logits, classes, *settings)
    is_counted = jnp.ones(classes.shape, bool)
    if config.ignore is not None:
        is_counted = classes != config.ignore
    weights = is_counted.astype(losses.dtype)
    if config.weights is not None:
        if len(config.weights) != num_classes:
            raise ValueError(
                f"`weights` of `cross_entropy` has {len(config.weights)} numbers, but "
                f"there are {num_classes} classes: use one number per class"
            )
        class_weights = jnp.asarray(config.weights, losses.dtype)
        weights *= class_weights[jnp.clip(classes, 0, num_classes - 1)]
    # A zero weight is not enough, because the loss of an ignored target may be NaN.
    weighted = jnp.where(is_counted, weights * losses, 0)
    shape = (len(targets), -1)
    return Mean(weighted.reshape(shape).sum(1), weights.reshape(shape).sum(1))


def apply_example_weights(losses: jax.Array | Mean, batch: Batch) -> jax.Array | Mean:
    """Scales per-example losses by the batch's example weights, if it has any.

    The weights average 1 over the training set, so no renormalization is needed.

    Example:
        >>> apply_example_weights(jnp.ones(2), {"w": jnp.array([0.5, 1.5])}).tolist()
        [0.5, 1.5]
    """
    if EXAMPLE_WEIGHT not in batch:
        return losses
    if isinstance(losses, Mean):
        weights = batch[EXAMPLE_WEIGHT].astype(losses.sum.dtype)
        return Mean(losses.sum * weights, losses.weight * weights)
    return losses * batch[EXAMPLE_WEIGHT].astype(losses.dtype)


def reduce_losses(losses: jax.Array | Mean) -> jax.Array | Mean:
    """Reduces per-example losses to their mean, or to a `Mean` of scalars."""
    if isinstance(losses, Mean):
        return Mean(jnp.sum(losses.sum), jnp.sum(losses.weight))
    return jnp.mean(losses)


def cross_entropy(
    logits: Logits,
    targets: jax.Array,
    group: DeviceGroup | None = None,
    smoothing: float = 0.0,
    z_loss: float = 0.0,
    num_classes: int | None = None,
) -> jax.Array:
    """Computes the softmax cross-entropy with integer targets, in nats.

    Args:
        logits: Unnormalized log-probabilities, `[examples, ..., classes]`.
        targets: Class indices, `[examples, ...]`.
        group: If given, each of these devices holds an equal slice of the classes, and
            the call must run inside `shard_map`. The logits are never gathered.
        smoothing: Fraction of the target probability that is spread over all classes.
        z_loss: Weight of `log(Z)**2`, where Z is the softmax's normalizer.
        num_classes: Their number, if the last slice of `group` ends with padding.

    Returns:
        Losses of shape `[examples]`, averaged over any token dims. An out-of-range
        target gives NaN.

    Raises:
        ValueError: If the shapes do not match.

    Example:
        >>> f"{cross_entropy(jnp.zeros((1, 4)), jnp.array([2]))[0]:.4f}"
        '1.3863'
    """
    if logits.shape[:-1] != targets.shape:
        raise ValueError(
            f"logits have shape {logits.shape} and targets {targets.shape}: a cross "
            "entropy needs `[..., classes]` and `[...]`"
        )
    num_classes = num_classes or logits.shape[-1] * (group.size if group else 1)
    losses = _compute_target_losses(
        logits, targets, group, smoothing, z_loss, num_classes
    )
    return jnp.mean(losses.reshape(len(targets), -1), axis=1)


def _compute_target_losses(
    logits: Logits,
    targets: jax.Array,
    group: DeviceGroup | None,
    smoothing: float,
    z_loss: float,
    num_classes: int,
) -> jax.Array:
    """Returns the loss of each target, `[examples, ...]`."""
    if targets.dtype.itemsize < 4:
        targets = targets.astype(jnp.int32)  # class indices could overflow
    shard_width = logits.shape[-1]
    offset = 0 if group is None else group.rank.astype(targets.dtype) * shard_width
    is_class = mark_classes(shard_width, num_classes, group)
    if isinstance(logits, FactoredLogits) and is_class is not None:
        logits = replace(logits, is_class=is_class)
    if isinstance(logits, FactoredLogits | ReducedLogits | TargetLogits):
        with label("does", "head"):
            lse, target_logits, logit_sums = logits.reduce(targets - offset)
        # The normalizer is unchanged if one class stands for all of this device's.
        logits = lse[..., None]
    else:
        logits = widen_to_fp32(logits)
        classes = offset + jnp.arange(shard_width, dtype=targets.dtype)
        # Use a masked sum, because the gradient of a gather would be a scatter.
        is_target = classes == targets[..., None]
        target_logits = jnp.sum(jnp.where(is_target, logits, 0), axis=-1)
        logit_sums = jnp.sum(logits, axis=-1, where=is_class)
        if is_class is not None:
            logits = jnp.where(is_class, logits, -jnp.inf)
    if smoothing:
        mean_logits = logit_sums / num_classes
        target_logits = (1 - smoothing) * target_logits + smoothing * mean_logits
    if group is None:
        log_sum = jax.nn.logsumexp(logits, axis=-1)
        losses = log_sum - target_logits
    else:
        # A distributed logsumexp, which communicates only scalars per target.
        with label("holds", "softmax"):
            max_logit = group.max_over_group(jnp.max(logits, axis=-1))
            sum_exp = jnp.sum(jnp.exp(logits - max_logit[..., None]), -1)
            log_sum = jnp.log(group.sum_over_group(sum_exp)) + max_logit
            losses = log_sum - group.sum_over_group(target_logits)
    if z_loss:
        losses += z_loss * log_sum * log_sum
    return jnp.where((targets >= 0) & (targets < num_classes), losses, jnp.nan)


def binary_cross_entropy(logits: jax.Array, targets: jax.Array) -> jax.Array:
    """Computes the sigmoid cross-entropy, in nats.

    Args:
        logits: `[examples, ...]`, one logit per target.
        targets: Labels or probabilities in [0, 1], `[examples, ...]`.

    Returns:
        Losses of shape `[examples]`, averaged over each example's labels. A target
        outside [0, 1] gives NaN.

    Raises:
        ValueError: If logits and targets differ in size.

    Example:
        >>> f"{binary_cross_entropy(jnp.zeros((1, 1)), jnp.array([1]))[0]:.4f}"
        '0.6931'
    """
    logits, targets = _flatten_pair(logits, targets, "binary cross entropy")
    losses = optax.sigmoid_binary_cross_entropy(logits, targets)
    is_valid = (targets >= 0) & (targets <= 1)
    return jnp.mean(jnp.where(is_valid, losses, jnp.nan), axis=1)


def mean_squared_error(outputs: jax.Array, targets: jax.Array) -> jax.Array:
    """Computes the mean squared error of each example.

    Args:
        outputs: Predictions, `[examples, ...]`, one per target.
        targets: True values, `[examples, ...]`.

    Raises:
        ValueError: If outputs and targets differ in size.

    Example:
        >>> mean_squared_error(jnp.ones((2, 1)), jnp.array([1.0, 3.0])).tolist()
        [0.0, 4.0]
    """
    outputs, targets = _flatten_pair(outputs, targets, "mean squared error")
    difference = outputs - targets
    return jnp.mean(difference * difference, axis=1)


def huber(outputs: jax.Array, targets: jax.Array, delta: float = 1.0) -> jax.Array:
    """Like `mean_squared_error`, but for the Huber loss with threshold `delta`.

    Example:
        >>> huber(jnp.ones((2, 1)), jnp.array([1.5, 5.0])).tolist()
        [0.125, 3.5]
    """
    outputs, targets = _flatten_pair(outputs, targets, "Huber loss")
    return jnp.mean(optax.huber_loss(outputs, targets, delta=delta), axis=1)


def _flatten_pair(
    outputs: jax.Array, targets: jax.Array, loss_name: str
) -> tuple[jax.Array, jax.Array]:
    """Reshapes both to `[examples, values]` and promotes outputs to at least fp32."""
    if outputs.size != targets.size:
        raise ValueError(
            f"outputs have shape {outputs.shape} and targets {targets.shape}, but a "
            f"{loss_name} needs one output per target"
        )
    num_rows = len(targets)
    return widen_to_fp32(outputs.reshape(num_rows, -1)), targets.reshape(num_rows, -1)
