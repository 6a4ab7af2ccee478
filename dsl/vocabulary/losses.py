"""The built-in losses: the choices for `loss` in the `train` block.

    train { loss = cross_entropy(smoothing = 0.1) }

The losses are implemented in `runtime/core/tasks/`. Use `@diamond.loss` to register a
custom one.
"""

from dataclasses import replace

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg
from diamond.dsl.vocabulary.plugins import PluginLoss


@record
class CrossEntropy(Term):
    """Softmax cross entropy with integer class targets, in nats.

    The loss is a mean over the targets. With `weights` or `ignore`, it is a weighted
    mean, normalized by the total weight. The logged training loss includes the term of
    `z_loss` (Chowdhery et al., 2022), and the held-out loss does not. A student of
    `distill` trains without it.

    Example:
        >>> CrossEntropy(weights=[1.0, 2.5])
        CrossEntropy(weights=(1.0, 2.5), ignore=None, smoothing=0.0, z_loss=0.0)
    """

    weights: str | tuple[float, ...] | None = arg(
        "per-class weights; `balanced` gives all classes the same total weight",
        default=None,
        choices=("balanced",),
        minimum=0.0,
    )
    ignore: int | None = arg("target value to mask out, often -100", default=None)
    smoothing: float = arg(
        "label smoothing: probability mass spread uniformly over all classes",
        default=0.0,
        unit="ratio",
        minimum=0.0,
        exclusive_maximum=1.0,
    )
    z_loss: float = arg(
        "weight of the squared log of the softmax's normalizer, which keeps the logits "
        "from drifting; often 1e-4",
        default=0.0,
        minimum=0.0,
    )

    @property
    def is_weighted(self) -> bool:
        """Whether the loss is divided by a sum of weights, not by the batch size."""
        return self.weights is not None or self.ignore is not None


@record
class BinaryCrossEntropy(Term):
    """Mean sigmoid cross entropy, with one or more 0/1 labels per example."""


@record
class MeanSquaredError(Term):
    """Mean squared difference between outputs and targets."""


@record
class Huber(Term):
    """Huber loss for regression with outliers.

    The loss is `error**2 / 2` up to an absolute error of `delta`, and linear beyond it.
    """

    delta: float = arg(
        "error above which the loss is linear", default=1.0, exclusive_minimum=0.0
    )


Loss = CrossEntropy | BinaryCrossEntropy | MeanSquaredError | Huber | PluginLoss


def drop_z_loss(loss: Loss) -> Loss:
    """Returns the loss that evaluations report, which has no regularizing term."""
    return replace(loss, z_loss=0.0) if isinstance(loss, CrossEntropy) else loss


def has_numeric_targets(loss: Loss) -> bool:
    """Whether a loss takes one target value per output, rather than a class index.

    Example:
        >>> has_numeric_targets(Huber()), has_numeric_targets(CrossEntropy())
        (True, False)
    """
    return isinstance(loss, BinaryCrossEntropy | MeanSquaredError | Huber)


def may_have_classes(loss: Loss) -> bool:
    """Returns whether the targets of a loss can be classes."""
    return isinstance(loss, BinaryCrossEntropy) or not has_numeric_targets(loss)
