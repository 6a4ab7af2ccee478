"""Legality rules for a `local` whose period adapts.

Such a rule skips some of the rounds of its `every`. So the other rules, which read
`every`, cover whatever the shortest period implies. These cover what needs equal
replicas, which is certain only at *marks*, the multiples of the longest period.
"""

from collections.abc import Iterator
from itertools import pairwise

from diamond.dsl.legality.finding import (
    RUN_LENGTH_LABEL,
    Finding,
    SchemePath,
    suggest_multiple,
)
from diamond.dsl.legality.timeline import (
    ClausePhase,
    iter_nested_stretches,
    iter_phases,
)
from diamond.dsl.vocabulary.centralization import Gossip
from diamond.dsl.vocabulary.compression import Gradiveq
from diamond.dsl.vocabulary.consistency import ByLoss, ByRate, Local, Scaffold
from diamond.dsl.vocabulary.queries.roles import (
    find_rate_schedule,
    has_ensemble,
    has_population,
)
from diamond.dsl.vocabulary.queries.traits import find_streaming_argument, list_periods
from diamond.dsl.vocabulary.scheme import Scheme, list_data_lengths

# A setting that is in the way, the reason, and its path.
Conflict = tuple[str, str, SchemePath]


def check_adaptive_period(scheme: Scheme) -> Iterator[Finding]:
    """Checks the declared periods, and what they are combined with."""
    rules = [(p, rule) for p, rule in iter_phases(scheme, Local) if rule.adaptive]
    for phase, rule in rules[:1]:
        path = (*phase.path, "adaptive")
        if findings := list(_check_periods(rule, path)):
            yield from findings
            continue
        unbuilt = list(_iter_unbuilt(scheme, phase, rule))
        for conflict in (*unbuilt, *_iter_rate_conflicts(scheme, rule)):
            subject, reason, other = conflict
            yield Finding(
                "D058",
                f"this adaptive period cannot be combined with {subject}: {reason}",
                path,
                help="change that, or remove `adaptive`",
                labels=((other, "the conflict"),),
                is_unbuilt=conflict in unbuilt,
            )
        yield from _check_marks(scheme, phase, list_periods(rule)[-1])
    for phase, _ in rules[1:]:
        yield Finding(
            "D058",
            "only one `local` of a scheme can have an adaptive period",
            (*phase.path, "adaptive"),
            help="remove `adaptive` from one of them",
            labels=(((*rules[0][0].path, "adaptive"), "the first"),),
            is_unbuilt=True,
        )


def _check_periods(rule: Local, path: SchemePath) -> Iterator[Finding]:
    """Requires the periods to nest, so that each ends with an exchange at a mark."""
    periods = list_periods(rule)
    if len(periods) == 1:
        yield Finding(
            "D058",
            "`longer` has no period to choose",
            (*path, "longer"),
            expected=f"multiples of `every`, such as `[{2 * rule.every}]`",
        )
    for index, (before, period) in enumerate(pairwise(periods)):
        if period <= before or period % before:
            yield Finding(
                "D058",
                f"the period {period} follows {before}, but each period must be a "
                "larger multiple of the one before it, starting from `every`",
                (*path, "longer", str(index)),
                expected=f"a multiple of {before}, such as {2 * before}",
            )
            return
    window = getattr(rule.adaptive, "window", None)
    if window and window % periods[-1]:
        yield Finding(
            "D058",
            f"`window = {window}` is not a multiple of the longest period",
            (*path, "window"),
            expected=suggest_multiple(window, periods[-1]),
        )


def _iter_unbuilt(
    scheme: Scheme, phase: ClausePhase, rule: Local
) -> Iterator[Conflict]:
    """Yields the settings whose implementations rely on one fixed period."""
    if argument := find_streaming_argument(rule):
        reason = "the period can only change when the replicas are equal"
        yield f"`{argument}`", reason, (*phase.path, argument)
    if isinstance(rule.correction, Scaffold):
        reason = "it divides its estimate by a fixed period"
        yield "`scaffold`", reason, (*phase.path, "correction")
    for other, _ in iter_phases(scheme, Gossip, Gradiveq):
        if other.axis == phase.axis:
            yield f"`{other.name}`", "its messages follow a fixed cycle", other.path
    has_members = has_ensemble(scheme) or has_population(scheme)
    if isinstance(rule.adaptive, ByLoss) and has_members:
        reason = "the loss of one model would decide for the others"
        yield "independent models", reason, ("parallelism",)


def _iter_rate_conflicts(scheme: Scheme, rule: Local) -> Iterator[Conflict]:
    """Yields the settings that leave `by_rate` no schedule to follow."""
    if not isinstance(rule.adaptive, ByRate):
        return
    if find_rate_schedule(scheme) is None:
        reason = "`by_rate` needs a schedule, such as `lr = cosine(peak = 0.01)`"
        yield "a constant learning rate", reason, ("train", "optimizer")


def _check_marks(scheme: Scheme, phase: ClausePhase, longest: int) -> Iterator[Finding]:
    """Requires outer exchanges and the end of the phase to fall on marks."""
    path = (*phase.path, "adaptive", "longer")
    for outer, inner in iter_nested_stretches(scheme):
        if inner.consistency.path != phase.path or outer.period is None:
            continue
        if outer.period % longest or (outer.consistency.start - phase.start) % longest:
            yield Finding(
                "D046",
                f"`{outer.axis}` exchanges at steps that do not end a period of "
                f"{longest} over the inner axis `{phase.axis}`",
                path,
                expected=f"an outer period, and a distance between the starts of the "
                f"two rules, that are multiples of {longest}",
                labels=(outer.label,),
            )
    if phase.stop is not None and (phase.stop - phase.start) % longest:
        yield Finding(
            "D048",
            f"a `local` phase over `{phase.axis}` lasts {phase.stop - phase.start} "
            f"steps, which is not a multiple of its longest period",
            path,
            expected=suggest_multiple(phase.stop - phase.start, longest),
            help="the phase must end with an exchange, or the replicas would differ",
        )
    if phase.stop is not None or list_data_lengths(scheme):
        return
    num_steps, rule = scheme.train.steps - phase.start, phase.term
    # `check_run_end` reports an end that not even the shortest period meets.
    if num_steps > 0 and num_steps % longest and not num_steps % list_periods(rule)[0]:
        yield Finding(
            "D063",
            f"the last {num_steps % longest} of {scheme.train.steps} steps may have no "
            f"exchange over `{phase.axis}`: then the replicas differ at the end, and "
            "evaluation uses their average",
            path,
            expected=f"`steps = {scheme.train.steps + -num_steps % longest}`, which "
            f"ends a period of {longest}",
            labels=(RUN_LENGTH_LABEL,),
            severity="warning",
        )
