"""From a model, a loss and an optimizer to the pure functions of a task."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.parallelism.stages.optimizer_by_blocks import vmap_over_blocks
from diamond.compiler.step.task import (
    Batch,
    Mean,
    Params,
    Predictions,
    Task,
    TokenGroups,
    split_aux,
)
from diamond.compiler.step.weighted_loss import WEIGHT, divide_by_weight
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, CrossEntropy, Loss
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.models import FunctionalModule
from diamond.runtime.models.adapters import train_adapters
from diamond.runtime.models.build import apply_with_metrics, apply_with_penalty
from diamond.runtime.models.functional import with_precision
from diamond.runtime.tasks.losses import (
    ExampleLosses,
    make_example_losses,
    mean_loss,
    weigh,
)
from diamond.runtime.tasks.metrics import add_metrics, perplexity
from diamond.runtime.tasks.optimizers import build_optimizer, check_mask
from diamond.runtime.tasks.precision import (
    check_dtypes,
    compute_in_bf16,
    compute_in_fp64,
)
from diamond.runtime.tasks.targets import to_classes

COUNTED = "counted"  # targets that the accuracy is divided by, where some are ignored
UserLoss = Callable[[Any, Batch], jax.Array]
Metrics = dict[str, float]


def build_task(
    train: Train,
    model: FunctionalModule,
    loss: UserLoss | None = None,
    optimizer: optax.GradientTransformation | None = None,
    num_stacked: int = 0,
) -> Task:
    """Builds the pure functions that train a model as a scheme's `train` says.

    Args:
        train: Loss, optimizer, precision and steps.
        model: The model.
        loss: The caller's own loss, in place of the scheme's.
        optimizer: The caller's own optimizer, in place of the scheme's.
        num_stacked: How many blocks of the model are stacked in its parameters; 0
            where each block has its own.

    Raises:
        ValueError: If the optimizer or the precision do not fit the parameters.
    """
    is_named = optimizer is None
    if train.adapt is not None:
        named = build_optimizer(train.optimizer, train.steps)
        optimizer = train_adapters(optimizer or named)
    if optimizer is None:
        transformation = build_optimizer(train.optimizer, train.steps)
        key = jax.eval_shape(lambda: jax.random.key(0))
        check_mask(train.optimizer, jax.eval_shape(model.init, key))
    else:
        transformation = (
            vmap_over_blocks(optimizer, num_stacked) if num_stacked else optimizer
        )
        _check_optimizer_init(transformation, model)
    check_dtypes(model, train.precision)
    if loss is None:
        task = _build_with_scheme_loss(train, model, transformation)
    else:
        task = _build_with_own_loss(model, loss, transformation)
        task = compute_in_bf16(task) if train.precision == "bf16" else task
    task = compute_in_fp64(task) if train.precision == "fp64" else task
    if loss is None and isinstance(train.loss, CrossEntropy) and train.loss.has_weight:
        task = divide_by_weight(task)
    if loss is None:
        task = add_metrics(task, train)
    return task._replace(user_optimizer=optimizer, is_optimizer_named=is_named)


def make_mean_loss(
    model: FunctionalModule, losses: ExampleLosses
) -> Callable[..., Any]:
    """Returns a function (parameters, batch, groups of tokens) -> mean loss, or `Mean`.

    The loss includes the model's own penalty, such as that of uneven expert routing.
    """

    def loss(
        params: Params, batch: Batch, groups: TokenGroups | None = None
    ) -> jax.Array | Mean:
        outputs, penalty = apply_with_penalty(model, params, batch["x"], groups)
        mean = mean_loss(weigh(losses(outputs, batch["y"]), batch))
        if penalty is None:
            return mean
        assert not isinstance(mean, Mean), "experts take no weighted loss"
        return mean + penalty.astype(mean.dtype)

    return loss


def _build_with_scheme_loss(
    train: Train, model: FunctionalModule, optimizer: optax.GradientTransformation
) -> Task:
    term = train.loss
    losses = make_example_losses(train.loss)
    model = with_precision(model, train.precision)
    loss = make_mean_loss(model, losses)

    def predict(params: Params, batch: Batch) -> jax.Array:
        return apply_with_metrics(model, params, batch["x"])[0]

    def note(params: Params, batch: Batch) -> dict[str, jax.Array]:
        return apply_with_metrics(model, params, batch["x"])[1]

    def judge(outputs: jax.Array, batch: Batch) -> dict[str, jax.Array]:
        each = weigh(losses(outputs, batch["y"]), batch)
        if isinstance(each, Mean):
            metrics = {"loss": each.sum, WEIGHT: each.weight}
        else:
            metrics = {"loss": each}
        hits = _find_hits(term, outputs, batch["y"])
        dtype = metrics["loss"].dtype
        return metrics | {name: value.astype(dtype) for name, value in hits.items()}

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        return {**judge(predict(params, batch), batch), **note(params, batch)}

    return Task(
        init=model.init,
        loss=loss,
        measure=measure,
        report=functools.partial(_report_means, term),
        optimizer=optimizer,
        dims=model.dims,
        module=model.merge,
        export=model.export,
        predictions=Predictions(predict, judge, note, isinstance(term, CrossEntropy)),
        routed_loss=loss,
    )


def _build_with_own_loss(
    model: FunctionalModule,
    user_loss: UserLoss,
    optimizer: optax.GradientTransformation,
) -> Task:
    def loss(params: Params, batch: Batch) -> jax.Array:
        return user_loss(model.merge(params), batch)

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        # The loss takes batches, so each example becomes a batch of one.
        singles = jax.tree.map(lambda array: array[:, None], dict(batch))
        each, aux = split_aux(jax.vmap(lambda single: loss(params, single))(singles))
        return {"loss": each, **aux}

    return Task(
        init=model.init,
        loss=loss,
        measure=measure,
        report=dict,
        optimizer=optimizer,
        dims=model.dims,
        module=model.merge,
        export=model.export,
    )


def _check_optimizer_init(
    optimizer: optax.GradientTransformation, model: FunctionalModule
) -> None:
    """Refuses an optimizer that cannot be initialized with the model's parameters."""
    if not hasattr(optimizer, "update"):
        name = getattr(optimizer, "__name__", "")
        advice = f": call it, `{name}(...)`" if name else ""
        raise ValueError(
            "the optimizer must be an optax transformation, not "
            f"{name or type(optimizer).__name__}{advice}"
        )
    params = jax.eval_shape(model.init, jax.eval_shape(lambda: jax.random.key(0)))
    try:
        jax.eval_shape(optimizer.init, params)
    except (TypeError, ValueError) as reason:
        raise ValueError(
            f"the optimizer does not take the model's parameters: {reason}\n"
            "Their names are text, also places in a list: in place of a ready-made "
            "tree (a mask, labels), give optax a function that makes it of them"
        ) from reason


