"""SCAFFOLD: each copy removes the drift that it showed before the last exchange.

    after each step:      x_i <- x_i - h_i
    at every H-th step:   h_i <- h_i + (x_i - mean of x_i) / H

with h = 0 at first. At the optimum of all data, a copy with unequal data would be
pulled away by its own gradients. There h_i is what its optimizer does in a step on
average, so that the copy stays.

Cost: no message beside the mean that `local` forms; one copy of the parameters for h,
and one for the anchor.
Special cases: with SGD at a constant learning rate e, h_i = e (c - c_i) with the
control variates c and c_i of the paper's option II, where all members take part.
Pitfalls: where the learning rate falls fast, h is too large until the next exchange.

References: S. P. Karimireddy et al., SCAFFOLD: Stochastic Controlled Averaging for
Federated Learning, arXiv 1910.06378, 2020. There c_i is subtracted from gradients, and
is exchanged beside the parameters. Here parameters are corrected: this works for any
optimizer, and h follows from the mean that the members have already.
"""

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import DriftCorrection, Leaves


def scaffold(*, every: int) -> DriftCorrection:
    """Returns the correction by the drift before the last exchange.

    Args:
        every: Steps between two exchanges.

    Example:
        >>> correction = scaffold(every=10)
        >>> correction.learn([5.0], [0.5])
        [1.0]
    """

    def correct_params(params: Leaves, drift: Leaves) -> Leaves:
        corrected: Leaves = jax.tree.map(lambda x, h: x - h, params, drift)
        return corrected

    def learn(ahead: Leaves, drift: Leaves) -> Leaves:
        learned: Leaves = jax.tree.map(lambda d, h: h + d * (1 / every), ahead, drift)
        return learned

    return DriftCorrection(
        init=lambda params: jax.tree.map(jnp.zeros_like, params),
        equations=("each step: x <- x - h", f"h <- h + (d - (a - x))/{every}"),
        correct_params=correct_params,
        learn=learn,
    )
