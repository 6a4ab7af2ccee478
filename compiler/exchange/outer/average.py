"""Average: the copies become their mean.

    x <- a - d = mean x_i

with the anchor a, the parameters after the last exchange, and the displacement d = mean
(a - x_i).

Cost: none beyond the mean itself.
Special cases: with `every = 1` and SGD inside it is synchronous data parallelism.

References: H. B. McMahan et al., Communication-Efficient Learning of Deep Networks
from Decentralized Data, AISTATS 2017, arXiv 1602.05629 (federated averaging; here all
copies take part, each with the same weight); S. Stich, Local SGD Converges Fast and
Communicates Little, arXiv 1805.09767, 2018.
"""

import jax

from diamond.compiler.exchange.contract import OuterOptimizer, Tree


def average() -> OuterOptimizer:
    """Returns the outer optimizer that replaces the copies by their mean.

    Example:
        >>> average().step(5.0, 2.0, ())
        (3.0, ())
    """

    def step(
        anchor: Tree, displacement: Tree, state: tuple[()]
    ) -> tuple[Tree, tuple[()]]:
        return jax.tree.map(lambda a, d: a - d, anchor, displacement), state

    equations = ("x <- a - d",)
    return OuterOptimizer(lambda params: (), step, is_mean=True, equations=equations)
