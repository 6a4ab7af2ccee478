"""The losses of the language, as functions that give one value an example."""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.precision import (
    round_to_bf16,
    widen_to_fp32,
)
from diamond.compiler.step.task import Mean
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, CrossEntropy, Huber, Loss
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.data.dataset import WEIGHT
from diamond.runtime.tasks.targets import to_classes

ExampleLosses = Callable[[jax.Array, jax.Array], jax.Array | Mean]


def make_example_losses(
    term: Loss, num_outputs: int | None = None, group: DeviceGroup | None = None
) -> ExampleLosses:
    """Returns (outputs, targets) -> one loss an example, for a loss of the language.

    If examples or tokens have different weights, this is a `Mean` of two arrays: each
    example's weighted loss, and its weight.

    Args:
        term: The loss; `weights = balanced` must have been replaced by numbers.
        num_outputs: Number of outputs of the whole model.
        group: Devices along a tensor axis, each of which may hold a slice of them.

    Example:
        >>> from diamond.dsl.vocabulary.losses import MeanSquaredError
        >>> losses = make_example_losses(MeanSquaredError())
        >>> losses(jnp.ones((2, 1)), jnp.array([1.0, 3.0])).tolist()
        [0.0, 4.0]
    """
    if isinstance(term, Huber):
        return functools.partial(huber, delta=term.delta)
    if isinstance(term, BinaryCrossEntropy):
        return binary_cross_entropy
    if not isinstance(term, CrossEntropy):
        return mean_squared_error

    def losses(logits: jax.Array, targets: jax.Array) -> jax.Array | Mean:
        # Where the group's size does not divide the outputs, each device has them all.
        is_sharded = group is not None and logits.shape[-1] != num_outputs
        shards = group if is_sharded else None
        num_classes = logits.shape[-1] * (shards.size if shards else 1)
        classes = to_classes(targets, (*logits.shape[:-1], num_classes), term.ignore)
        if not term.has_weight:
            return cross_entropy(logits, classes, shards, term.smoothing)
        each = _class_losses(logits, classes, shards, term.smoothing)
        weights = _class_weights(term, classes, num_classes).astype(each.dtype)
        # A product alone would not do: the loss of an ignored target may be NaN.
        weighted = jnp.where(_are_ignored(term, classes), 0, weights * each)
        num = len(targets)
        return Mean(
            jnp.sum(weighted.reshape(num, -1), 1), jnp.sum(weights.reshape(num, -1), 1)
        )

    return losses


def make_model_loss(
    train: Train, num_outputs: int | None = None, group: DeviceGroup | None = None
) -> Callable[[Any, Mapping[str, jax.Array]], Any]:
    """Returns a scheme's loss as a caller would write it, `(model, batch) -> loss`.

    So a loss of the language and a caller's own are taken in the same way.

    Args:
        train: The loss, and the precision that the model gets its inputs in.
        num_outputs: As in `make_example_losses`.
        group: Likewise.
    """
    losses = make_example_losses(train.loss, num_outputs, group)
    is_bf16 = train.precision == "bf16"

    def loss(model: Any, batch: Mapping[str, jax.Array]) -> Any:
        x = round_to_bf16(batch["x"]) if is_bf16 else batch["x"]
        return mean_loss(weigh(losses(model(x), batch["y"]), batch))

    return loss


def weigh(losses: jax.Array | Mean, batch: Mapping[str, jax.Array]) -> jax.Array | Mean:
    """Multiplies the loss of each example by its weight, where a batch has weights.

    Their mean over the training examples is 1, so the loss stays a mean over examples.

    Example:
        >>> weigh(jnp.ones(2), {"w": jnp.array([0.5, 1.5])}).tolist()
        [0.5, 1.5]
    """
    if WEIGHT not in batch:
        return losses
    if isinstance(losses, Mean):
        weights = batch[WEIGHT].astype(losses.sum.dtype)
        return Mean(losses.sum * weights, losses.weight * weights)
    return losses * batch[WEIGHT].astype(losses.dtype)


def mean_loss(losses: jax.Array | Mean) -> jax.Array | Mean:
    """Returns the mean loss of a batch, or a `Mean` if its examples have weights."""
    if isinstance(losses, Mean):
        return Mean(jnp.sum(losses.sum), jnp.sum(losses.weight))
    return jnp.mean(losses)


