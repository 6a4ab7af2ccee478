"""Legality rules for straggler tolerance, set by the `redundancy` clause.

A *member* is one replica along a mesh axis. With `quorum`, a sync round proceeds once
enough members have arrived. With `coded` (gradient coding), groups of `stragglers + 1`
members process the same examples, so that any one of them can supply the group's
gradient. The checks are run by `rules.check_legality` and yield one `Finding` (a
diagnostic) per violation.
"""

from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding
from diamond.dsl.legality.sites import find_site_axis
from diamond.dsl.legality.timeline import clause_phases
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.centralization import AllReduce
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.consistency import Scaffold, Synchronous
from diamond.dsl.vocabulary.members import needs_server
from diamond.dsl.vocabulary.parallelism import Coded, Quorum
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import SHARED_STATE_CODECS

# Maps each clause to the `(class, description, reason)` of the value that `coded`
# needs.
_CODED_CLAUSES = {
    "centralization": (
        AllReduce,
        "an `allreduce` of the mean",
        "every member needs the sum of one gradient of each group",
    ),
    "consistency": (
        Synchronous,
        "`synchronous`",
        "members stand in for each other with gradients of the same step",
    ),
    "compression": (
        NoCompression,
        "`none`",
        "what a codec loses would depend on who is late",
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
                f"`quorum` over `{axis}`, whose members share a program and are never "
                "late for each other",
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
                f"`quorum` is for meetings, but members of `{axis}` push to a server",
                path,
                help="leave it out: `backup` of `parameter_server` and the stale rules "
                "say who is waited for",
            )
        # SCAFFOLD and codecs with shared state assume that every member sees every
        # round.
        for phase in clause_phases(block, "consistency"):
            if isinstance(getattr(phase.term, "correction", None), Scaffold):
                yield Finding(
                    "D170",
                    "`scaffold` compares the steps of all members from one anchor, "
                    "which a late member does not have",
                    phase.path,
                    expected="`correction = proximal`, or no `quorum`",
                    labels=((path, "the quorum"),),
                )
        for phase in clause_phases(block, "compression"):
            if isinstance(phase.term, SHARED_STATE_CODECS):
                yield Finding(
                    "D170",
                    f"`{term_name(phase.term)}` learns from every mean, which a late "
                    "member has missed",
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
        coded, axis = block.redundancy, axes.get(block.axis)
        if not isinstance(coded, Coded) or axis is None:
            continue
        path, group_size = ("replicas", axis.name, "redundancy"), coded.stragglers + 1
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
                "`partition` each site keeps its own",
                path,
                help="leave one of the two out",
                labels=((("data", "partition"), "the partition"),),
            )
        for clause, (cls, expected, reason) in _CODED_CLAUSES.items():
            for phase in clause_phases(block, clause):
                # Adasum and majority votes are `AllReduce`s too, but are not linear.
                is_mean = getattr(phase.term, "reduce", "mean") == "mean"
                if not (isinstance(phase.term, cls) and is_mean):
                    yield Finding(
                        "D175",
                        f"`coded` does not work with `{format_term(phase.term)}`: "
                        f"{reason}",
                        phase.path,
                        expected=expected,
                        labels=((path, "`coded` is here"),),
                    )
