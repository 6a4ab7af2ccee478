"""Evaluates ensembles for the reference engine.

The members of an ensemble are models that train independently along one mesh axis.
Their predictions are combined, never their weights. The `consolidation` setting selects
how:

    average  the log of the mean class probability, or the mean output for regression
    vote     the class that most members predict
"""

from collections.abc import Sequence
from operator import itemgetter
from typing import Any

import jax
import numpy as np

from diamond.compiler.step.task import PREDICTED, Task
from diamond.dsl.vocabulary import Ensemble
from diamond.runtime.core.reference.batches import Batch
from diamond.runtime.core.reference.jax_ops import as_numpy, cached_jit, is_floating
from diamond.runtime.core.reference.vectors import Array, Tree


def measure_ensemble(
    task: Task, config: Ensemble, models: Sequence[Tree], batch: Batch
) -> dict[str, Array]:
    """Computes the per-example metrics of the combined prediction.

    Args:
        task: The model and loss as pure functions. `task.predictions` must be set.
        config: Ensemble settings from the scheme.
        models: Each member's parameters.
        batch: Examples to evaluate on.

    Returns:
        Arrays with a leading dim of examples, by metric name. For comparison,
        `member_<name>` is the mean of the individual members' metric.
    """
    assert task.predictions is not None
    measure_output = cached_jit(task.predictions.output_metrics)
    measure_model = cached_jit(task.predictions.model_metrics)
    outputs = _predict_members(task, models, batch)
    are_logits = task.predictions.are_logits
    prediction = jax.tree.map(_average_logits if are_logits else _average, outputs)
    metrics: dict[str, Array] = as_numpy(measure_output(prediction, batch))

    if config.consolidation == "vote":
        # A vote yields no probabilities, so only the accuracy is replaced. `argmax`
        # breaks ties in favor of the lower class index.
        one_hot = np.eye(outputs.shape[-1], dtype=outputs.dtype)
        votes = one_hot[outputs.argmax(axis=-1)].sum(axis=0)  # [examples, ..., classes]
        winners = one_hot[votes.argmax(axis=-1)]
        metrics["accuracy"] = np.asarray(measure_output(winners, batch)["accuracy"])

    member_metrics = [
        measure_output(jax.tree.map(itemgetter(i), outputs), batch)
        | measure_model(model, batch)
        for i, model in enumerate(models)
    ]
    for name in member_metrics[0]:
        if name != PREDICTED:  # Raw predictions rather than a metric.
            values = [member[name] for member in member_metrics]
            metrics[f"member_{name}"] = np.mean(values, axis=0)
    return metrics


def predict_ensemble(task: Task, models: Sequence[Tree], batch: Batch) -> Array:
    """Returns log mean probabilities `[examples, ..., classes]`, for distillation."""
    return _average_logits(_predict_members(task, models, batch))


def _predict_members(task: Task, models: Sequence[Tree], batch: Batch) -> Any:
    """Returns the members' outputs, stacked as `[members, examples, ...]`."""
    assert task.predictions is not None
    predict = cached_jit(task.predictions.predict)
    outputs = [predict(model, batch) for model in models]
    return jax.tree.map(lambda *members: np.stack(members), *outputs)


def _average(outputs: Array) -> Any:
    """Averages floats over members. Masks and indices are those of the first."""
    return outputs.mean(axis=0) if is_floating(outputs) else outputs[0]


def _average_logits(logits: Array) -> Array:
    """Averages `[members, ..., classes]` logits over members, in probability space."""
    # Subtracting the maximum keeps `exp` from overflowing.
    weights = np.exp(logits - logits.max(axis=-1, keepdims=True))
    probabilities = weights / weights.sum(axis=-1, keepdims=True)
    return np.asarray(np.log(probabilities.mean(axis=0)))
