"""Rules about consistency: nested periods, ends of phases, arguments."""

from collections.abc import Iterator
from typing import NamedTuple

from diamond.dsl.legality.finding import (
    Finding,
    SchemePath,
    format_near_multiples,
    suggest_multiple,
)
from diamond.dsl.legality.phases import SYNC_CLAUSES, locate_exchange_kind
from diamond.dsl.legality.timeline import (
    Segment,
    iter_phases,
    iter_segments,
    overlapping_segments,
)
from diamond.dsl.vocabulary.centralization import AllReduce, Gossip
from diamond.dsl.vocabulary.compression import Gradiveq, OneBit
from diamond.dsl.vocabulary.consistency import Local
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import (
    exchange_kind,
    exchange_period,
    is_loose,
    is_streaming,
)


def check_nested_periods(scheme: Scheme) -> Iterator[Finding]:
    """Checks that an outer axis exchanges parameters only when inner ones do.

    At any other step the copies over the inner axis differ, and each of them would get
    different parameters from the outer exchange.
    """
    for outer, inner in overlapping_segments(scheme, *SYNC_CLAUSES):
        period = exchange_period(*outer.terms)
        inner_period = exchange_period(*inner.terms)
        if period is None or inner_period is None:
            continue
        starts = outer.phases[1].start, inner.phases[1].start
        if period % inner_period:
            outer_text, outer_path = _describe_period(outer, period)
            inner_text, inner_path = _describe_period(inner, inner_period)
            advice = f"copies over `{inner.axis}` must be equal whenever "
            advice += f"`{outer.axis}` exchanges"
            if not hasattr(outer.phases[1].term, "every"):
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
        elif (starts[0] - starts[1]) % inner_period:
            outside, inside = exchange_kind(*outer.terms), exchange_kind(*inner.terms)
            distances = format_near_multiples(abs(starts[0] - starts[1]), inner_period)
            yield Finding(
                "D047",
                f"`{outside}` over `{outer.axis}` starts at step {starts[0]}, and "
                f"`{inside}` over the inner axis `{inner.axis}` at step {starts[1]}, "
                f"with exchanges every {inner_period} steps: the two never exchange "
                "at the same step",
                locate_exchange_kind(outer),
                expected=f"starts whose distance is a multiple of {inner_period} "
                f"steps, such as {distances}",
                help="change the length of a phase before one of the two",
                labels=(
                    (locate_exchange_kind(inner), f"`{inner.axis}` is `{inside}` here"),
                ),
            )


def _describe_period(segment: Segment, period: int) -> tuple[str, SchemePath]:
    """Describes the period of an axis; returns also its path.

    Gossip with a rule without `every` mixes at every step; the path is then that of
    `gossip`.
    """
    rule = segment.phases[1]
    if hasattr(rule.term, "every"):
        return f"`every = {period}` over `{segment.axis}`", (*rule.path, "every")
    return f"`gossip` at every step over `{segment.axis}`", locate_exchange_kind(
        segment
    )


def check_averaged_states(scheme: Scheme) -> Iterator[Finding]:
    """Checks that no axis averages optimizer states that an inner one resets."""
    for wide, narrow in overlapping_segments(scheme, *SYNC_CLAUSES):
        outer, inner = wide.phases[1], narrow.phases[1]
        states = [getattr(rule.term, "state", None) for rule in (outer, inner)]
        if states == ["average", "reset"]:
            yield Finding(
                "D089",
                f"`state = average` over `{wide.axis}` has nothing to average: the "
                f"inner axis `{narrow.axis}` resets the optimizer's state before each "
                "of its exchanges",
                (*outer.path, "state"),
                expected="`state = keep`, or `state = average` over both axes",
                help=f"change `state` over `{wide.axis}` or over `{narrow.axis}`",
                labels=(((*inner.path, "state"), "reset here"),),
            )


def check_phase_ends(scheme: Scheme) -> Iterator[Finding]:
    """Checks that a `local` phase before another one ends with an exchange."""
    for phase, rule in iter_phases(scheme, Local):
        length = 0 if phase.stop is None else phase.stop - phase.start
        if length % rule.every:
            yield Finding(
                "D048",
                f"a `local` phase over `{phase.axis}` lasts {length} steps, which is "
                f"not a multiple of its `every = {rule.every}`",
                phase.path,
                expected=suggest_multiple(length, rule.every),
                help="the phase must end with an exchange, or the copies would differ",
            )


