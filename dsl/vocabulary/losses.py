"""The built-in losses."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg
from diamond.dsl.vocabulary.plugins import PluginLoss


@record
class CrossEntropy(Term):
    """Mean negative log-likelihood of the target classes, in nats."""

    weights: str | tuple[float, ...] | None = arg(
        "weight of the examples of each class; `balanced` gives all classes the same "
        "total weight",
        default=None,
        choices=("balanced",),
        minimum=0.0,
    )
    ignore: int | None = arg(
        "targets with this value are ignored, often -100", default=None
    )
    smoothing: float = arg(
        "share of the target's probability that is spread evenly over all classes",
        default=0.0,
        unit="ratio",
        minimum=0.0,
        exclusive_maximum=1.0,
    )

    @property
    def has_weight(self) -> bool:
        """Whether the loss is divided by a sum of weights, not by the batch size."""
        return self.weights is not None or self.ignore is not None


@record
class BinaryCrossEntropy(Term):
    """Mean negative log-likelihood of labels 0 and 1, one or several per example."""


@record
class MeanSquaredError(Term):
    """Mean squared difference between outputs and targets."""


@record
class Huber(Term):
    """Half the squared difference, but linear above `delta`, for data with outliers."""

    delta: float = arg(
        "difference above which the loss is linear",
        default=1.0,
        exclusive_minimum=0.0,
    )


Loss = CrossEntropy | BinaryCrossEntropy | MeanSquaredError | Huber | PluginLoss
