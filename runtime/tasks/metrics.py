"""The metrics of a scheme, computed by scikit-learn from all held-out examples.

Most are not means over examples. So the devices return the model's outputs, and the
host computes each metric once.
"""

import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.step.model_variables import join_trees
from diamond.compiler.step.task import (
    PREDICTED,
    Batch,
    BatchShapes,
    Params,
    Task,
)
from diamond.dsl.legality.metrics import supports_loss
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, CrossEntropy, Loss
from diamond.dsl.vocabulary.metrics import (
    F1,
    R2,
    Accuracy,
    Auroc,
    MeanAbsoluteError,
    Metric,
    Perplexity,
    TopKAccuracy,
)
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.data.arrays import is_one_hot
from diamond.runtime.tasks.targets import to_classes

Array = NDArray[Any]


def add_metrics(task: Task, train: Train, *, is_user_loss: bool = False) -> Task:
    """Adds the metrics of a scheme to a task.

    Args:
        task: The task.
        train: The metrics, and the loss.
        is_user_loss: Whether the loss is the caller's own. Then the metrics compare the
            model's outputs for `x` with `y`.

    Raises:
        ValueError: If the loss does not support a metric.
    """
    if not train.metrics:
        return task
    if is_user_loss:
        make_module = task.module
        assert make_module is not None

        def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
            if not {"x", "y"} <= set(batch):
                raise ValueError(
                    "`metrics` compare the model's outputs for `x` with `y`, but a "
                    f"batch has {sorted(batch)}"
                )
            outputs = make_module(params)(batch["x"])
            return {**task.measure(params, batch), PREDICTED: outputs}

        score = functools.partial(compute_metrics, train.metrics, None)
        return task._replace(measure=measure, score=score)
    for metric in train.metrics:
        if not supports_loss(type(metric), train.loss):
            raise ValueError(
                f"`{term_name(metric)}` cannot be combined with "
                f"`{term_name(train.loss)}`"
            )
    predictions = task.predictions
    assert predictions is not None

    def judge(outputs: jax.Array, batch: Batch) -> dict[str, jax.Array]:
        return {**predictions.output_metrics(outputs, batch), PREDICTED: outputs}

    def judge_predicted(params: Params, batch: Batch) -> dict[str, jax.Array]:
        judged = judge(predictions.predict(params, batch), batch)
        return {**judged, **predictions.model_metrics(params, batch)}

    return task._replace(
        measure=judge_predicted,
        predictions=predictions._replace(output_metrics=judge),
        score=functools.partial(compute_metrics, train.metrics, train.loss),
    )


def name_metric(metric: Metric) -> str:
    """Returns the name of a metric in results.

    Example:
        >>> name_metric(F1()), name_metric(TopKAccuracy(k=3))
        ('f1', 'top_3_accuracy')
    """
    if isinstance(metric, TopKAccuracy):
        return f"top_{metric.k}_accuracy"
    return term_name(metric)


def list_metrics(task: Task, train: Train, shapes: BatchShapes) -> list[str]:
    """Returns the names of the metrics of an evaluation, without any device."""
    key = jax.eval_shape(lambda: jax.random.key(0))
    params = jax.eval_shape(task.init, key)
    if task.variables is not None:
        params = join_trees(params, jax.eval_shape(task.variables.init, key))
    measured = jax.eval_shape(task.measure, params, dict(shapes))
    # The loss first, as in an evaluation; the order of a set differs between processes.
    names = sorted(
        measured.keys() - {PREDICTED}, key=lambda name: (name != "loss", name)
    )
    means = task.report(dict.fromkeys(names, 0.0))
    return [*means, *map(name_metric, train.metrics)]


def compute_metrics(
    metrics: Sequence[Metric],
    loss: Loss | None,
    outputs: Array,
    targets: Array,
    mean_loss: float,
) -> dict[str, float]:
    """Computes metrics; returns them by name.

    Args:
        metrics: The metrics.
        loss: The scheme's loss; None if it is the caller's own.
        outputs: The model's outputs for all examples.
        targets: Their targets.
        mean_loss: Their mean loss.

    Example:
        >>> y = np.array([1.0, 3.0])
        >>> compute_metrics([MeanAbsoluteError()], None, y + 0.5, y, 0.25)
        {'mean_absolute_error': 0.5}
    """
    scores = {}
    for metric in metrics:
        name = name_metric(metric)
        if isinstance(metric, Perplexity):
            scores[name] = perplexity(mean_loss)
        elif isinstance(metric, MeanAbsoluteError | R2):
            scores[name] = _score_numbers(metric, outputs, targets)
        else:
            scores[name] = _score_classes(metric, loss, outputs, targets)
    return scores


def perplexity(mean_loss: float) -> float:
    """Returns the exponential of a loss, or infinity if it is too large."""
    try:
        return math.exp(mean_loss)
    except OverflowError:
        return math.inf


def _score_numbers(
    metric: MeanAbsoluteError | R2, outputs: Array, targets: Array
) -> float:
    from sklearn.metrics import mean_absolute_error, r2_score  # takes a second

    function = r2_score if isinstance(metric, R2) else mean_absolute_error
    num = len(targets)
    return float(function(targets.reshape(num, -1), outputs.reshape(num, -1)))


def _score_classes(
    metric: Accuracy | TopKAccuracy | F1 | Auroc,
    loss: Loss | None,
    logits: Array,
    targets: Array,
) -> float:
    """Scores predictions of classes or binary labels, with one column for each."""
    from sklearn.metrics import f1_score, roc_auc_score

    is_binary = isinstance(loss, BinaryCrossEntropy)
    if loss is None and not isinstance(metric, TopKAccuracy):
        # With one output per target, these are the logits of binary labels.
        is_binary = logits.size == targets.size and not is_one_hot(targets)
    if is_binary:
        scores = logits.reshape(len(logits), -1)
        truth, predicted = targets.reshape(scores.shape) > 0.5, scores > 0
    else:
        ignore = loss.ignore if isinstance(loss, CrossEntropy) else None
        classes = np.asarray(to_classes(jnp.asarray(targets), logits.shape, ignore))
        is_counted = classes >= 0
        logits = logits[is_counted].astype(np.float64)
        exponentials = np.exp(logits - np.max(logits, axis=-1, keepdims=True))
        scores = exponentials / np.sum(exponentials, axis=-1, keepdims=True)
        numbers = np.arange(scores.shape[-1])
        truth = classes[is_counted][:, None] == numbers
        predicted = np.argmax(scores, axis=-1)[:, None] == numbers
    if isinstance(metric, TopKAccuracy):
        rank = np.sum(scores > scores[truth][:, None], axis=-1)
        return float(np.mean(rank < metric.k))
    if isinstance(metric, Accuracy):
        return float(np.mean(truth == predicted if is_binary else truth[predicted]))
    columns = zip(truth.T, predicted.T, scores.T, strict=True)
    if isinstance(metric, F1):
        each = [f1_score(y, p, zero_division=0) for y, p, _ in columns if any(y | p)]
    else:  # the curve is undefined if all labels are equal
        each = [roc_auc_score(y, s) for y, _, s in columns if 0 < np.sum(y) < len(y)]
    return float(np.mean(each)) if each else math.nan