def check_run_end(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the run's last step exchanges over every axis.

    See `streaming` for models that are exchanged in fragments or with a delay.
    """
    steps = scheme.train.steps
    for segment in iter_segments(scheme, *SYNC_CLAUSES):
        center, phase = segment.phases
        rule, remaining = phase.term, steps - phase.start
        every = getattr(rule, "every", None)
        if every is None or is_streaming(rule):
            continue
        ends_before = segment.stop is not None and segment.stop <= steps
        if ends_before or segment.start >= steps or remaining % every == 0:
            continue
        if every > remaining:
            yield Finding(
                "D062",
                f"the copies over `{phase.axis}` are never averaged: "
                f"`every = {every}` is more than the remaining {remaining} steps",
                (*phase.path, "every"),
                expected=f"at most {remaining}",
                help="lower `every`, or raise `steps` of `train`",
                labels=((("train", "steps"), "the run's length"),),
                severity="warning",
            )
        elif isinstance(rule, Local) and not isinstance(center.term, Gossip):
            unexchanged = remaining % rule.every
            fitting = steps - unexchanged
            yield Finding(
                "D063",
                f"the last {unexchanged} of {steps} steps have no exchange over "
                f"`{phase.axis}`: the copies differ at the end, and evaluation uses "
                "their average",
                ("train", "steps"),
                expected=f"`steps = {fitting}` or `steps = {fitting + rule.every}`",
                labels=(
                    ((*phase.path, "every"), f"one exchange every {rule.every} steps"),
                ),
                severity="warning",
            )


def check_local_every_step(scheme: Scheme) -> Iterator[Finding]:
    """Warns if `local` averages at every step."""
    for segment in iter_segments(scheme, *SYNC_CLAUSES):
        center, phase = segment.phases
        if phase.term == Local(every=1) and not isinstance(center.term, Gossip):
            yield Finding(
                "D064",
                f"`local(every = 1)` averages the parameters over `{phase.axis}` after "
                "every step",
                phase.path,
                help="with `sgd` this equals `synchronous`; with other optimizers, "
                "each copy has its own optimizer state",
                severity="warning",
            )


class ArgumentConflict(NamedTuple):
    """Two arguments of a term that cannot be combined.

    Attributes:
        name: The argument.
        message: What is wrong.
        expected: What would be accepted.
        help: What to do about it.
        other: The other argument, and its label.
    """

    name: str
    message: str
    expected: str
    help: str
    other: tuple[str, str] | None = None


def check_arguments(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the arguments of each term can be combined."""
    for phase, term in iter_phases(scheme, object):
        for conflict in _find_conflicts(term):
            others = [conflict.other] if conflict.other else []
            yield Finding(
                "D058",
                conflict.message,
                (*phase.path, conflict.name),
                conflict.expected,
                conflict.help,
                tuple(((*phase.path, name), text) for name, text in others),
            )


def _find_conflicts(term: object) -> Iterator[ArgumentConflict]:
    match term:
        case AllReduce(reduce, algorithm=algorithm) if (
            reduce != "mean" and algorithm != "auto"
        ):
            yield ArgumentConflict(
                "algorithm",
                f"`algorithm = {algorithm}` cannot be combined with "
                f"`reduce = {reduce}`, which has its own communication pattern",
                "`auto`, the default",
                "leave `algorithm` out",
                ("reduce", f"`{reduce}` here"),
            )
        case AllReduce(reduce, weights="examples") if reduce != "mean":
            yield ArgumentConflict(
                "weights",
                f"`weights = examples` cannot be combined with `reduce = {reduce}`, "
                "which is no mean",
                "`equal`, the default",
                "leave `weights` out",
                ("reduce", f"`{reduce}` here"),
            )
        case Gossip(topology="chain", push_sum=False):
            yield ArgumentConflict(
                "topology",
                "`topology = chain` needs `push_sum = true`: the ends of a chain have "
                "fewer neighbours, so without weights the copies do not converge to "
                "their mean",
                "`gossip(topology = chain, push_sum = true)`",
                "add `push_sum = true`, or use `topology = ring`",
            )
        case Local():
            yield from _find_fragment_conflicts(term)
        case Gradiveq(slice=slice, keep=keep) if keep > slice:
            yield ArgumentConflict(
                "keep",
                f"`keep = {keep}` is more than `slice = {slice}`: a vector cannot "
                "have more coefficients than values",
                f"at most {slice}",
                "lower `keep`, or raise `slice`",
                ("slice", "values per vector"),
            )
        case OneBit(start=0):
            yield ArgumentConflict(
                "start",
                "`onebit` freezes Adam's second moment, which does not exist yet with "
                "`start = 0`",
                "at least 1, such as a fifth of the run's steps",
                "start with some steps of plain Adam",
            )


def _find_fragment_conflicts(term: Local) -> Iterator[ArgumentConflict]:
    every, fragments, limit = term.every, term.fragments, max_delay(term)
    meetings = ("every", f"one exchange every {every} steps")
    if term.correction is not None and is_streaming(term):
        yield ArgumentConflict(
            "correction",
            f"`correction = {term_name(term.correction)}` cannot be combined with "
            "`fragments`, `delay` or `merge`: then there is no step at which the "
            "copies are equal",
            "no `correction`",
            "leave it out, or leave `fragments`, `delay` and `merge` out",
        )
    if term.progress == "keep" and not term.delay:
        yield ArgumentConflict(
            "progress",
            "`progress = keep` needs `delay`: it is about the steps between sending "
            "and merging",
            "a `delay` of 1 step or more",
            "add `delay`, or leave `progress` out",
        )
    if every % fragments:
        yield ArgumentConflict(
            "fragments",
            f"`fragments = {fragments}` does not divide `every = {every}`, so the "
            "fragments cannot be exchanged at equal intervals",
            f"`every` {suggest_multiple(every, fragments)}",
            "change one of the two",
            meetings,
        )
    elif term.delay > limit:
        when = "when" if fragments > 1 else "before"
        yield ArgumentConflict(
            "delay",
            f"`delay = {term.delay}` is too long for exchanges every "
            f"{every // fragments} steps: a mean must have arrived {when} the next one "
            "is sent",
            f"at most {limit}",
            "lower `delay`, or raise `every`",
            meetings,
        )


def max_delay(term: Local) -> int:
    """Returns the largest `delay` that the other arguments allow.

    The mean of one fragment may arrive in the step that sends the next fragment. A
    single fragment must be merged before it is sent again.

    Example:
        >>> max_delay(Local(8)), max_delay(Local(8, fragments=2))
        (7, 4)
    """
    interval = term.every // term.fragments
    return interval if term.fragments > 1 else interval - 1


def check_streaming_conflicts(scheme: Scheme) -> Iterator[Finding]:
    """Checks that a streaming axis is the only loose one, and resets no states."""
    loose = [s for s in iter_segments(scheme, *SYNC_CLAUSES) if is_loose(*s.terms)]
    for segment in loose:
        phase = segment.phases[1]
        rule = phase.term
        if not (isinstance(rule, Local) and is_streaming(rule)):
            continue
        # The diagnostic points at the first argument that makes the rule a streaming
        # one.
        defaults = {"fragments": 1, "delay": 0, "merge": 0.0}
        argument = next(n for n, d in defaults.items() if getattr(rule, n) != d)
        path = (*phase.path, argument)
        if rule.state != "keep":
            yield Finding(
                "D058",
                f"`state = {rule.state}` of `local` over `{phase.axis}` cannot be "
                "combined with `fragments`, `delay` or `merge`: then there is no step "
                "at which the copies are equal",
                (*phase.path, "state"),
                expected="`keep`, the default",
                help="leave `state` out, or leave `fragments`, `delay` and `merge` out",
                labels=((path, "streaming here"),),
            )
        other = next((other for other in loose if other.axis != phase.axis), None)
        if other is not None:
            kind = exchange_kind(*other.terms)
            yield Finding(
                "D083",
                f"`{phase.axis}` exchanges the model in fragments or with a delay, so "
                f"its copies are never equal, but `{other.axis}`, which is `{kind}`, "
                "needs equal copies at its exchanges",
                path,
                expected="no other loose axis",
                help="leave `fragments`, `delay` and `merge` out, or make "
                f"`{other.axis}` synchronous",
                labels=(
                    (locate_exchange_kind(other), f"`{other.axis}` is `{kind}` here"),
                ),
            )
