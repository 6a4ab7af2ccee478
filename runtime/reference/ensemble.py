"""Ensembles: members train independently, and their predictions are combined.

average    log of the mean probability of each class; the mean of numbers
vote the class with most votes, ties to the smaller one; the loss is that of the average
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from diamond.compiler.step.task import PREDICTED, Task
from diamond.dsl.vocabulary import Ensemble
from diamond.runtime.reference.compute import cached_jit
from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Tree

Metrics = dict[str, NDArray[Any]]


def find_axis(axes: Sequence[ReplicaAxis]) -> ReplicaAxis | None:
    """Returns the axis of an ensemble, if there is one."""
    return next((axis for axis in axes if isinstance(axis.rules[0], Ensemble)), None)


def measure_ensemble(
    task: Task, models: Sequence[Tree], batch: Mapping[str, Any], term: Ensemble
) -> Metrics:
    """Returns the metrics of an ensemble, and the mean metrics of its members."""
    assert task.predictions is not None
    judge = cached_jit(task.predictions.output_metrics)
    note = cached_jit(task.predictions.model_metrics)
    outputs = _outputs(task, models, batch)
    pairs = zip(models, outputs, strict=True)
    member_metrics = [{**judge(y, batch), **note(model, batch)} for model, y in pairs]
    prediction = _log_mean(outputs) if task.predictions.are_logits else _mean(outputs)
    metrics = {k: np.asarray(v) for k, v in judge(prediction, batch).items()}
    if term.consolidation == "vote":
        votes = np.eye(outputs[0].shape[-1], dtype=outputs[0].dtype)[_winners(outputs)]
        metrics["accuracy"] = np.asarray(judge(votes, batch)["accuracy"])
    for name in member_metrics[0].keys() - {PREDICTED}:
        metrics[f"member_{name}"] = _mean([m[name] for m in member_metrics])
    return metrics


def predict_ensemble(
    task: Task, models: Sequence[Tree], batch: Mapping[str, Any]
) -> NDArray[Any]:
    """Returns the logarithm of the mean probability of each class."""
    return _log_mean(_outputs(task, models, batch))


def _outputs(
    task: Task, models: Sequence[Tree], batch: Mapping[str, Any]
) -> list[NDArray[Any]]:
    assert task.predictions is not None
    predict = cached_jit(task.predictions.predict)
    return [np.asarray(predict(model, batch)) for model in models]


def _mean(values: Sequence[Any]) -> NDArray[Any]:
    return np.asarray(np.mean([np.asarray(value) for value in values], axis=0))


def _log_mean(logits: Sequence[NDArray[Any]]) -> NDArray[Any]:
    shifted = [x - x.max(axis=-1, keepdims=True) for x in logits]
    exponentials = [np.exp(x) for x in shifted]
    probabilities = [x / x.sum(axis=-1, keepdims=True) for x in exponentials]
    return np.asarray(np.log(_mean(probabilities)))


def _winners(logits: Sequence[NDArray[Any]]) -> NDArray[Any]:
    votes = np.array([c.argmax(axis=-1) for c in logits])
    classes = range(logits[0].shape[-1])
    counts = np.stack([(votes == c).sum(axis=0) for c in classes], axis=-1)
    return np.asarray(counts.argmax(axis=-1))
