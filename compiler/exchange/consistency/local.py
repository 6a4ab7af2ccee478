"""Local SGD: each copy takes `every` steps alone, then the copies exchange parameters.

    at every H-th step:   d = mean of (a - x_i)
                          x_i <- outer(a, d)
                          a <- x_i

with the anchor a: the parameters after the last exchange. If the mean is exact and the
outer step is `average`, x_i <- mean of x_i needs no anchor. By default each copy keeps
its own optimizer state. If an outer axis exchanges in the same step, a is the result of
that exchange, so that the next displacement does not undo it. Copies with unequal data
drift apart on their own steps; a `correction` counters it at each of them.

Cost: one mean of the parameters every H steps; one copy of the parameters for a, and
the outer optimizer's state.
Special cases: `every = 1` with `average` and SGD inside is synchronous data
parallelism.

References: H. B. McMahan et al., arXiv 1602.05629, 2017 (federated averaging); S.
Stich, arXiv 1805.09767, 2018 (local SGD); A. Douillard et al., arXiv 2311.08105, 2023
(DiLoCo).
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import (
    DriftCorrection,
    Leaves,
    OptimizerStatePolicy,
    OuterOptimizer,
    Rule,
    State,
)

NO_CORRECTION = DriftCorrection(init=lambda params: (), equations=())


class LocalState(NamedTuple):
    """`anchor` is like the parameters, or None; the others are of their own forms."""

    anchor: Leaves | None
    outer: State
    correction: State = ()


def local(
    *,
    every: int,
    outer: OuterOptimizer,
    is_exact: bool,
    has_anchor: bool | None = None,
    optimizer_state: OptimizerStatePolicy = "keep",
    correction: DriftCorrection = NO_CORRECTION,
) -> Rule:
    """Returns the rule of local steps.

    Args:
        every: Steps between two exchanges.
        outer: The outer optimizer.
        is_exact: Whether the mean is exact, so that parameters themselves may be
            averaged; otherwise displacements are.
        has_anchor: Whether to keep an anchor that only a later phase of the run needs.
        optimizer_state: What happens to the optimizer's state at an exchange.
        correction: What copies with unequal data do at each step.
    """
    if is_exact and outer.is_mean and correction is NO_CORRECTION:
        return average_parameters(
            every=every, has_anchor=bool(has_anchor), optimizer_state=optimizer_state
        )

    def init(params: Leaves, mean: Leaves) -> LocalState:
        anchor = jax.tree.map(jnp.copy, params)
        return LocalState(anchor, outer.init(params), correction.init(params))

    def begin(params: Leaves, state: LocalState) -> LocalState:
        return LocalState(params, state.outer, correction.init(params))

    def contribute(params: Leaves, x: Leaves, state: LocalState) -> Leaves:
        displacements: Leaves = jax.tree.map(lambda a, x: a - x, state.anchor, params)
        return displacements

    def apply_mean(
        params: Leaves, displacements: Leaves, x: Leaves, state: LocalState
    ) -> tuple[Leaves, LocalState]:
        own = contribute(params, x, state)
        ahead = jax.tree.map(lambda d, own: d - own, displacements, own)
        learned = correction.learn(ahead, state.correction)
        params, outer_state = outer.step(state.anchor, displacements, state.outer)
        return params, LocalState(state.anchor, outer_state, learned)

    def reset_anchor(params: Leaves, state: LocalState) -> LocalState:
        return state._replace(anchor=params)

    gradient_hook, params_hook = correction.correct_gradients, correction.correct_params

    return Rule(
        subject="parameters",
        every=every,
        init=init,
        contribute=contribute,
        apply_mean=apply_mean,
        equations=(
            "d = mean[a - x]",
            *correction.equations,
            *outer.equations,
            "a <- x",
        ),
        begin=begin,
        reset_anchor=reset_anchor,
        optimizer_state=optimizer_state,
        correct_gradients=gradient_hook
        and (lambda gradients, x, state: gradient_hook(gradients, x, state.anchor)),
        correct_params=params_hook
        and (lambda params, state: params_hook(params, state.correction)),
    )


def average_parameters(
    *,
    every: int,
    has_anchor: bool = False,
    optimizer_state: OptimizerStatePolicy = "keep",
) -> Rule:
    """Returns the rule that replaces parameters by the mixer's result."""

    def init(params: Leaves, mean: Leaves) -> LocalState:
        return LocalState(jax.tree.map(jnp.copy, params) if has_anchor else None, ())

    def reset_anchor(params: Leaves, state: LocalState) -> LocalState:
        return LocalState(params, ()) if has_anchor else state

    def apply_mean(
        params: Leaves, mean: Leaves, x: Leaves, state: LocalState
    ) -> tuple[Leaves, LocalState]:
        return mean, state

    return Rule(
        subject="parameters",
        every=every,
        init=init,
        contribute=lambda params, x, state: params,
        apply_mean=apply_mean,
        equations=("x <- mean[x]",),
        begin=reset_anchor,
        reset_anchor=reset_anchor,
        optimizer_state=optimizer_state,
    )
