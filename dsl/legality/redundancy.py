"""Legality rules for straggler tolerance, set by the `redundancy` clause.

A *member* is one replica along a mesh axis. With `quorum`, a sync round proceeds once
enough members have arrived. With `coded` (gradient coding), groups of `stragglers + 1`
members process the same examples, so that any one of them can supply the group's
gradient.
"""

from collections.abc import Iterator
from typing import NamedTuple

from diamond.dsl.legality.finding import Finding
from diamond.dsl.legality.sites import find_site_axis
from diamond.dsl.legality.timeline import list_clause_phases
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.centralization import AllReduce
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.consistency import Scaffold, Synchronous
from diamond.dsl.vocabulary.members import needs_server
from diamond.dsl.vocabulary.redundancy import Coded, Quorum
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import SHARED_STATE_CODECS


class _Requirement(NamedTuple):
    """The class that a clause must have under `coded`, and the wording of the error."""

    term_type: type
    expected: str
    reason: str


_CODED_REQUIREMENTS = {
    "centralization": _Requirement(
        AllReduce,
        "an `allreduce` of the mean",
        "decoding sums one gradient per group on every member",
    ),
    "consistency": _Requirement(
        Synchronous,
        "`synchronous`",
        "the members of a group must compute gradients for the same step",
    ),
    "compression": _Requirement(
        NoCompression,
        "`none`",
        "the compression error would depend on which members are late",
    ),
}


def check_quorum(scheme: Scheme) -> Iterator[Finding]:
    """Checks that a quorum is reachable and that members may miss a round."""
    sizes = {axis.name: axis.size for axis in scheme.mesh}
    for block in scheme.replicas:
        quorum, axis = block.redundancy, block.axis
        if not isinstance(quorum, Quorum) or axis not in sizes:
            continue
        path = ("replicas", axis, "redundancy")
        # Only members of the outermost axis can run as independent processes.
        outermost = scheme.mesh[0].name
        if axis != outermost:
            yield Finding(
                "D170",
                f"`quorum` cannot be used over the inner axis `{axis}`, whose members "
                "run in lockstep",
                path,
                expected=f"`quorum` over the outermost axis, `{outermost}`, or none",
            )
        elif quorum.members > sizes[axis]:
            yield Finding(
                "D170",
                f"`quorum(members = {quorum.members})`, but `{axis}` has "
                f"{sizes[axis]} members",
                (*path, "members"),
                expected=f"at most {sizes[axis]}",
                depends_on=(("mesh", axis),),
            )
        if needs_server(block):
            yield Finding(
                "D170",
                f"`quorum` only applies to rounds, but members of `{axis}` push "
                "to a server",
                path,
                help="remove it, and tolerate stragglers with `backup` of "
                "`parameter_server` or a rule that allows staleness",
            )
        # SCAFFOLD and codecs with shared state assume that no member misses a round.
        for phase in list_clause_phases(block, "consistency"):
            if isinstance(getattr(phase.term, "correction", None), Scaffold):
                yield Finding(
                    "D170",
                    "`scaffold` requires all members to start each round from the same "
                    "parameters, but a late member does not",
                    phase.path,
                    expected="`correction = proximal`, or no `quorum`",
                    labels=((path, "the quorum"),),
                )
        for phase in list_clause_phases(block, "compression"):
            if isinstance(phase.term, SHARED_STATE_CODECS):
                yield Finding(
                    "D170",
                    f"`{term_name(phase.term)}` updates shared state in every round, "
                    "but a late member misses rounds",
                    phase.path,
                    expected="a codec such as `int8` or `topk`, or no `quorum`",
                    labels=((path, "the quorum"),),
                )


def check_coded(scheme: Scheme) -> Iterator[Finding]:
    """Checks the prerequisites of gradient coding.

    The axis must split into equal groups that can read the same data, and gradients
    must be averaged by a synchronous, uncompressed all-reduce.
    """
    axes = {axis.name: axis for axis in scheme.mesh}
    for block in scheme.replicas:
        coded = block.redundancy
        axis = axes.get(block.axis)
        if not isinstance(coded, Coded) or axis is None:
            continue
        path = ("replicas", axis.name, "redundancy")
        group_size = coded.stragglers + 1
        if axis.size % group_size:
            yield Finding(
                "D175",
                f"`coded(stragglers = {coded.stragglers})` needs groups of "
                f"{group_size}, but `{axis.name}` has size {axis.size}",
                (*path, "stragglers"),
                help="make the size of the axis a multiple of `stragglers` + 1",
                labels=((("mesh", axis.name), "its size"),),
            )
        if getattr(scheme.data, "partition", None) and axis == find_site_axis(scheme):
            yield Finding(
                "D175",
                "`coded` gives the members of a group the same examples, but with a "
                "`partition` each site has different examples",
                path,
                help="remove `redundancy` or `partition`",
                labels=((("data", "partition"), "the partition"),),
            )
        for clause, requirement in _CODED_REQUIREMENTS.items():
            for phase in list_clause_phases(block, clause):
                # Adasum and majority votes are `AllReduce`s too, but are not linear.
                is_mean = getattr(phase.term, "reduce", "mean") == "mean"
                if not (isinstance(phase.term, requirement.term_type) and is_mean):
                    yield Finding(
                        "D175",
                        f"`coded` cannot be combined with `{format_term(phase.term)}`: "
                        f"{requirement.reason}",
                        phase.path,
                        expected=requirement.expected,
                        labels=((path, "`coded` here"),),
                    )
