"""Nesterov: an outer momentum step on the copies' mean displacement (DiLoCo).

    b <- momentum b + d
    x <- a - lr (d + momentum b)

with the anchor a, the parameters after the last exchange, and the displacement d = mean
(a - x_i),
old minus new, like a gradient.

Cost: none beyond the mean itself. Memory: one copy of the parameters for b.
Special cases: `nesterov(lr = 1, momentum = 0)` is `average`.

References: A. Douillard et al., DiLoCo: Distributed Low-Communication Training of
Language Models, arXiv 2311.08105, 2023; defaults lr 0.7, momentum 0.9.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import OuterOptimizer, Tree, format_sum


class NesterovState(NamedTuple):
    """`momentum` is like the parameters."""

    momentum: Tree


def nesterov(*, lr: float = 0.7, momentum: float = 0.9) -> OuterOptimizer:
    """Returns the outer optimizer of DiLoCo.

    Args:
        lr: Outer learning rate.
        momentum: Outer momentum, in 0 .. 1.

    Example:
        >>> outer = nesterov(lr=1.0, momentum=0.5)
        >>> outer.step(5.0, 2.0, NesterovState(0.0))
        (2.0, NesterovState(momentum=2.0))
    """

    def init(params: Tree) -> NesterovState:
        return NesterovState(jax.tree.map(jnp.zeros_like, params))

    def step(
        anchor: Tree, displacement: Tree, state: NesterovState
    ) -> tuple[Tree, NesterovState]:
        momenta = jax.tree.map(
            lambda b, d: momentum * b + d, state.momentum, displacement
        )
        params = jax.tree.map(
            lambda a, d, b: a - lr * (d + momentum * b), anchor, displacement, momenta
        )
        return params, NesterovState(momenta)

    update = format_sum((1, "d"), (momentum, "b"))
    update = f"({update})" if momentum else update
    equations = (
        f"b <- {format_sum((momentum, 'b'), (1, 'd'))}",
        f"x <- {format_sum((1, 'a'), (-lr, update))}",
    )
    return OuterOptimizer(init, step, is_mean=False, equations=equations)
