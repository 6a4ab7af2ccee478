"""Legality rules for conflicts among the arguments of a single term.

A *term* is a configured algorithm in a scheme, such as `local(every = 8, delay = 2)`.
The range of each argument is validated separately. These rules cover constraints that
involve several arguments or the algorithm's semantics.
"""

from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding, SchemePath, suggest_multiple
from diamond.dsl.legality.timeline import iter_phases
from diamond.dsl.vocabulary.centralization import AllReduce, Gossip
from diamond.dsl.vocabulary.compression import Gradiveq, OneBit
from diamond.dsl.vocabulary.consistency import Local
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import is_streaming


def check_arguments(scheme: Scheme) -> Iterator[Finding]:
    """Rejects conflicting arguments in any term of any `replicas` block."""
    for phase, term in iter_phases(scheme, object):
        yield from _check_term(term, phase.path)


def _check_term(term: object, path: SchemePath) -> Iterator[Finding]:
    """Yields the argument conflicts of the term located at `path`."""
    match term:
        case AllReduce(reduce, algorithm=algorithm) if (
            reduce != "mean" and algorithm != "auto"
        ):
            yield Finding(
                "D058",
                f"`algorithm = {algorithm}` cannot be combined with "
                f"`reduce = {reduce}`, which has its own communication pattern",
                (*path, "algorithm"),
                expected="`auto`, the default",
                help="remove `algorithm`",
                labels=(((*path, "reduce"), f"`{reduce}` here"),),
            )
        case AllReduce(reduce, weights="examples") if reduce != "mean":
            yield Finding(
                "D058",
                f"`weights = examples` cannot be combined with `reduce = {reduce}`, "
                "which does not compute a mean",
                (*path, "weights"),
                expected="`equal`, the default",
                help="remove `weights`",
                labels=(((*path, "reduce"), f"`{reduce}` here"),),
            )
        # Plain gossip only preserves the mean if the mixing matrix is doubly
        # stochastic. Push-sum corrects for one that is not.
        case Gossip(topology="chain", push_sum=False):
            yield Finding(
                "D058",
                "`topology = chain` needs `push_sum = true`: the ends of a chain have "
                "fewer neighbours, so without weights the replicas do not converge to "
                "their mean",
                (*path, "topology"),
                expected="`gossip(topology = chain, push_sum = true)`",
                help="add `push_sum = true`, or use `topology = ring`",
            )
        case Local():
            yield from _check_local(term, path)
        case Gradiveq() if term.keep > term.slice:
            yield Finding(
                "D058",
                f"`keep = {term.keep}` is more than `slice = {term.slice}`: a vector "
                "cannot have more coefficients than values",
                (*path, "keep"),
                expected=f"at most {term.slice}",
                help="lower `keep`, or raise `slice`",
                labels=(((*path, "slice"), "values per vector"),),
            )
        case OneBit(start=0):
            yield Finding(
                "D058",
                "`onebit` freezes Adam's second moment, which does not exist yet with "
                "`start = 0`",
                (*path, "start"),
                expected="at least 1, such as a fifth of the run's steps",
                help="raise `start` to warm up with uncompressed Adam",
            )


def _check_local(term: Local, path: SchemePath) -> Iterator[Finding]:
    """Yields the argument conflicts of a local SGD rule.

    The rule is *streaming* if it syncs the model in staggered `fragments`, applies the
    mean after a `delay`, or only partially `merge`s it into each replica.
    """
    every, fragments = term.every, term.fragments
    period_label = ((*path, "every"), f"one exchange every {every} steps")
    if term.correction is not None and is_streaming(term):
        yield Finding(
            "D058",
            f"`correction = {term_name(term.correction)}` cannot be combined with "
            "`fragments`, `delay` or `merge`, under which replicas are never equal",
            (*path, "correction"),
            expected="no `correction`",
            help="remove it, or remove `fragments`, `delay` and `merge`",
        )
    if term.progress == "keep" and not term.delay:
        yield Finding(
            "D058",
            "`progress = keep` needs `delay`: it only affects the steps between "
            "sending and merging",
            (*path, "progress"),
            expected="a `delay` of 1 step or more",
            help="add `delay`, or remove `progress`",
        )
    if every % fragments:
        yield Finding(
            "D058",
            f"`fragments = {fragments}` does not divide `every = {every}`, so the "
            "fragments cannot be exchanged at equal intervals",
            (*path, "fragments"),
            expected=f"`every` {suggest_multiple(every, fragments)}",
            help="change either setting",
            labels=(period_label,),
        )
    elif term.delay > max_delay(term):
        # The limit assumes evenly spaced fragments, so it is only checked in that case.
        when = "by the time" if fragments > 1 else "before"
        yield Finding(
            "D058",
            f"`delay = {term.delay}` is too long for exchanges every "
            f"{every // fragments} steps: each mean must arrive {when} the next one is "
            "sent",
            (*path, "delay"),
            expected=f"at most {max_delay(term)}",
            help="lower `delay`, or raise `every`",
            labels=(period_label,),
        )


def max_delay(term: Local) -> int:
    """Returns the largest legal `delay`, in steps, given `every` and `fragments`.

    With several fragments, one mean may arrive in the step that sends the next
    fragment. A single fragment must be merged strictly before it is sent again.

    Example:
        >>> max_delay(Local(8)), max_delay(Local(8, fragments=2))
        (7, 4)
    """
    interval = term.every // term.fragments
    return interval if term.fragments > 1 else interval - 1
