"""Legality rules for the arguments of a single term.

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
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.traits import (
    STREAMING_ARGUMENTS,
    find_streaming_argument,
)
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Scheme

# Each round in flight takes a copy of the parameters.
MAX_QUEUED_ROUNDS = 16
# This is no range of the argument, since a stored model must load with any.
MAX_EXPANSION = 1000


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
            reason = "which does not compute a mean"
            if term.is_robust:
                reason = "since a faulty replica could state any number of examples"
            yield Finding(
                "D058",
                f"`weights = examples` cannot be combined with `reduce = {reduce}`, "
                + reason,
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


def _check_local(local: Local, path: SchemePath) -> Iterator[Finding]:
    """Yields the argument conflicts of a local SGD rule.

    The rule is *streaming* if it exchanges the model in staggered `fragments`, applies
    the mean after a `delay`, or only partially `merge`s it into each replica.
    """
    every, num_fragments = local.every, local.fragments
    period_label = ((*path, "every"), f"one exchange every {every} steps")
    if local.correction is not None and (argument := find_streaming_argument(local)):
        yield Finding(
            "D058",
            f"`correction = {term_name(local.correction)}` cannot be combined with "
            f"`{argument}`, under which replicas are never equal",
            (*path, "correction"),
            expected="no `correction`",
            help=f"remove it, or remove {STREAMING_ARGUMENTS}",
            is_unbuilt=True,
        )
    if local.progress == "keep" and not local.delay:
        yield Finding(
            "D058",
            "`progress = keep` needs `delay`: it only affects the steps between "
            "sending and merging",
            (*path, "progress"),
            expected="a `delay` of 1 step or more",
            help="add `delay`, or remove `progress`",
            depends_on=((*path, "delay"),),
        )
    if every % num_fragments:
        yield Finding(
            "D058",
            f"`fragments = {num_fragments}` does not divide `every = {every}`, so the "
            "fragments cannot be exchanged at equal intervals",
            (*path, "fragments"),
            expected=f"`every` {suggest_multiple(every, num_fragments)}",
            help="change either setting",
            labels=(period_label,),
        )
    elif local.delay > compute_max_delay(local):
        # The limit assumes evenly spaced fragments, so it is only checked in that case.
        reason = "each mean must arrive before the next one is sent"
        way_out = "lower `delay`, or raise `every`"
        if num_fragments > 1:
            reason = reason.replace("before", "by the time")
        elif local.progress == "keep":
            reason = f"at most {MAX_QUEUED_ROUNDS} rounds can be in flight"
        else:
            reason += ", or its merge would overwrite the steps that the next carries"
            way_out = f"set `progress = keep`, {way_out}"
        yield Finding(
            "D058",
            f"`delay = {local.delay}` is too long for exchanges every "
            f"{every // num_fragments} steps: {reason}",
            (*path, "delay"),
            expected=f"at most {compute_max_delay(local)}",
            help=way_out,
            labels=(period_label,),
        )


def compute_max_delay(local: Local) -> int:
    """Returns the largest legal `delay`, in steps, given `every` and `fragments`.

    With several fragments, one mean may arrive in the step that sends the next
    fragment. A single fragment must be merged strictly before it is sent again, unless
    `progress = keep` lets its rounds queue.

    Example:
        >>> compute_max_delay(Local(8)), compute_max_delay(Local(8, fragments=2))
        (7, 4)
    """
    interval = local.every // local.fragments
    if local.fragments > 1:
        return interval
    return MAX_QUEUED_ROUNDS * interval if local.progress == "keep" else interval - 1


def check_expansion(scheme: Scheme) -> Iterator[Finding]:
    """Refuses an `expansion` that is probably meant as a width."""
    model = scheme.model
    if isinstance(model, Transformer) and model.expansion > MAX_EXPANSION:
        yield Finding(
            "D028",
            f"`expansion` of `transformer` must be at most {MAX_EXPANSION:,}",
            ("model", "expansion"),
            help="it is a multiple of `width`, and not the hidden width itself",
        )
