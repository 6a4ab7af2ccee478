"""Converts the result of a served run to and from JSON.

The coordinator stores the result in its record, and tells it to the sites in a Finish
message. Each site checks it, and stores it too.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from diamond.runtime.base.storage.run_layout import RunDirectory, format_step_name
from diamond.runtime.core.training.evaluation.evaluations import LoggedMetrics
from diamond.runtime.core.training.result import TrainingResult
from diamond.runtime.failures import RunError, RunInterruptedError
from diamond.runtime.federation.messages.protocol import Evaluation, Finish

_FIELDS = "steps", "loss", "metrics", "steps_per_second", "best_step"


def encode_result(
    result: TrainingResult, evaluations: Mapping[int, LoggedMetrics]
) -> dict[str, Any]:
    """Returns a result with the evaluations by which its best step was chosen."""
    fields = {key: getattr(result, key) for key in _FIELDS}
    pairs = [[step, dict(metrics)] for step, metrics in sorted(evaluations.items())]
    return fields | {"evaluations": pairs, "sites": list(result.sites)}


def make_finish(result: Mapping[str, Any], history: str | None) -> Finish:
    """Returns what every site is told of a result, which omits the metrics by site."""
    values = {key: result[key] for key in _FIELDS}
    evaluations = [Evaluation(step, metrics) for step, metrics in result["evaluations"]]
    return Finish(**values, evaluations=evaluations, history=history)


def is_sound(finish: Finish) -> bool:
    """Returns whether a coordinator's result is safe to store and to print."""
    names = set(finish.metrics).union(*(x.metrics for x in finish.evaluations))
    are_steps_possible = (finish.best_step or 0) <= finish.steps < 2**31
    return are_steps_possible and all(name.isprintable() for name in names)


def get_model_step(result: Mapping[str, Any]) -> int:
    """Returns the step whose model is a run's result."""
    step: int = result["steps"] if result["best_step"] is None else result["best_step"]
    return step


def decode_result(value: Mapping[str, Any], run: RunDirectory) -> TrainingResult:
    """Inverts `encode_result`. The result names the latest checkpoint in `run`."""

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


def explain_missing_model(result: dict[str, Any], signals: Sequence[int]) -> Exception:
    """Returns the error of a coordinator that has a result, but not its model."""
    step = get_model_step(result)
    problem = f"training has ended, but the model of step {step:,} has not arrived here"
    if signals:
        return RunInterruptedError(
            f"stopped; {problem}, and the same command fetches the rest", signals[0]
        )
    advice = "serve again, and have each join with the run directory that has it"
    if step < result["steps"]:
        advice += "; if it is lost, leave out `keep` for the model of the last step"
    return RunError(
        f"{problem}: the sites that have it are away, or their policies have no room "
        f"to send it; {advice}"
    )
