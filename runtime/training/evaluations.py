"""What the evaluations of a run decide: its best state, and whether it stops early."""

import math
from collections.abc import Container, Iterable, Mapping, Sequence

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.evaluation import Best, Patience, is_lower_better
from diamond.dsl.vocabulary.tables import term_name
from diamond.runtime.failures import InvalidSchemeError

Metrics = Mapping[str, float | None]


def check_metrics(terms: Iterable[Best | Patience], names: Sequence[str]) -> None:
    """Checks that evaluations have the metrics that terms compare.

    Raises:
        InvalidSchemeError: If they do not.
    """
    for term in terms:
        if term.metric not in names:
            raise InvalidSchemeError(
                f"`{term_name(term)}` cannot compare evaluations by `{term.metric}`: "
                f"those of this run have {join_words(names, 'and')}"
            )


def find_best(
    evaluations: Mapping[int, Metrics],
    term: Best | Patience,
    among: Container[int] | None = None,
) -> int | None:
    """Returns the step with the best value of a metric, or None without a finite one.

    Of equal ones it is that with the least loss, and then the last.

    Args:
        evaluations: Metrics by step.
        term: Names the metric, and says which values are better.
        among: The steps to choose from; None for all.

    Example:
        >>> find_best({5: {"loss": 0.3}, 10: {"loss": 0.2}, 15: {"loss": 0.4}}, Best())
        10
    """
    scores, losses = _list_scores(evaluations, term), _list_scores(evaluations, Best())
    return max(
        (step for step in scores if among is None or step in among),
        key=lambda step: (scores[step], losses.get(step, -math.inf), step),
        default=None,
    )


def _list_scores(
    evaluations: Mapping[int, Metrics], term: Best | Patience
) -> dict[int, float]:
    """Returns the finite values of a metric by step, negated if lower is better."""
    sign = -1 if is_lower_better(term) else 1
    values = {step: evaluations[step].get(term.metric) for step in sorted(evaluations)}
    return {
        step: sign * value
        for step, value in values.items()
        # A log that something else has written may hold anything.
        if isinstance(value, int | float) and math.isfinite(value)
    }


def should_stop_early(evaluations: Mapping[int, Metrics], term: Patience) -> bool:
    """Whether a metric has not improved for as many evaluations as a run waits.

    Example:
        >>> losses = {5: {"loss": 0.2}, 10: {"loss": 0.3}, 15: {"loss": 0.2}}
        >>> should_stop_early(losses, Patience(evaluations=2))
        True
    """
    scores = _list_scores(evaluations, term)
    # The first of equal ones, since a value that is reached again is no improvement.
    best = max(scores, key=scores.__getitem__, default=0)
    return sum(step > best for step in evaluations) >= term.evaluations
