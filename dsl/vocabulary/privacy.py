"""Differential privacy for each example: the choice for `privacy` in `train`.

    train { privacy = private(epsilon = 3, delta = 1e-5, clip = 1) }

`compiler/step/privacy/private.py` clips and adds noise. `runtime/privacy/` draws the
samples, calibrates the noise and keeps the budget.
"""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg


@record
class Private(Term):
    """Trains with (epsilon, delta)-differential privacy, by DP-SGD.

    Each step takes a secret random sample whose expected size is the data's `batch`,
    clips the gradient of every example, and adds Gaussian noise to their sum.

    In a very short run, a given row may be unlikely to be sampled at all. If that
    probability is below ten times `delta`, Diamond lowers `delta` to a tenth of the
    probability, and adds the noise for that.

    The noise allows for a few spare steps, which restarts use up. To lose none of them,
    a run waits for each checkpoint to be written. If a stop signal arrives while the
    training step is being compiled, the run waits for that too.

    An example's loss is that of a batch of this example alone, and for a `diamond.Mean`
    it is the numerator. A gradient that is not finite silently counts as zero.

    Example:
        >>> Private(epsilon=3).delta
        1e-05
    """

    epsilon: float = arg(
        "privacy loss of the whole run; less is more private",
        minimum=0.01,
        maximum=100.0,
    )
    delta: float = arg(
        "probability with which `epsilon` may fail; keep it below 1 / rows",
        default=1e-5,
        minimum=1e-12,
        maximum=0.01,
    )
    clip: float = arg(
        "maximum norm of one example's gradient", default=1.0, exclusive_minimum=0.0
    )
