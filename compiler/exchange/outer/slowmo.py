"""SlowMo: slow momentum on the copies' mean displacement.

    b <- momentum b + d
    x <- a - lr b

with the anchor a, the parameters after the last exchange, and the displacement d = mean
(a - x_i). Here b has the units of the parameters. The paper divides d by the inner
learning rate and multiplies b by it again, which is the same while that rate is
constant.

Cost: none beyond the mean itself. Memory: one copy of the parameters for b.
Special cases: `slowmo(lr = 1, momentum = 0)` is `average`; with `lr = 1` it is `bmuf(lr
= 1, nesterov = false)` of the same momentum.

References: J. Wang et al., SlowMo: Improving Communication-Efficient Distributed SGD
with Slow Momentum, arXiv 1910.00643, 2019.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import OuterOptimizer, Tree, format_sum


class SlowMoState(NamedTuple):
    """State of the outer optimizer.

    Attributes:
        momentum: b, a tree like the parameters. The argument `momentum` is its factor.
    """

    momentum: Tree


def slowmo(*, lr: float = 1.0, momentum: float = 0.5) -> OuterOptimizer:
    """Returns the outer optimizer with slow momentum.

    Args:
        lr: Slow learning rate.
        momentum: Factor of b in each exchange, in 0 .. 1; the paper uses 0.4 to 0.8,
            the least for few copies.

    Example:
        >>> slowmo(lr=1.0, momentum=0.5).step(5.0, 2.0, SlowMoState(2.0))
        (2.0, SlowMoState(momentum=3.0))
    """

    def init(params: Tree) -> SlowMoState:
        return SlowMoState(jax.tree.map(jnp.zeros_like, params))

    def step(
        anchor: Tree, displacement: Tree, state: SlowMoState
    ) -> tuple[Tree, SlowMoState]:
        momenta = jax.tree.map(
            lambda b, d: momentum * b + d, state.momentum, displacement
        )
        params = jax.tree.map(lambda a, b: a - lr * b, anchor, momenta)
        return params, SlowMoState(momenta)

    equations = (
        f"b <- {format_sum((momentum, 'b'), (1, 'd'))}",
        f"x <- {format_sum((1, 'a'), (-lr, 'b'))}",
    )
    return OuterOptimizer(init, step, is_mean=False, equations=equations)
