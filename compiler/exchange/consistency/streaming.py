"""Streaming DiLoCo: exchanges fragments of the model at different steps.

    for each of P fragments, every H steps:
                          d = mean of (a - x_i)
    `delay` steps later:  a <- outer(a, d)
                          x_i <- merge x_i + (1 - merge) a
    or, with `progress = keep` and p_i the x_i at the time of sending:
                          x_i <- x_i + (1 - merge) (a - p_i)

with the anchor a: the fragment's outer parameters, which are equal on all copies even
if the copies differ. Two fragments are exchanged H/P steps apart. With a delay, the
exchange can overlap with the steps before its mean is applied.

Cost: as for `local`, but at most 1/P of it in a step; one copy of the parameters for a,
one for d with a delay, one for p with `progress = keep`, and the outer optimizer's
state.
Special cases: one fragment, no delay and no merging is `local`; `merge = 1` never moves
a copy.
Pitfalls: there is no step after which the copies are equal as a whole.

References: A. Douillard et al., Streaming DiLoCo with overlapping communication, arXiv
2501.18512, 2025. Its fragments are strided layers, as here; it advises a delay of
5 steps or fewer. S. Shen et al., Computation and communication decoupled SGD, arXiv
1906.12043, 2019, keeps the progress: there an exchange of the whole model is always in
flight.
"""

from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import (
    Leaves,
    OuterOptimizer,
    PendingMeans,
    Rule,
    State,
    format_sum,
)


class StreamingState(NamedTuple):
    """State of one fragment.

    Attributes:
        anchor: The outer parameters.
        moved: The mean displacement that is not applied yet; None without a delay.
        outer: The outer step's own state.
        sent: This copy's parameters at the time of sending; None where progress is not
            kept.
    """

    anchor: Leaves
    moved: Leaves | None
    outer: State
    sent: Leaves | None = None


def streaming(
    *,
    every: int,
    outer: OuterOptimizer,
    delay: int = 0,
    merge: float = 0.0,
    progress: Literal["merge", "keep"] = "merge",
) -> Rule:
    """Returns the rule of one fragment of the model.

    Args:
        every: Steps between two exchanges of the fragment.
        outer: The outer optimizer, which updates the anchor.
        delay: Steps from sending to merging.
        merge: Weight of the local value at merging, in 0 .. 1.
        progress: What happens to updates between sending and merging: `merge` weights
            them like the rest of the copy, and `keep` keeps them in full.

    Example:
        >>> from diamond.compiler.exchange.outer.average import average
        >>> rule = streaming(every=4, outer=average(), merge=0.5)
        >>> rule.apply_mean([1.0], [2.0], [], StreamingState([4.0], None, ()))
        ([1.5], StreamingState(anchor=[2.0], moved=None, outer=(), sent=None))
    """
    keeps_progress = progress == "keep" and delay > 0

    def init(params: Leaves, mean: Leaves) -> StreamingState:
        moved = jax.tree.map(jnp.zeros_like, params) if delay else None
        anchor = jax.tree.map(jnp.copy, params)
        sent = jax.tree.map(jnp.copy, params) if keeps_progress else None
        return StreamingState(anchor, moved, outer.init(params), sent)

    def contribute(params: Leaves, x: Leaves, state: StreamingState) -> Leaves:
        displacements: Leaves = jax.tree.map(lambda a, x: a - x, state.anchor, params)
        return displacements

    def merge_mean(
        params: Leaves, mean: Leaves, state: StreamingState
    ) -> tuple[Leaves, StreamingState]:
        # The anchor is the fragment's global value: it takes the outer step and equals
        # that of all copies, even if `merge` keeps the copies themselves apart.
        anchor, outer_state = outer.step(state.anchor, mean, state.outer)
        state = state._replace(anchor=anchor, outer=outer_state)
        if keeps_progress:
            # The copy moves by the distance from what it sent to the new anchor. Its
            # updates since then are not in the mean, and are kept.
            params = jax.tree.map(
                lambda x, a, sent: x + (1 - merge) * (a - sent),
                params,
                anchor,
                state.sent,
            )
            return params, state
        if merge == 0:
            return anchor, state
        params = jax.tree.map(lambda x, a: merge * x + (1 - merge) * a, params, anchor)
        return params, state

    def on_send(params: Leaves, state: StreamingState) -> StreamingState:
        return state._replace(sent=params) if keeps_progress else state

    def apply_mean(
        params: Leaves, mean: Leaves, x: Leaves, state: StreamingState
    ) -> tuple[Leaves, StreamingState]:
        if delay:
            # Only stored here: `merge_mean` applies it `delay` steps later, so that the
            # exchange can overlap with the steps between.
            return params, on_send(params, state)._replace(moved=mean)
        return merge_mean(params, mean, state)

    def detach(state: StreamingState) -> tuple[tuple[Leaves, ...], StreamingState]:
        assert state.moved is not None
        return (state.moved,), state._replace(moved=None)

    pending_means = PendingMeans(
        detach=detach,
        attach=lambda means, state: state._replace(moved=means[0]),
        apply_oldest=merge_mean,
        on_send=on_send,
    )
    return Rule(
        subject="parameters",
        every=every,
        init=init,
        contribute=contribute,
        apply_mean=apply_mean,
        equations=_equations(outer, delay, merge, keeps_progress),
        begin=lambda params, state: state._replace(anchor=params),
        pending_means=pending_means if delay else None,
        delay=delay,
    )


def _equations(
    outer: OuterOptimizer, delay: int, merge: float, keeps_progress: bool
) -> tuple[str, ...]:
    sends = ("d = mean[a - x]", *(["p = x"] if keeps_progress else []))
    when = "the next step" if delay == 1 else f"{delay} steps later"
    waits = (f"{when}, with this d:",) if delay else ()
    outer_step = tuple(line.replace("x <-", "a <-") for line in outer.equations)
    merged = (
        format_sum((1, "x"), (1 - merge, "(a - p)"))
        if keeps_progress
        else format_sum((merge, "x"), (1 - merge, "a"))
    )
    return (*sends, *waits, *outer_step, f"x <- {merged}")
