"""Rules about schedules: which terms can be active together, or after each other."""

from collections.abc import Iterator
from itertools import pairwise

from diamond.dsl.legality.finding import CLAUSES, Finding, SchemePath, phase_path
from diamond.dsl.legality.timeline import (
    ClausePhase,
    Segment,
    clause_phases,
    iter_phases,
    overlapping_segments,
    replicas_outermost_first,
)
from diamond.dsl.vocabulary.centralization import Gossip, ParameterServer
from diamond.dsl.vocabulary.consistency import Local, StaleSynchronous
from diamond.dsl.vocabulary.phases import phases_of
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import (
    DIVERGING_RULES,
    GRADIENT_RULES,
    VERSIONED_RULES,
    exchange_kind,
    exchanges_gradients,
    is_loose,
    is_streaming,
)

# The clauses that decide whether an axis is tight or loose.
SYNC_CLAUSES = ("centralization", "consistency")


def check_gradients_outside_loose(scheme: Scheme) -> Iterator[Finding]:
    """Checks that no axis outside a loose one exchanges gradients.

    The copies over the loose axis have different parameters, so the average of their
    gradients is not the gradient of any copy.
    """
    for tight, loose in overlapping_segments(scheme, *SYNC_CLAUSES):
        if not (exchanges_gradients(*tight.terms) and is_loose(*loose.terms)):
            continue
        outside, inside = exchange_kind(*tight.terms), exchange_kind(*loose.terms)
        yield Finding(
            "D045",
            f"`{tight.axis}` is `{outside}` {tight.format_steps()} while the inner "
            f"axis `{loose.axis}` is `{inside}` {loose.format_steps()}",
            locate_exchange_kind(tight),
            expected=f"`{tight.axis}` to exchange parameters wherever `{loose.axis}` "
            "is loose: the average gradient of different copies is meaningless",
            help=f"swap the two axes in `mesh`, or make `{loose.axis}` synchronous",
            labels=(
                (locate_exchange_kind(loose), f"`{loose.axis}` is `{inside}` here"),
            ),
        )


def locate_exchange_kind(segment: Segment) -> SchemePath:
    """Returns the path of the term that makes an axis loose or tight.

    Under gossip copies always differ, with any consistency rule.
    """
    center, rule = segment.phases
    return center.path if isinstance(center.term, Gossip) else rule.path


def check_gradients_after_local(scheme: Scheme) -> Iterator[Finding]:
    """Checks that optimizer states are averaged before gradients are exchanged again.

    `local` makes the parameters of the copies equal, but not their optimizer states, so
    equal gradients would make the copies differ again.
    """
    for replicas in replicas_outermost_first(scheme):
        for before, after in pairwise(clause_phases(replicas, "consistency")):
            keeps = isinstance(before.term, Local) and before.term.state == "keep"
            is_tight = isinstance(after.term, GRADIENT_RULES)
            if not keeps or not is_tight or isinstance(after.term, StaleSynchronous):
                continue
            word = term_name(after.term)
            yield Finding(
                "D049",
                f"`{after.axis}` becomes `{word}` at step {after.start}, after "
                "`local`: the optimizer states of its copies differ, so averaged "
                "gradients would not keep the copies equal",
                after.path,
                expected="`local` before it with `state = average` or `state = reset`, "
                "or `local` here",
                help=f"write `local(..., state = average)` before it, or make `{word}` "
                "the first phase",
                labels=((before.path, f"`{before.axis}` is local here"),),
            )


def check_versioned_axes(scheme: Scheme) -> Iterator[Finding]:
    """Checks that at most one axis computes gradients at older parameters."""
    first: ClausePhase | None = None
    for replicas in replicas_outermost_first(scheme):
        rules = clause_phases(replicas, "consistency")
        second = next((r for r in rules if isinstance(r.term, VERSIONED_RULES)), None)
        if first and second:
            yield Finding(
                "D082",
                f"`{second.axis}` is `{term_name(second.term)}`, and `{first.axis}` is "
                f"`{term_name(first.term)}`",
                second.path,
                expected="at most one axis that is `asynchronous` or `hogwild`",
                help="two axes cannot both set the age of a copy's parameters; make "
                "one of the two `synchronous` or `pipelined`",
                labels=((first.path, f"`{first.axis}` has versions here"),),
            )
        first = first or second


def check_unreached_phases(scheme: Scheme) -> Iterator[Finding]:
    """Checks that every phase of a schedule begins before the run ends."""
    steps = scheme.train.steps
    for replicas in scheme.replicas:
        for clause in CLAUSES:
            for index, phase in enumerate(phases_of(getattr(replicas, clause))):
                if phase.start >= steps:
                    yield Finding(
                        "D065",
                        f"this phase would begin at step {phase.start}, but the run "
                        f"has {steps} steps",
                        phase_path(replicas, clause, index),
                        expected=f"a phase that begins before step {steps}",
                        help="shorten the phases before it, or raise `steps` of "
                        "`train`",
                        labels=((("train", "steps"), "the run's length"),),
                        severity="warning",
                    )


def check_changes_after_gossip(scheme: Scheme) -> Iterator[Finding]:
    """Checks that no clause of an axis changes after its copies start to gossip."""
    first: dict[str, ClausePhase] = {}
    for phase, _ in iter_phases(scheme, Gossip):
        first.setdefault(phase.axis, phase)
    for axis, gossip in first.items():
        later = [
            phase
            for phase, _ in iter_phases(scheme, object)
            if phase.axis == axis and phase.start > gossip.start
        ]
        if later:
            change = min(later, key=lambda phase: phase.start)
            yield Finding(
                "D059",
                f"`gossip` over `{axis}` is followed by another phase at step "
                f"{change.start}: its copies never become equal again, so that no "
                "other phase could follow",
                gossip.path,
                expected="`gossip` from its first step to the end of the run, with one "
                "rule and one codec",
                help="put the other phases before it",
                labels=((change.path, "the phase that follows"),),
            )


def check_final_rules(scheme: Scheme) -> Iterator[Finding]:
    """Checks that no phase follows a rule that never makes the copies equal."""
    for replicas in replicas_outermost_first(scheme):
        for rule, following in pairwise(clause_phases(replicas, "consistency")):
            if isinstance(rule.term, DIVERGING_RULES):
                reason = (
                    "its copies never become equal again, so that no other phase could "
                    "follow"
                )
            elif is_streaming(rule.term):
                reason = (
                    "with `fragments`, `delay` or `merge` the copies are never equal"
                )
            else:
                continue
            word = term_name(rule.term)
            yield Finding(
                "D059",
                f"`{word}` over `{rule.axis}` is followed by another phase at step "
                f"{following.start}: {reason}",
                rule.path,
                expected=f"`{word}` as the last phase of its schedule",
                help="put the other phases before it",
                labels=((following.path, "the phase that follows"),),
            )


def check_server_changes(scheme: Scheme) -> Iterator[Finding]:
    """Checks that a parameter server is used for the whole run."""
    for replicas in replicas_outermost_first(scheme):
        for before, after in pairwise(clause_phases(replicas, "centralization")):
            if ParameterServer in (type(after.term), type(before.term)):
                yield Finding(
                    "D059",
                    f"`{term_name(after.term)}` over `{after.axis}` follows "
                    f"`{term_name(before.term)}`: a server owns the optimizer's "
                    "state, which cannot be moved during a run",
                    after.path,
                    expected="`parameter_server` for the whole run, or not at all",
                    labels=((before.path, "the phase before it"),),
                )
