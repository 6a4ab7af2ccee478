"""Legality rules for synchronization periods.

The `consistency` clause of a mesh axis selects its synchronization rule. With
`local(every = H)`, replicas train independently and average their parameters every H
steps. These checks ensure that the periods line up with nested axes, with the *phases*
of a schedule, and with the end of the run.

A *segment* is a step range in which an axis's settings are constant.
"""

from collections.abc import Iterator

from diamond.dsl.legality.finding import (
    RUN_LENGTH_LABEL,
    Finding,
    SchemePath,
    format_near_multiples,
    suggest_multiple,
)
from diamond.dsl.legality.timeline import (
    SYNC_CLAUSES,
    Segment,
    iter_nested_segments,
    iter_phases,
    iter_segments,
)
from diamond.dsl.vocabulary.centralization import Gossip
from diamond.dsl.vocabulary.consistency import Local
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.traits import get_exchange_period, is_streaming


def check_nested_periods(scheme: Scheme) -> Iterator[Finding]:
    """Requires every parameter sync of an outer axis to coincide with inner syncs.

    At any other step the inner replicas differ, and each would get a different result
    from the outer sync.
    """
    for outer, inner in iter_nested_segments(scheme, *SYNC_CLAUSES):
        period = get_exchange_period(*outer.terms)
        inner_period = get_exchange_period(*inner.terms)
        # An axis that exchanges gradients has no parameter sync period.
        if period is None or inner_period is None:
            continue
        # Periods count from the start of each rule, so the periods must divide and the
        # start steps must also be aligned.
        outer_start, inner_start = outer.rule.start, inner.rule.start
        if period % inner_period:
            outer_text, outer_path = _describe_period(outer, period)
            inner_text, inner_path = _describe_period(inner, inner_period)
            advice = f"replicas over `{inner.axis}` must be equal whenever "
            advice += f"`{outer.axis}` exchanges"
            if not hasattr(outer.rule.term, "every"):
                rule = f"local(every = {inner_period})"
                advice += f": write `consistency = {rule}` over `{outer.axis}`"
            yield Finding(
                "D046",
                f"{outer_text} is not a multiple of {inner_text}, the inner axis",
                outer_path,
                expected=suggest_multiple(period, inner_period),
                help=advice,
                labels=((inner_path, "the inner period"),),
            )
        elif (outer_start - inner_start) % inner_period:
            distances = format_near_multiples(
                abs(outer_start - inner_start), inner_period
            )
            yield Finding(
                "D047",
                f"`{outer.mode}` over `{outer.axis}` starts at step {outer_start}, and "
                f"`{inner.mode}` over the inner axis `{inner.axis}` at step "
                f"{inner_start}, with exchanges every {inner_period} steps: the two "
                "never exchange at the same step",
                outer.mode_path,
                expected=f"start steps that differ by a multiple of {inner_period} "
                f"steps, such as {distances}",
                help="change the length of an earlier phase on either axis",
                labels=((inner.mode_path, f"`{inner.axis}` is `{inner.mode}` here"),),
            )


def _describe_period(segment: Segment, period: int) -> tuple[str, SchemePath]:
    """Returns a description of an axis's sync period and the path that sets it.

    If the rule has no `every`, the period comes from gossip, which mixes at every step.
    """
    rule = segment.rule
    if hasattr(rule.term, "every"):
        return f"`every = {period}` over `{segment.axis}`", (*rule.path, "every")
    return f"`gossip` at every step over `{segment.axis}`", segment.mode_path


def check_averaged_states(scheme: Scheme) -> Iterator[Finding]:
    """Rejects averaging an optimizer state that an inner axis has just reset."""
    for outer, inner in iter_nested_segments(scheme, *SYNC_CLAUSES):
        outer_state = getattr(outer.rule.term, "state", None)
        inner_state = getattr(inner.rule.term, "state", None)
        if outer_state == "average" and inner_state == "reset":
            yield Finding(
                "D089",
                f"`state = average` over `{outer.axis}` has nothing to average: the "
                f"inner axis `{inner.axis}` resets the optimizer's state before each "
                "of its exchanges",
                (*outer.rule.path, "state"),
                expected="`state = keep`, or `state = average` over both axes",
                help=f"change `state` over `{outer.axis}` or over `{inner.axis}`",
                labels=(((*inner.rule.path, "state"), "reset here"),),
            )


def check_phase_ends(scheme: Scheme) -> Iterator[Finding]:
    """Requires a `local` phase to end on a sync if another phase follows it."""
    for phase, rule in iter_phases(scheme, Local):
        # The final, open-ended phase is covered by `check_run_end`.
        length = 0 if phase.stop is None else phase.stop - phase.start
        if length % rule.every:
            yield Finding(
                "D048",
                f"a `local` phase over `{phase.axis}` lasts {length} steps, which is "
                f"not a multiple of its `every = {rule.every}`",
                phase.path,
                expected=suggest_multiple(length, rule.every),
                help="the phase must end with an exchange, or the replicas would "
                "differ",
            )


def check_run_end(scheme: Scheme) -> Iterator[Finding]:
    """Warns if the run ends before the first sync or between two syncs.

    Fragmented and delayed syncs are handled by `streaming.check_last_fragments`.
    """
    steps = scheme.train.steps
    for segment in iter_segments(scheme, *SYNC_CLAUSES):
        topology, phase = segment.phases
        rule = phase.term
        remaining = steps - phase.start
        every = getattr(rule, "every", None)
        if every is None or is_streaming(rule):
            continue
        if not segment.outlasts(steps) or remaining % every == 0:
            continue
        if every > remaining:
            yield Finding(
                "D062",
                f"the replicas over `{phase.axis}` are never averaged: "
                f"`every = {every}` is more than the remaining {remaining} steps",
                (*phase.path, "every"),
                expected=f"at most {remaining}",
                help="lower `every`, or raise `steps` of `train`",
                labels=(RUN_LENGTH_LABEL,),
                severity="warning",
            )
        elif isinstance(rule, Local) and not isinstance(topology.term, Gossip):
            # Only `local` without gossip makes the replicas equal at a sync, so only
            # then does it help to end on one.
            num_unsynced = remaining % rule.every
            aligned = steps - num_unsynced
            yield Finding(
                "D063",
                f"the last {num_unsynced} of {steps} steps have no exchange over "
                f"`{phase.axis}`: the replicas differ at the end, and evaluation uses "
                "their average",
                ("train", "steps"),
                expected=f"`steps = {aligned}` or `steps = {aligned + rule.every}`",
                labels=(
                    ((*phase.path, "every"), f"one exchange every {rule.every} steps"),
                ),
                severity="warning",
            )


def check_local_every_step(scheme: Scheme) -> Iterator[Finding]:
    """Warns about plain `local(every = 1)`, where `synchronous` was probably meant."""
    for segment in iter_segments(scheme, *SYNC_CLAUSES):
        topology, phase = segment.phases
        if phase.term == Local(every=1) and not isinstance(topology.term, Gossip):
            yield Finding(
                "D064",
                f"`local(every = 1)` averages the parameters over `{phase.axis}` after "
                "every step",
                phase.path,
                help="with `sgd` this equals `synchronous`; with other optimizers, "
                "each replica keeps a separate optimizer state",
                severity="warning",
            )
