"""Selects a run's best checkpoint, and decides when the run stops early.

The setting `keep = best(...)` keeps the checkpoint with the best held-out metric, and
`stop = patience(...)` ends a run whose metric has stopped improving. Both decisions are
pure functions of the evaluation history in the metrics log, so they need no
checkpointed state, and a resumed run or `diamondc status` reaches the same decision.
"""

import math
from collections.abc import Iterable, Mapping

from diamond.dsl.vocabulary.evaluation import Best, Patience, is_lower_better

# Non-finite values come back from the JSON log as None.
LoggedMetrics = Mapping[str, float | None]


def find_best_step(
    evaluations: Mapping[int, LoggedMetrics],
    criterion: Best | Patience,
    among: Iterable[int] | None = None,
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
    steps = evaluations if among is None else (x for x in among if x in evaluations)
    ranks = (
        # The second entry breaks ties by the loss, which is the default metric of
        # `Best`.
        (_score(evaluations[step], criterion), _score(evaluations[step], Best()), step)
        for step in steps
    )
    score, _, step = max(ranks, default=(-math.inf, 0, 0))
    return step if score > -math.inf else None


def _score(metrics: LoggedMetrics, criterion: Best | Patience) -> float:
    """Returns a metric, signed so that higher is better, or -inf if not finite."""
    value = metrics.get(criterion.metric)
    # The log may have been edited, so values can be of any type.
    if not (isinstance(value, int | float) and math.isfinite(value)):
        return -math.inf
    return -value if is_lower_better(criterion) else value


class Plateau:
    """Counts the evaluations since the best one, as they are added one by one.

    Attributes:
        length: The number of evaluations that have the metric and follow the best.
        last_step: The step of the latest evaluation, or -1.
    """

    def __init__(
        self, evaluations: Mapping[int, LoggedMetrics], criterion: Patience
    ) -> None:
        self._criterion, self._best_score = criterion, -math.inf
        self.length, self.last_step = 0, -1
        for step in sorted(evaluations):
            self.add(step, evaluations[step])

    def add(self, step: int, metrics: LoggedMetrics) -> None:
        """Counts an evaluation whose step lies after `last_step`."""
        self.last_step = step
        # A score that only equals the best is no improvement, so the count goes on.
        if (score := _score(metrics, self._criterion)) > self._best_score:
            self._best_score, self.length = score, 0
        elif step > 0 and self._criterion.metric in metrics:
            self.length += 1


def should_stop_early(
    evaluations: Mapping[int, LoggedMetrics], criterion: Patience
) -> bool:
    """Returns whether `criterion.evaluations` evaluations have passed since the best.

    Evaluations with a non-finite metric count as not improving, and those that lack the
    metric, because a resumed run added it to the scheme only later, do not count.

    Example:
        >>> losses = {5: {"loss": 0.2}, 10: {"loss": 0.3}, 15: {"loss": 0.2}}
        >>> should_stop_early(losses, Patience(evaluations=2))
        True
    """
    return Plateau(evaluations, criterion).length >= criterion.evaluations
