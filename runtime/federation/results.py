"""The result of a served run as JSON, which is stored and sent to the sites."""

import math
from collections.abc import Mapping
from typing import Any

from diamond.runtime.federation.protocol import is_count, is_finite
from diamond.runtime.storage.run_layout import RunDirectory, format_step_name
from diamond.runtime.training.evaluation.evaluations import LoggedMetrics
from diamond.runtime.training.result import TrainingResult

# What every site is told, which excludes the metrics of other sites.
RESULT_KEYS = (
    "steps",
    "loss",
    "metrics",
    "steps_per_second",
    "best_step",
    "evaluations",
)


def encode_result(
    result: TrainingResult, evaluations: Mapping[int, LoggedMetrics]
) -> dict[str, Any]:
    """Returns a result with the evaluations by which its best step was chosen."""
    fields = {key: getattr(result, key) for key in RESULT_KEYS if key != "evaluations"}
    pairs = [[step, dict(metrics)] for step, metrics in sorted(evaluations.items())]
    return fields | {"evaluations": pairs, "sites": list(result.sites)}


def is_result(value: Mapping[str, Any]) -> bool:
    """Returns whether a coordinator's result is safe to store and to print."""

    def is_number(x: Any) -> bool:
        return x is None or type(x) is float or is_finite(x)

    def are_metrics(metrics: Any) -> bool:
        return all(name.isprintable() and is_number(x) for name, x in metrics.items())

    try:
        return (
            is_count(value["steps"], 2**31 - 1)
            and (
                value["best_step"] is None
                or is_count(value["best_step"], value["steps"])
            )
            and all(map(is_number, (value["loss"], value["steps_per_second"])))
            and are_metrics(value["metrics"])
            and all(
                is_count(step) and are_metrics(x) for step, x in value["evaluations"]
            )
        )
    except (TypeError, ValueError, KeyError, AttributeError):
        return False


def get_model_step(result: Mapping[str, Any]) -> int:
    """Returns the step whose model is a run's result."""
    step: int = result["steps"] if result["best_step"] is None else result["best_step"]
    return step


def decode_result(value: Mapping[str, Any], run: RunDirectory) -> TrainingResult:
    """Inverts `encode_result`, for the directory that has the model."""

    def to_floats(metrics: LoggedMetrics) -> dict[str, float]:
        return {name: math.nan if x is None else x for name, x in metrics.items()}

    step = max(run.list_saved_steps(), default=get_model_step(value))
    return TrainingResult(
        steps=value["steps"],
        loss=value["loss"],
        metrics=to_floats(value["metrics"]),
        steps_per_second=value["steps_per_second"],
        checkpoint=run.checkpoints / format_step_name(step),
        best_step=value["best_step"],
        best_metrics=to_floats(dict(value["evaluations"]).get(value["best_step"], {})),
        sites=tuple(map(to_floats, value.get("sites", ()))),
    )
