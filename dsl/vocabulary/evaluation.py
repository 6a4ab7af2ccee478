"""Model selection: keeping the best checkpoint, early stopping and weight averaging.

These classes hold the arguments for three settings of the `train` block:

    train { keep = best(metric = accuracy); stop = patience; average = ema }

`Best` and `Patience` monitor a metric on the held-out data, which is computed every
`train.evaluate` steps.
"""

from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg

LOWER, HIGHER = "lower", "higher"


def _metric() -> Any:
    """Declares the `metric` argument of `Best` and `Patience`."""
    return arg("name of an evaluation metric", default="loss", identifier=True)


def _better() -> Any:
    """Declares the `better` argument of `Best` and `Patience`."""
    return arg(
        "direction of improvement; defaults to `lower` for losses, errors and "
        "perplexity, and `higher` otherwise",
        default=None,
        choices=(LOWER, HIGHER),
    )


@record
class Best(Term):
    """Keeps the checkpoint with the best held-out metric."""

    metric: str = _metric()
    better: str | None = _better()


@record
class Patience(Term):
    """Stops training once a metric has not improved for several evaluations.

    Example:
        >>> stop = Patience(evaluations=3, metric="accuracy")
    """

    evaluations: int = arg("evaluations without improvement", default=5, minimum=1)
    metric: str = _metric()
    better: str | None = _better()


@record
class Ema(Term):
    """An exponential moving average of the parameters, updated after every step.

    The effective decay at step n is `min(decay, (1 + n) / (10 + n))`, so that the
    initial parameters do not dominate a short run.
    """

    decay: float = arg(
        "decay rate",
        default=0.999,
        minimum=0.0,
        exclusive_maximum=1.0,
    )


def is_lower_better(term: Best | Patience) -> bool:
    """Whether the monitored metric is minimized, judging by its name if unspecified.

    Example:
        >>> is_lower_better(Best()), is_lower_better(Best(metric="accuracy"))
        (True, False)
    """
    if term.better is not None:
        return term.better == LOWER
    return term.metric.endswith(("loss", "error", "perplexity"))
