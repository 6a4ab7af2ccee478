"""Legality rule for the evaluation metrics listed in `train.metrics`.

The loss determines whether a model's outputs are class logits or regression values, and
therefore which metrics apply. The runtime calls `supports_loss` again for models that
are only supplied from Python.
"""

from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.finding import Finding, PathLabel
from diamond.dsl.vocabulary.metrics import (
    supports_loss,
)
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import METRICS, term_name


def check_metrics(scheme: Scheme) -> Iterator[Finding]:
    """Rejects metrics that the loss or the built-in model does not support."""
    loss, model = scheme.train.loss, scheme.model
    # A caller who supplies the model from Python may replace the loss as well.
    if model is None:
        return
    if isinstance(model, Transformer):
        # The logits of all held-out tokens would not fit into the host's memory.
        supported_names = ["perplexity"]
        subject = "`transformer`"
        label: PathLabel = (("model",), "the model")
    else:
        supported_names = [row.name for row in METRICS if supports_loss(row.term, loss)]
        subject = f"`{term_name(loss)}`"
        label = (("train", "loss"), "the loss")
    for index, metric in enumerate(scheme.train.metrics):
        if term_name(metric) not in supported_names:
            yield Finding(
                "D143",
                f"`{term_name(metric)}` cannot be combined with {subject}",
                ("train", "metrics", str(index)),
                expected=join_words(supported_names),
                labels=(label,),
            )
