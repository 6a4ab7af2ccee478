"""Warnings about settings that are legal but ineffective or counterproductive.

Examples are asynchronous training with zero staleness, or a *codec* (a compression
method) that sends more bytes than it saves. A *phase* is the range of steps for which
one setting of a mesh axis is active.
"""

from collections.abc import Iterator

from diamond.dsl.legality.finding import (
    RUN_LENGTH_LABEL,
    Finding,
    SchemePath,
    warn_no_effect,
)
from diamond.dsl.legality.timeline import iter_phases, iter_segments
from diamond.dsl.vocabulary.centralization import AllReduce
from diamond.dsl.vocabulary.compression import Dgc, Gradiveq, OneBit, PowerSgd, TopK
from diamond.dsl.vocabulary.consistency import (
    Asynchronous,
    Delays,
    Hogwild,
    Local,
    StaleSynchronous,
)
from diamond.dsl.vocabulary.constraints import format_number
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name


def check_staleness(scheme: Scheme) -> Iterator[Finding]:
    """Warns about a staleness bound of zero and about unused delay compensation."""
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
        # `dc` is the delay compensation of DC-ASGD, scaled by `strength`.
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
    """Warns if every sample of a simulated delay distribution rounds to zero steps."""
    for phase, term in iter_phases(scheme, object):
        delays = getattr(term, "delays", None)
        if not isinstance(delays, Delays):
            continue
        # Delays are rounded half to even, so 0.5 becomes 0. Geometric delays are
        # already integers, and any positive mean produces some that are nonzero.
        if delays.distribution == "geometric":
            is_always_zero = delays.mean <= 0
        elif delays.distribution == "uniform":  # Samples range up to twice the mean.
            is_always_zero = 2 * delays.mean <= 0.5
        else:
            is_always_zero = delays.mean <= 0.5
        if is_always_zero:
            yield warn_no_effect(
                f"`delays` over `{phase.axis}` has no effect: every delay rounds to 0 "
                f"with `mean = {format_number(delays.mean)}`",
                (*phase.path, "delays"),
                "a larger mean, or `synchronous`",
            )


def check_merge(scheme: Scheme) -> Iterator[Finding]:
    """Warns about `local(merge = 1)`, with which replicas ignore the mean entirely."""
    for phase, rule in iter_phases(scheme, Local):
        if rule.merge == 1:
            yield Finding(
                "D062",
                f"the replicas over `{phase.axis}` are never averaged: with "
                "`merge = 1` each replica ignores the mean",
                (*phase.path, "merge"),
                expected="less than 1, such as 0.5",
                help="lower `merge`",
                severity="warning",
            )


def check_two_phase(scheme: Scheme) -> Iterator[Finding]:
    """Warns about a two-phase all-reduce with sparse codecs, which always gather."""
    # One all-reduce phase can span several codec phases. Warn about it only once.
    reported: set[SchemePath] = set()
    for segment in iter_segments(scheme, "centralization", "compression"):
        topology, codec = segment.phases
        path = (*topology.path, "algorithm")
        if (
            isinstance(topology.term, AllReduce)
            and topology.term.algorithm == "two_phase"
            and isinstance(codec.term, TopK | Dgc)
            and path not in reported
        ):
            reported.add(path)
            name = term_name(codec.term)
            yield warn_no_effect(
                f"`algorithm = two_phase` over `{segment.axis}` has no effect on "
                f"`{name}`, whose values are always gathered",
                path,
                "`auto`, the default",
                ((codec.path, f"`{name}` here"),),
            )


def check_codec_warmups(scheme: Scheme) -> Iterator[Finding]:
    """Warns if a codec's warm-up lasts until the end of its phase or of the run."""
    steps = scheme.train.steps
    for phase, term in iter_phases(scheme, OneBit, PowerSgd, Dgc):
        name = "warmup" if isinstance(term, Dgc) else "start"
        warmup_steps = getattr(term, name)
        stop = steps if phase.stop is None else min(phase.stop, steps)
        # Phases that never start are reported by `check_unreached_phases`.
        if warmup_steps and phase.start < steps and phase.start + warmup_steps >= stop:
            ends_with_run = phase.stop is None or phase.stop > steps

            yield Finding(
                "D065",
                f"`{term_name(term)}` over `{phase.axis}` never finishes its warm-up: "
                f"`{name} = {warmup_steps}`, but its phase lasts {stop - phase.start} "
                "steps",
                (*phase.path, name),
                expected=f"less than {stop - phase.start}",
                help=f"lower `{name}`",
                labels=(RUN_LENGTH_LABEL,) if ends_with_run else (),
                severity="warning",
            )


def check_codec_savings(scheme: Scheme) -> Iterator[Finding]:
    """Warns if a codec sends at least as many bytes as no compression."""
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    for phase, term in iter_phases(scheme, TopK, Dgc, Gradiveq):
        axis = phase.axis
        size = sizes[phase.axis]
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
        # Gathering a value and an index costs 2 (N - 1) density words per element,
        # against 2 (N - 1) / N for a dense all-reduce. They break even at 1 / N.
        elif isinstance(term, TopK | Dgc) and size > 1 and term.density * size >= 1:
            yield Finding(
                "D068",
                f"`{term_name(term)}` over `{axis}` sends at least as many bytes as "
                f"`none`: every member receives the values and indices of all {size} "
                f"members, which only saves bytes at a density below 1/{size}",
                (*phase.path, "density"),
                expected=f"less than {format_number(1 / size)}",
                help=f"lower `density` from {format_number(term.density)}, or use "
                "`randomk`, whose values an all-reduce can sum",
                labels=((("mesh", axis), f"{size} members"),),
                severity="warning",
            )
