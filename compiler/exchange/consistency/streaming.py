"""Streaming DiLoCo: exchanges fragments of the model at staggered steps.

This is local SGD with lower peak bandwidth. The parameters are split into P fragments,
which are exchanged H/P steps apart. Each fragment has an *anchor* a, its global value,
which is identical on all replicas even if their parameters x_i differ:

    for each of P fragments, every H steps:
                          d = mean of (a - x_i)
    `delay` steps later:  a <- outer(a, d)
                          x_i <- merge x_i + (1 - merge) a
    or, with `progress = keep` and p_i the x_i at the time of sending:
                          x_i <- x_i + (1 - merge) (a - p_i)

With a delay, communication can overlap with the steps before the mean is applied. A
delay of H or more gives [queued rounds](queued.md).

With `unsent = keep`, this merge applies only where d is not 0, that is, to the
parameters that some replica sent. Elsewhere x_i follows the outer step, if that has
momentum, and otherwise stays. A sparse codec then needs no residual: what nobody sent
remains in a - x_i, and the replica trains on with it instead of waiting for its turn.
Where another replica's value arrives, its own is dropped, and so is any rounding error.

Cost: the same traffic as `local`, but at most 1/P of it in any step. Memory: one copy
of the parameters for a, one for d if there is a delay, one for p with
`progress = keep`, and the outer optimizer's state.

Special cases: one fragment with no delay and `merge = 0` is `local`. With `merge = 1`
the replicas train independently.

Pitfalls: the replicas never agree on all fragments at the same step.

References: A. Douillard et al., Streaming DiLoCo with overlapping communication, arXiv
2501.18512, 2025, which also uses strided layers as fragments and recommends a delay of
at most 5 steps. S. Shen et al., Computation and communication decoupled SGD, arXiv
1906.12043, 2019, for `progress = keep`, with the full model always in flight.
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
    map_leaves,
)
from diamond.compiler.exchange.equations import format_sum


class StreamingState(NamedTuple):
    """Per-replica state of one fragment.

    Attributes:
        anchor: Global parameters a of the fragment.
        pending_mean: Pending mean displacement d, or None without a delay.
        outer: State of the outer optimizer.
        snapshot: Parameters p at send time, or None unless local progress is kept.
    """

    anchor: Leaves
    pending_mean: Leaves | None
    outer: State
    snapshot: Leaves | None = None


def streaming(
    *,
    every: int,
    outer: OuterOptimizer,
    delay: int = 0,
    merge: float = 0.0,
    progress: Literal["merge", "keep"] = "merge",
    unsent: Literal["reset", "keep"] = "reset",
) -> Rule:
    """Returns the consistency rule for one fragment of the model.

    Args:
        every: Number of steps H between exchanges of this fragment.
        outer: Optimizer that applies the mean displacement to the anchor.
        delay: Number of steps between sending and merging.
        merge: Weight of the local parameters in the merge, in [0, 1].
        progress: Treatment of local updates made during the delay. "merge" weights them
            like the rest of the local parameters, and "keep" preserves them in full.
        unsent: Whether parameters whose mean displacement is 0 are "reset" to the
            anchor like the others, or "keep" their distance from it.

    Example:
        >>> from diamond.compiler.exchange.outer.average import average
        >>> rule = streaming(every=4, outer=average(), merge=0.5)
        >>> state = StreamingState(anchor=[4.0], pending_mean=None, outer=())
        >>> params, state = rule.apply_mean([1.0], [2.0], [], state)
        >>> params, state.anchor
        ([1.5], [2.0])
    """
    keeps_progress = progress == "keep" and delay > 0

    def init(params: Leaves, mean: Leaves) -> StreamingState:
        pending_mean = jax.tree.map(jnp.zeros_like, params) if delay else None
        anchor = jax.tree.map(jnp.copy, params)
        snapshot = jax.tree.map(jnp.copy, params) if keeps_progress else None
        return StreamingState(anchor, pending_mean, outer.init(params), snapshot)

    def begin(params: Leaves, state: StreamingState) -> StreamingState:
        return state._replace(anchor=params, outer=outer.begin(params, state.outer))

    def contribute(params: Leaves, old_params: Leaves, state: StreamingState) -> Leaves:
        """Returns this replica's displacement a - x_i, which the caller averages."""
        return map_leaves(lambda a, x: a - x, state.anchor, params)

    def merge_mean(
        params: Leaves, mean: Leaves, state: StreamingState
    ) -> tuple[Leaves, StreamingState]:
        """Takes the outer step and blends the new anchor into the parameters."""
        # Unlike in `local`, the anchor is never reset to the merged parameters, which
        # may differ between replicas.
        anchor, outer_state = outer.step(state.anchor, mean, state.outer)
        merged = blend(params, anchor, state.snapshot)
        if unsent == "keep":
            merged = map_leaves(keep_unsent, merged, params, mean, state.anchor, anchor)
        return merged, state._replace(anchor=anchor, outer=outer_state)

    def blend(params: Leaves, anchor: Leaves, snapshot: Leaves | None) -> Leaves:
        if keeps_progress:
            # Correct only the snapshot's distance to the new anchor. Later updates
            # are not part of the mean, so they are preserved.
            gaps = map_leaves(lambda a, p: a - p, anchor, snapshot)
            return map_leaves(lambda x, gap: x + (1 - merge) * gap, params, gaps)
        if merge == 0 and delay:
            # XLA would drop all that only the overwritten parameters need, such as this
            # step's inner exchanges, and so send less than the plan counts.
            return map_leaves(lambda x, a: a + 0 * jnp.nan_to_num(x), params, anchor)
        if merge == 0:
            return anchor
        return map_leaves(lambda x, a: merge * x + (1 - merge) * a, params, anchor)

    def keep_unsent(
        merged: jax.Array, x: jax.Array, d: jax.Array, old: jax.Array, new: jax.Array
    ) -> jax.Array:
        return jnp.where(d != 0, merged, x + (1 - merge) * (new - old))

    def take_snapshot(params: Leaves, state: StreamingState) -> StreamingState:
        """Records the snapshot p, if local progress is kept."""
        return state._replace(snapshot=params) if keeps_progress else state

    def apply_mean(
        params: Leaves, mean: Leaves, old_params: Leaves, state: StreamingState
    ) -> tuple[Leaves, StreamingState]:
        """Merges a new mean, or stores it if there is a delay."""
        if delay:
            # Only store the mean. The training step calls `merge_mean` through
            # `pending_means` after `delay` steps.
            return params, take_snapshot(params, state)._replace(pending_mean=mean)
        return merge_mean(params, mean, state)

    def detach(state: StreamingState) -> tuple[tuple[Leaves, ...], StreamingState]:
        assert state.pending_mean is not None
        return (state.pending_mean,), state._replace(pending_mean=None)

    pending_means = PendingMeans(
        detach=detach,
        attach=lambda means, state: state._replace(pending_mean=means[0]),
        apply_oldest=merge_mean,
        on_send=take_snapshot,
    )
    return Rule(
        subject="parameters",
        every=every,
        init=init,
        contribute=contribute,
        apply_mean=apply_mean,
        equations=_format_equations(outer, delay, merge, keeps_progress, unsent),
        begin=begin,
        pending_means=pending_means if delay else None,
        delay=delay,
    )


def _format_equations(
    outer: OuterOptimizer, delay: int, merge: float, keeps_progress: bool, unsent: str
) -> tuple[str, ...]:
    """Returns the update in symbols, for `diamondc explain`."""
    lines = ["d = mean[a - x]"]
    if keeps_progress:
        lines.append("p = x")
        merged = format_sum((1, "x"), (1 - merge, "(a - p)"))
    else:
        merged = format_sum((merge, "x"), (1 - merge, "a"))
    if delay:
        when = "the next step" if delay == 1 else f"{delay} steps later"
        lines.append(f"{when}, with this d:")
    lines += [line.replace("x <-", "a <-") for line in outer.equations]
    if unsent == "reset":
        return (*lines, f"x <- {merged}")
    followed = format_sum((1, "x"), (1 - merge, "(the change of a)"))
    rest = "x stays" if outer.is_mean else f"x <- {followed}"
    return (*lines, f"x <- {merged} where d is not 0; elsewhere {rest}")