def _find_hits(
    term: Loss, outputs: jax.Array, targets: jax.Array
) -> dict[str, jax.Array]:
    """Returns what the accuracy is the mean of; nothing for numbers and tokens."""
    if isinstance(term, BinaryCrossEntropy):
        is_hit = (outputs.ravel() > 0) == (targets.ravel() > 0.5)
        return {"accuracy": jnp.mean(is_hit.reshape(len(targets), -1), axis=1)}
    if not isinstance(term, CrossEntropy) or outputs.ndim > 2:
        return {}
    classes = to_classes(targets, outputs.shape, term.ignore)
    is_hit = jnp.argmax(outputs, axis=-1) == classes
    if term.ignore is None:
        return {"accuracy": is_hit}
    is_counted = classes != term.ignore
    return {"accuracy": is_hit & is_counted, COUNTED: is_counted}


def _report_means(term: Loss, means: Metrics) -> Metrics:
    """Returns the metrics that people read, of the means over all examples.

    Sums are divided by their weights, and tokens, which have no accuracy, get a
    perplexity.
    """
    metrics = dict(means)
    for member in ("", "member_"):  # of an ensemble, its members' own stand beside
        for name, divisor in (("loss", WEIGHT), ("accuracy", COUNTED)):
            if member + divisor in metrics:
                metrics[member + name] /= metrics.pop(member + divisor) or 1.0
    if not isinstance(term, CrossEntropy) or "accuracy" in metrics:
        return metrics
    return {**metrics, "perplexity": perplexity(metrics["loss"])}
