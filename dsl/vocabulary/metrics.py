"""Evaluation metrics: the choices for `metrics` in the `train` block.

    train { metrics = [f1, top_k_accuracy(k = 3)] }

Metrics are computed on the held-out data and reported alongside the loss. These classes
only select a metric. `runtime/core/tasks/metrics.py` implements them, and a metric that
does not match the loss is rejected when the configuration is checked.
"""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg
from diamond.dsl.vocabulary.losses import (
    BinaryCrossEntropy,
    CrossEntropy,
    Huber,
    Loss,
    MeanSquaredError,
)


@record
class Accuracy(Term):
    """Fraction of correct predictions. Requires a classification loss."""


@record
class TopKAccuracy(Term):
    """Fraction of examples whose class is among the `k` most probable.

    Requires `cross_entropy`.

    Example:
        >>> from diamond.dsl.vocabulary import Train
        >>> train = Train(metrics=(TopKAccuracy(k=3), F1()))
    """

    k: int = arg("number of top-ranked classes", default=5, minimum=1)


@record
class F1(Term):
    """F1 score: the harmonic mean of precision and recall, averaged over classes."""


@record
class Auroc(Term):
    """One-vs-rest area under the ROC curve, averaged over classes.

    Where sites keep their data, each site sorts its scores into 512 bins, and counts
    the rows of each class in each bin. It merges neighbouring bins until no count is
    below its policy's `rows`. The result's `auroc_error_bound` says how far the exact
    area can be from the reported one.
    """


@record
class Perplexity(Term):
    """Exponential of the cross entropy. Requires `cross_entropy`.

    Perplexity is computed without label smoothing and class weights, but with a loss of
    your own it is the exponential of that loss.
    """


@record
class MeanAbsoluteError(Term):
    """Mean absolute difference between outputs and targets, for regression."""


@record
class R2(Term):
    """Coefficient of determination: the fraction of target variance explained."""


Metric = Accuracy | TopKAccuracy | F1 | Auroc | Perplexity | MeanAbsoluteError | R2


LOSSES_BY_METRIC: dict[type, tuple[type, ...]] = {
    Accuracy: (CrossEntropy, BinaryCrossEntropy),
    TopKAccuracy: (CrossEntropy,),
    F1: (CrossEntropy, BinaryCrossEntropy),
    Auroc: (CrossEntropy, BinaryCrossEntropy),
    Perplexity: (CrossEntropy,),
    MeanAbsoluteError: (MeanSquaredError, Huber),
    R2: (MeanSquaredError, Huber),
}


def supports_loss(metric: type, loss: Loss) -> bool:
    """Whether a metric class applies to the outputs of a model trained with `loss`.

    Example:
        >>> supports_loss(F1, CrossEntropy()), supports_loss(R2, CrossEntropy())
        (True, False)
    """
    return isinstance(loss, LOSSES_BY_METRIC[metric])
