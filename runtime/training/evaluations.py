"""Best-checkpoint selection and early stopping.

These implement the training options `keep = best(...)` and `stop = patience(...)`. Both
are pure functions of the evaluation history in the metrics log, so they need no
checkpointed state, and a resumed run or `diamondc status` reaches the same decision.
"""

import math
from collections.abc import Container, Mapping

from diamond.dsl.vocabulary.evaluation import Best, Patience, is_lower_better

# Non-finite values come back from the JSON log as None.
LoggedMetrics = Mapping[str, float | None]


def find_best_step(
    evaluations: Mapping[int, LoggedMetrics],
    criterion: Best | Patience,
    among: Container[int] | None = None,
) -> int | None:
    """Returns the step with the best metric, or None if no value is finite.

    Ties are broken by the lower loss, and then by the later step.

    Args:
        evaluations: Held-out metrics, keyed by step.
        criterion: The metric to compare, and whether lower or higher is better.
        among: Candidate steps, e.g. the steps with a checkpoint. None allows all.

    Example:
        >>> losses = {5: {"loss": 0.3}, 10: {"loss": 0.2}, 15: {"loss": 0.4}}
        >>> find_best_step(losses, Best())
        10
    """
    scores = _compute_scores(evaluations, criterion)
    loss_scores = _compute_scores(evaluations, Best())  # `Best` defaults to the loss.
    return max(
        (step for step in scores if among is None or step in among),
        key=lambda step: (scores[step], loss_scores.get(step, -math.inf), step),
        default=None,
    )


def _compute_scores(
    evaluations: Mapping[int, LoggedMetrics], criterion: Best | Patience
) -> dict[int, float]:
    """Returns a metric's finite values in step order, signed so higher is better."""
    sign = -1 if is_lower_better(criterion) else 1
    metric = criterion.metric
    values = {step: evaluations[step].get(metric) for step in sorted(evaluations)}
    return {
        step: sign * value
        for step, value in values.items()
        # The log may have been edited, so values can be of any type.
        if isinstance(value, int | float) and math.isfinite(value)
    }


def should_stop_early(
    evaluations: Mapping[int, LoggedMetrics], criterion: Patience
) -> bool:
    """Returns whether `criterion.evaluations` evaluations have passed since the best.

    Evaluations with a non-finite metric count as not improving, and those from before
    the metric was added do not count.

    Example:
        >>> losses = {5: {"loss": 0.2}, 10: {"loss": 0.3}, 15: {"loss": 0.2}}
        >>> should_stop_early(losses, Patience(evaluations=2))
        True
    """
    scores = _compute_scores(evaluations, criterion)
    # `max` returns the earliest of tied steps, so matching the best is no improvement.
    best_step = max(scores, key=lambda step: scores[step], default=0)
    later_steps = [
        step
        for step, metrics in evaluations.items()
        if step > best_step and criterion.metric in metrics
    ]
    return len(later_steps) >= criterion.evaluations