def cross_entropy(
    logits: jax.Array,
    targets: jax.Array,
    group: DeviceGroup | None = None,
    smoothing: float = 0.0,
) -> jax.Array:
    """Returns the negative log-likelihood of integer targets, in nats, an example.

    The logarithm of the softmax is taken in fp32 at least. Where an example has many
    targets (tokens), its value is the mean over them. A target that is no class makes
    the value NaN.

    Args:
        logits: `[examples, ..., classes]`.
        targets: Integers `[examples, ...]`.
        group: Where given, each of its devices has the logits of an equal slice of the
            classes. They are never gathered: only sums and maxima cross.
        smoothing: Share of the probability that is spread evenly over all classes.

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
    losses = _class_losses(logits, targets, group, smoothing)
    return jnp.mean(losses.reshape(len(targets), -1), axis=1)


def _class_losses(
    logits: jax.Array, targets: jax.Array, group: DeviceGroup | None, smoothing: float
) -> jax.Array:
    """Returns the loss of each target, `[examples, ...]`."""
    logits = widen_to_fp32(logits)
    if targets.dtype.itemsize < 4:
        targets = targets.astype(jnp.int32)  # a byte does not count to 256
    num_local = logits.shape[-1]
    num_classes = num_local * (1 if group is None else group.size)
    first = 0 if group is None else group.rank.astype(targets.dtype) * num_local
    classes = first + jnp.arange(num_local, dtype=targets.dtype)
    # A masked sum, not a gather, whose gradient would be a scatter.
    target_logits = jnp.sum(
        jnp.where(classes == targets[..., None], logits, 0), axis=-1
    )
    if smoothing:
        mean_logits = jnp.sum(logits, axis=-1) / num_classes
        target_logits = (1 - smoothing) * target_logits + smoothing * mean_logits
    if group is None:
        losses = jax.nn.logsumexp(logits, axis=-1) - target_logits
    else:
        peak = group.max_over_group(jnp.max(logits, axis=-1))
        exponentials = jnp.sum(jnp.exp(logits - peak[..., None]), -1)
        log_sum = jnp.log(group.sum_over_group(exponentials)) + peak
        losses = log_sum - group.sum_over_group(target_logits)
    return jnp.where((targets >= 0) & (targets < num_classes), losses, jnp.nan)


def _class_weights(
    term: CrossEntropy, classes: jax.Array, num_classes: int
) -> jax.Array:
    """Returns the weight of each target: that of its class, or 0 if it is ignored."""
    is_counted = ~_are_ignored(term, classes)
    if term.weights is None:
        return is_counted
    if len(term.weights) != num_classes:
        raise ValueError(
            f"`weights` of `cross_entropy` has {len(term.weights)} numbers, but there "
            f"are {num_classes} classes: use one number per class"
        )
    weights = jnp.asarray(term.weights)[jnp.clip(classes, 0, num_classes - 1)]
    return weights * is_counted


def _are_ignored(term: CrossEntropy, classes: jax.Array) -> jax.Array:
    ignored = jnp.zeros(classes.shape, bool)
    return ignored if term.ignore is None else classes == term.ignore


def binary_cross_entropy(logits: jax.Array, targets: jax.Array) -> jax.Array:
    """Returns the negative log-likelihood of labels 0 and 1, in nats, per example.

    If an example has several labels, this is their mean. Targets between 0 and 1 are
    probabilities; other targets make the value NaN.

    Args:
        logits: `[examples, ...]`, as many values as the targets.
        targets: `[examples, ...]`.

    Raises:
        ValueError: If logits and targets differ in size.

    Example:
        >>> f"{binary_cross_entropy(jnp.zeros((1, 1)), jnp.array([1]))[0]:.4f}"
        '0.6931'
    """
    logits, targets = _match_outputs(logits, targets, "binary cross entropy")
    losses = optax.sigmoid_binary_cross_entropy(logits, targets)
    is_valid = (targets >= 0) & (targets <= 1)
    return jnp.mean(jnp.where(is_valid, losses, jnp.nan), axis=1)


def mean_squared_error(outputs: jax.Array, targets: jax.Array) -> jax.Array:
    """Returns the mean squared difference an example.

    Args:
        outputs: `[examples, ...]`, as many values as the targets have.
        targets: `[examples, ...]`.

    Raises:
        ValueError: If outputs and targets differ in size.

    Example:
        >>> mean_squared_error(jnp.ones((2, 1)), jnp.array([1.0, 3.0])).tolist()
        [0.0, 4.0]
    """
    outputs, targets = _match_outputs(outputs, targets, "mean squared error")
    difference = outputs - targets
    return jnp.mean(difference * difference, axis=1)


def huber(outputs: jax.Array, targets: jax.Array, delta: float = 1.0) -> jax.Array:
    """Returns the mean Huber loss per example; shapes are as in `mean_squared_error`.

    Example:
        >>> huber(jnp.ones((2, 1)), jnp.array([1.5, 5.0])).tolist()
        [0.125, 3.5]
    """
    outputs, targets = _match_outputs(outputs, targets, "Huber loss")
    return jnp.mean(optax.huber_loss(outputs, targets, delta=delta), axis=1)


def _match_outputs(
    outputs: jax.Array, targets: jax.Array, name: str
) -> tuple[jax.Array, jax.Array]:
    """Returns both as `[examples, values]`, the outputs in fp32 at least."""
    if outputs.size != targets.size:
        raise ValueError(
            f"outputs have shape {outputs.shape} and targets {targets.shape}, but a "
            f"{name} needs one output per target"
        )
    num = len(targets)
    return widen_to_fp32(outputs.reshape(num, -1)), targets.reshape(num, -1)
