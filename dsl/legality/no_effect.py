"""Warnings about legal arguments that have no effect, or a harmful one."""

from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding, SchemePath, warn_no_effect
from diamond.dsl.legality.timeline import iter_phases, iter_segments
from diamond.dsl.vocabulary.arguments import format_number
from diamond.dsl.vocabulary.centralization import AllReduce
from diamond.dsl.vocabulary.compression import Dgc, Gradiveq, OneBit, PowerSgd, TopK
from diamond.dsl.vocabulary.consistency import (
    Asynchronous,
    Delays,
    Hogwild,
    Local,
    StaleSynchronous,
)
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name


def check_staleness(scheme: Scheme) -> Iterator[Finding]:
    """Warns of rules for stale gradients without stale gradients."""
    for phase, term in iter_phases(scheme, StaleSynchronous, Asynchronous, Hogwild):
        axis, path = phase.axis, phase.path
        name = "bound" if isinstance(term, StaleSynchronous) else "max_staleness"
        if getattr(term, name) == 0:
            yield warn_no_effect(
                f"`{term_name(term)}({name} = 0)` over `{axis}` equals `synchronous`: "
                "nothing is delayed",
                (*path, name),
                "at least 1, or `synchronous`",
            )
        elif not isinstance(term, Asynchronous):
            continue
        elif term.compensation == "dc" and term.strength == 0:
            yield warn_no_effect(
                f"`compensation = dc` over `{axis}` has no effect: its strength is 0",
                (*path, "strength"),
                "a strength above 0, such as 0.04",
            )
        elif term.compensation != "dc" and term.strength != Asynchronous().strength:
            yield warn_no_effect(
                f"`strength` of `asynchronous` over `{axis}` has no effect: it only "
                "applies to `compensation = dc`",
                (*path, "strength"),
                "no `strength`, or `compensation = dc`",
                (((*path, "compensation"), f"`{term.compensation}` here"),),
            )


def check_delays(scheme: Scheme) -> Iterator[Finding]:
    """Warns of a distribution of delays that never delays anything."""
    for phase, term in iter_phases(scheme, object):
        delays = getattr(term, "delays", None)
        if not isinstance(delays, Delays):
            continue
        # Delays are rounded to whole steps, halves to even, so 0.5 becomes 0. Geometric
        # delays are whole already, and any mean above 0 gives some.
        longest = 2 * delays.mean if delays.distribution == "uniform" else delays.mean
        if longest <= (0 if delays.distribution == "geometric" else 0.5):
            yield warn_no_effect(
                f"the distribution of delays over `{phase.axis}` never delays "
                f"anything: `mean = {format_number(delays.mean)}`",
                (*phase.path, "delays"),
                "a larger mean, or `synchronous`",
            )


def check_merge(scheme: Scheme) -> Iterator[Finding]:
    """Checks that copies are merged with their mean."""
    for phase, rule in iter_phases(scheme, Local):
        if rule.merge == 1:
            yield Finding(
                "D062",
                f"the copies over `{phase.axis}` are never averaged: with `merge = 1` "
                "each keeps its own values",
                (*phase.path, "merge"),
                expected="less than 1, such as 0.5",
                help="lower `merge`",
                severity="warning",
            )


def check_two_phase(scheme: Scheme) -> Iterator[Finding]:
    """Warns of `two_phase` with a codec that always gathers."""
    reported: set[SchemePath] = set()
    for segment in iter_segments(scheme, "centralization", "compression"):
        center, codec = segment.phases
        path = (*center.path, "algorithm")
        if (
            isinstance(center.term, AllReduce)
            and center.term.algorithm == "two_phase"
            and isinstance(codec.term, TopK | Dgc)
            and path not in reported
        ):
            reported.add(path)
            word = term_name(codec.term)
            yield warn_no_effect(
                f"`algorithm = two_phase` over `{segment.axis}` has no effect on "
                f"`{word}`, whose values are always gathered",
                path,
                "`auto`, the default",
                ((codec.path, f"`{word}` here"),),
            )


def check_codec_starts(scheme: Scheme) -> Iterator[Finding]:
    """Checks that the warm-up of a codec ends before its phase."""
    steps = scheme.train.steps
    for phase, term in iter_phases(scheme, OneBit, PowerSgd, Dgc):
        name = "warmup" if isinstance(term, Dgc) else "start"
        dense_steps = getattr(term, name)
        stop = steps if phase.stop is None else min(phase.stop, steps)
        if dense_steps and phase.start < steps and phase.start + dense_steps >= stop:
            ends_with_run = phase.stop is None or phase.stop > steps
            run_length = ((("train", "steps"), "the run's length"),)
            yield Finding(
                "D065",
                f"`{term_name(term)}` over `{phase.axis}` never leaves its warm-up: "
                f"`{name} = {dense_steps}`, but its phase lasts {stop - phase.start} "
                "steps",
                (*phase.path, name),
                expected=f"less than {stop - phase.start}",
                help=f"lower `{name}`",
                labels=run_length if ends_with_run else (),
                severity="warning",
            )


def check_codec_savings(scheme: Scheme) -> Iterator[Finding]:
    """Warns of a codec that does not reduce the bytes sent."""
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    for phase, term in iter_phases(scheme, TopK, Dgc, Gradiveq):
        axis, size = phase.axis, sizes[phase.axis]
        if isinstance(term, Gradiveq):
            if term.keep == term.slice:
                yield Finding(
                    "D068",
                    f"`gradiveq` over `{axis}` keeps all {term.slice} coefficients of "
                    "a vector, so it sends as many values as `none`",
                    (*phase.path, "keep"),
                    expected=f"less than {term.slice}",
                    help="lower `keep`",
                    severity="warning",
                )
        elif isinstance(term, TopK | Dgc) and size > 1 and term.density * size >= 1:
            yield Finding(
                "D068",
                f"`{term_name(term)}` over `{axis}` sends no less than `none`: every "
                f"member receives the values and indices of all {size} members, which "
                f"only saves bytes at a density below 1/{size}",
                (*phase.path, "density"),
                expected=f"less than {format_number(1 / size)}",
                help=f"lower `density` from {format_number(term.density)}, or use "
                "`randomk`, whose values an all-reduce can sum",
                labels=((("mesh", axis), f"{size} members"),),
                severity="warning",
            )
