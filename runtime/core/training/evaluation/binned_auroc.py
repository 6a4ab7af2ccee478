"""Computes the area under the ROC curve over sites that cannot share their examples.

The area depends on the order of all examples' scores, which no single *site*, or holder
of data, knows. So each site sends histograms of its scores, one for the positive and
one for the negative examples. The histograms' sums over all sites give the area, and a
bound on the error that the bins cause. `bins.py` makes sure that no count is small
enough to reveal an example.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np

from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, CrossEntropy
from diamond.runtime.core.tasks.targets import to_classes
from diamond.runtime.core.training.evaluation.bins import (
    NUM_SCORE_BINS,
    Array,
    bound_auroc,
    check_total,
    count_by_label,
)

# These are the edges of the bins, in log odds. The bins are finest near 0, which is a
# probability of one half. They widen towards the ends, but reach far enough to separate
# a probability of 1e-10 from one of 1e-11.
_EDGES = np.sinh(np.linspace(-4, 4, NUM_SCORE_BINS - 1))


class BinnedAuroc(NamedTuple):
    """Makes the histograms of one site's scores.

    Each count is 0 or at least `min_rows`, as the site's policy demands.
    """

    loss: CrossEntropy | BinaryCrossEntropy
    num_outputs: int
    min_rows: int

    @property
    def layout(self) -> tuple[str, tuple[int, ...]]:
        """The dtype and the shape of the counts, `[curves, 2, 2, bins]`.

        Each output of the model has an ROC curve. With two classes, both curves have
        the same area, so only one is counted. The second dim has two versions of each
        histogram, which count a pooled row in the lowest and in the highest bin that it
        may be in (`count_by_label`). The third is the label, negative or positive.
        """
        is_pair = isinstance(self.loss, CrossEntropy) and self.num_outputs == 2
        return "uint32", (1 if is_pair else self.num_outputs, 2, 2, NUM_SCORE_BINS)

    def mark_targets(self, targets: Array) -> Array:
        """Returns `[examples, outputs]`: 1 if positive, 0 if negative, -1 if ignored.

        Raises:
            DataError: If a class has some examples, but fewer than `min_rows`.
        """
        shape = len(targets), self.num_outputs
        if isinstance(self.loss, BinaryCrossEntropy):
            labels = 1 * (targets.reshape(shape) > 0.5)
        else:
            ignore = self.loss.ignore
            classes = np.asarray(to_classes(jnp.asarray(targets), shape, ignore))
            labels = 1 * (classes[:, None] == np.arange(self.num_outputs))
            labels[(classes < 0) | (classes == ignore)] = -1
        advice = "raise `held_out`, or remove `auroc`"
        for size in np.ravel([np.sum(labels == label, axis=0) for label in (0, 1)]):
            check_total(size, self.min_rows, "held-out examples of a class", advice)
        return np.asarray(labels)

    def tally(self, logits: Array, targets: Array) -> Array:
        """Returns the histograms of the scores, which the site sends to the others."""
        labels, (dtype, shape) = self.mark_targets(targets), self.layout
        scores = logits.reshape(labels.shape).astype(np.float64)
        # Each class is scored by its log odds against all other classes.
        if isinstance(self.loss, CrossEntropy):
            scores -= np.logaddexp.reduce(scores, axis=1, keepdims=True)
            with np.errstate(divide="ignore"):
                scores -= np.log(-np.expm1(scores))
        bins = np.searchsorted(_EDGES, scores)
        curves = range(shape[0])
        counts = [
            count_by_label(bins[:, k], labels[:, k], self.min_rows) for k in curves
        ]
        return np.array(counts, dtype)


def report_auroc(by_site: Sequence[Array]) -> dict[str, float]:
    """Returns the mean area under the curves, and a bound on its error.

    A curve is left out unless it has both positive and negative examples.
    """
    curves = np.array(by_site, np.float64).sum(axis=0) if by_site else ()
    areas = [bound_auroc(counts) for counts in curves if counts.sum(-1).all()]
    if not areas:
        return {}
    area, bound = np.mean(areas, axis=0).tolist()
    return {"auroc": area, "auroc_error_bound": bound}
