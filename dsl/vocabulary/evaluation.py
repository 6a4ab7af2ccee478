"""Model selection: keeping the best checkpoint, early stopping and weight averaging.

These classes hold the arguments for three settings of the `train` block:

    train { keep = best(metric = accuracy); stop = patience; average = ema }

`Best` and `Patience` monitor a metric on the held-out data, which is computed every
`train.evaluate` steps.
"""

import re
from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg

# Where replicas may differ, evaluations report how far they are from their mean.
REPLICA_DISTANCE = "replica_distance"
# A metric of the replicas' own models has this before its name, as in `own_accuracy`.
OWN = "own_"
# These begin the names of its standard deviation over clients, and of its mean over the
# tenth of them for whom it is worst.
OWN_SPREAD = f"{OWN}spread_"
OWN_WORST_TENTH = f"{OWN}worst_tenth_"
# A user-defined loss can report metrics under any name, so the direction of improvement
# is inferred from how the name ends.
_ERROR_SUFFIXES = ("loss", "error", "error_rate", "perplexity", "cross_entropy")
# Abbreviations must match the entire last word, so that `power` does not match `wer`.
_ERROR_ABBREVIATIONS = ("mse", "rmse", "mae", "mape", "nll", "ppl", "wer", "cer")
# Higher is better if a name ends in one of these words, as in `top5_accuracy`.
_SCORE_WORDS = {
    *("accuracy", "acc", "f1", "auroc", "auc", "r2", "precision", "recall"),
    *("iou", "dice", "bleu", "rouge", "reward"),
}


def metric_arg() -> Any:
    """Declares the `metric` argument of a term that compares evaluations."""
    return arg(
        "name of an evaluation metric",
        default="loss",
        allows_bare_name=True,
        prints_bare_name=True,
    )


def better_arg() -> Any:
    """Declares the `better` argument of a term that compares evaluations."""
    return arg(
        "direction of improvement; needed unless the metric's name tells it",
        default=None,
        choices=("lower", "higher"),
    )


@record
class Best(Term):
    """Keeps the checkpoint with the best held-out metric.

    Lower is better if the metric's name ends in `loss`, `error`, `error_rate`,
    `perplexity` or `cross_entropy`, or in the word `mse`, `rmse`, `mae`, `mape`, `nll`,
    `ppl`, `wer` or `cer`. Higher is better if it begins with `neg_`, or ends in the
    word `accuracy`, `acc`, `f1`, `auroc`, `auc`, `r2`, `precision`, `recall`, `iou`,
    `dice`, `bleu`, `rouge` or `reward`. Any other metric needs `better`, which also
    overrides these rules.

    The loss of a named held-out text needs quotes, as in `metric = "web/loss"`.

    If you resume with another loss or other data, earlier scores no longer compare, so
    `keep` and `stop` forget them. A change of only `batch` or `augment` keeps them.

    Ties go to the lowest held-out loss, and then to the latest step.
    """

    metric: str = metric_arg()
    better: str | None = better_arg()


@record
class Patience(Term):
    """Stops training once a metric has not improved for several evaluations.

    Without a `keep`, the run keeps its best checkpoint by this metric as its result.

    Example:
        >>> stop = Patience(evaluations=3, metric="accuracy")
    """

    evaluations: int = arg("evaluations without improvement", default=5, minimum=1)
    metric: str = metric_arg()
    better: str | None = better_arg()
    result: str | None = arg(
        "the step that a run without `keep` ends with; by default the best",
        default=None,
        choices=("best", "last"),
    )


@record
class Ema(Term):
    """An exponential moving average of the parameters, updated after every step.

    The effective decay at step n is `min(decay, (1 + n) / (10 + n))`, so that the
    initial parameters do not dominate a short run.
    """

    decay: float = arg("decay rate", default=0.999, minimum=0.0, exclusive_maximum=1.0)


def is_lower_better(criterion: Best | Patience) -> bool:
    """Whether the monitored metric is minimized, judging by its name if unspecified.

    Other names are maximized. A run checks beforehand that it has no such name, with
    `has_direction`.

    Example:
        >>> is_lower_better(Best()), is_lower_better(Best(metric="accuracy"))
        (True, False)
        >>> is_lower_better(Best(metric="val_mse"))
        True
    """
    if criterion.better is not None:
        return criterion.better == "lower"
    if criterion.metric.startswith(OWN_SPREAD):
        return True
    name = criterion.metric.lower().removeprefix(OWN_WORST_TENTH).removeprefix(OWN)
    if name.endswith(_ERROR_SUFFIXES) or name == REPLICA_DISTANCE:
        return True
    words = name.split("_")
    is_negated = words[0] == "neg"  # E.g. `neg_mse`, which is a score.
    return words[-1] in _ERROR_ABBREVIATIONS and not is_negated


def has_direction(metric: str) -> bool:
    """Whether a metric's name tells if lower or higher values are better.

    Example:
        >>> [has_direction(name) for name in ("web/loss", "own_f1", "brier_score")]
        [True, True, False]
    """
    words = re.split("[_/]", metric.lower().removeprefix(OWN))
    is_score = words[0] == "neg" or words[-1] in _SCORE_WORDS
    return is_score or is_lower_better(Best(metric))
