"""Rules about the metrics of `train`: which losses and models they support."""

from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.finding import Finding, PartLabel
from diamond.dsl.vocabulary.losses import (
    BinaryCrossEntropy,
    CrossEntropy,
    Huber,
    Loss,
    MeanSquaredError,
)
from diamond.dsl.vocabulary.metrics import (
    F1,
    R2,
    Accuracy,
    Auroc,
    MeanAbsoluteError,
    Perplexity,
    TopKAccuracy,
)
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.plugins import PluginLoss
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import METRICS, term_name

CLASSES, NUMBERS = (CrossEntropy,), (MeanSquaredError, Huber)
LOSSES_BY_METRIC: dict[type, tuple[type, ...]] = {
    Accuracy: (*CLASSES, BinaryCrossEntropy),
    TopKAccuracy: CLASSES,
    F1: (*CLASSES, BinaryCrossEntropy),
    Auroc: (*CLASSES, BinaryCrossEntropy),
    Perplexity: CLASSES,
    MeanAbsoluteError: NUMBERS,
    R2: NUMBERS,
}


def supports_loss(metric: type, loss: Loss) -> bool:
    """Whether a metric can be computed from the outputs of a model with this loss.

    Example:
        >>> supports_loss(F1, CrossEntropy()), supports_loss(R2, CrossEntropy())
        (True, False)
    """
    return isinstance(loss, LOSSES_BY_METRIC[metric])


def check_metrics(scheme: Scheme) -> Iterator[Finding]:
    """Checks that metrics support the loss, unless Python code may replace it."""
    loss, model = scheme.train.loss, scheme.model
    if model is None or isinstance(loss, PluginLoss):
        return
    names = [row.name for row in METRICS if supports_loss(row.term, loss)]
    subject = f"`{term_name(loss)}`"
    label: PartLabel = (("train", "loss"), "the loss")
    if isinstance(model, Transformer):
        # The logits of all held-out tokens would not fit into the host's memory.
        names, subject = ["perplexity"], "`transformer`"
        label = (("model",), "the model")
    for index, metric in enumerate(scheme.train.metrics):
        if term_name(metric) not in names:
            yield Finding(
                "D143",
                f"`{term_name(metric)}` cannot be combined with {subject}",
                ("train", "metrics", str(index)),
                expected=join_words(names),
                labels=(label,),
            )
