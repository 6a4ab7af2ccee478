"""Proximal term: a penalty on the distance that a copy moves between two exchanges.

    before each update:   g_i <- g_i + mu (x_i - a)

with a the parameters after the last exchange: the gradient of the copy's own loss plus
(mu/2) |x_i - a|^2.

Cost: no message; one copy of the parameters for a.
Special cases: `mu = 0` is `local` without a correction.
Pitfalls: a large mu also slows down what the copies have in common.

References: T. Li et al., Federated Optimization in Heterogeneous Networks, arXiv
1812.06127, 2018 (FedProx).
"""

import jax

from diamond.compiler.exchange.contract import DriftCorrection, Leaves


def proximal(*, mu: float = 0.01) -> DriftCorrection:
    """Returns the correction by a penalty on the distance from the last exchange.

    Args:
        mu: Weight of the penalty.

    Example:
        >>> correction = proximal(mu=0.5)
        >>> correction.correct_gradients([1.0], [4.0], [2.0])
        [2.0]
    """

    def correct_gradients(gradients: Leaves, x: Leaves, anchor: Leaves) -> Leaves:
        corrected: Leaves = jax.tree.map(
            lambda g, x, a: g + mu * (x - a), gradients, x, anchor
        )
        return corrected

    return DriftCorrection(
        init=lambda params: (),
        equations=(f"each step: g <- g + {mu:g} (x - a) before the optimizer",),
        correct_gradients=correct_gradients,
    )
