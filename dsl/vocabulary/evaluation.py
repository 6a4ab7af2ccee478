"""What evaluations decide: which checkpoint a run keeps, and when it stops."""

from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg

LOWER, HIGHER = "lower", "higher"


def metric_argument() -> Any:
    """Returns the field `metric` of terms that compare evaluations."""
    return arg(
        "name of the metric, as the run reports it", default="loss", identifier=True
    )


def better_argument() -> Any:
    """Returns the field `better` of terms that compare evaluations."""
    return arg(
        "which values are better; by default `lower` for a loss, an error and "
        "perplexity, and `higher` for any other metric",
        default=None,
        choices=(LOWER, HIGHER),
    )


@record
class Best(Term):
    """The checkpoint with the best metric of the held-out examples."""

    metric: str = metric_argument()
    better: str | None = better_argument()


@record
class Patience(Term):
    """Stops the run when a metric has not improved for some evaluations."""

    evaluations: int = arg("evaluations without a better value", default=5, minimum=1)
    metric: str = metric_argument()
    better: str | None = better_argument()


@record
class Ema(Term):
    """An exponential moving average of the parameters, one step after another."""

    decay: float = arg(
        "weight of the average so far, against that of the new parameters; it is lower "
        "in the first steps",
        default=0.999,
        minimum=0.0,
        exclusive_maximum=1.0,
    )


def is_lower_better(term: Best | Patience) -> bool:
    """Whether lower values of a term's metric are better.

    Example:
        >>> is_lower_better(Best()), is_lower_better(Best(metric="accuracy"))
        (True, False)
    """
    if term.better is not None:
        return term.better == LOWER
    return term.metric.endswith(("loss", "error", "perplexity"))
