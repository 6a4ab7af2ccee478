"""Metrics of the held-out examples, in addition to the loss."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg


@record
class Accuracy(Term):
    """Share of correct predictions."""


@record
class TopKAccuracy(Term):
    """Share of examples whose class is among the `k` most probable ones."""

    k: int = arg("number of classes", default=5, minimum=1)


@record
class F1(Term):
    """F1, the harmonic mean of precision and recall, averaged over the classes."""


@record
class Auroc(Term):
    """Area under the ROC curve of each class against the rest, averaged."""


@record
class Perplexity(Term):
    """Exponential of the cross entropy."""


@record
class MeanAbsoluteError(Term):
    """Mean absolute difference between outputs and targets."""


@record
class R2(Term):
    """Share of the targets' variance that the outputs explain."""


Metric = Accuracy | TopKAccuracy | F1 | Auroc | Perplexity | MeanAbsoluteError | R2
