"""Legality rules for straggler tolerance, set by the `redundancy` clause.

A *member* is one replica along a mesh axis. With `quorum`, a round proceeds once
enough members have arrived. With `coded` (gradient coding), groups of `stragglers + 1`
members process the same examples, so that any one of them can supply the group's
gradient.
"""

from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding
from diamond.dsl.legality.timeline import (
    ClausePhase,
    list_block_phases,
    list_clause_phases,
    sort_replicas,
)
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.centralization import AllReduce
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.consistency import Local, Scaffold, Synchronous
from diamond.dsl.vocabulary.queries.members import needs_server
from diamond.dsl.vocabulary.queries.roles import find_site_axis, get_partition
from diamond.dsl.vocabulary.queries.traits import SHARED_STATE_CODECS
from diamond.dsl.vocabulary.redundancy import Coded, Quorum
from diamond.dsl.vocabulary.scheme import Replicas, Scheme


def _iter_redundant_blocks[TermT](
    scheme: Scheme, cls: type[TermT]
) -> Iterator[tuple[Replicas, TermT]]:
    """Yields each `replicas` block whose redundancy is a `cls`, with that term."""
    for block in sort_replicas(scheme):
        if isinstance(block.redundancy, cls):
            yield block, block.redundancy


def check_quorum(scheme: Scheme) -> Iterator[Finding]:
    """Requires a reachable quorum of members that train independently in rounds."""
    for block, quorum in _iter_redundant_blocks(scheme, Quorum):
        axis = block.axis
        path = ("replicas", axis, "redundancy")
        # Only members of the outermost axis can run as independent processes.
        outermost = scheme.mesh[0]
        if axis != outermost.name:
            yield Finding(
                "D170",
                f"`quorum` cannot be used over the inner axis `{axis}`, whose replicas "
                "run in lockstep",
                path,
                expected=f"`quorum` over the outermost axis, `{outermost.name}`, or "
                "none",
            )
        elif quorum.members > outermost.size:
            yield Finding(
                "D170",
                f"`quorum(members = {quorum.members})`, but `{axis}` has "
                f"{outermost.size} replicas",
                (*path, "members"),
                expected=f"at most {outermost.size}",
                depends_on=(("mesh", axis),),
            )
        if needs_server(block):
            yield Finding(
                "D170",
                f"`quorum` only applies to rounds, but replicas of `{axis}` push "
                "to a server",
                path,
                help="remove it, and tolerate stragglers with `backup` of "
                "`parameter_server` or a rule that allows staleness",
            )


def check_missed_rounds(scheme: Scheme) -> Iterator[Finding]:
    """Rejects a quorum with algorithms that assume that no member misses a round."""
    for block, _ in _iter_redundant_blocks(scheme, Quorum):
        label = (("replicas", block.axis, "redundancy"), "the quorum")
        for phase in list_block_phases(block):
            term = phase.term
            if isinstance(term, Local) and isinstance(term.correction, Scaffold):
                message = (
                    "`scaffold` requires all replicas to start each round from the "
                    "same parameters, but a late replica does not"
                )
                expected = "`correction = proximal`, or no `quorum`"
            elif isinstance(term, SHARED_STATE_CODECS):
                message = (
                    f"`{phase.name}` updates shared state in every round, "
                    "but a late replica misses rounds"
                )
                expected = "a codec such as `int8` or `topk`, or no `quorum`"
            else:
                continue
            yield Finding("D170", message, phase.path, expected, labels=(label,))


def check_coded_groups(scheme: Scheme) -> Iterator[Finding]:
    """Requires equal groups for gradient coding, which can read the same data."""
    for block, coded in _iter_redundant_blocks(scheme, Coded):
        axis = next(axis for axis in scheme.mesh if axis.name == block.axis)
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
        if get_partition(scheme) and axis == find_site_axis(scheme):
            yield Finding(
                "D175",
                "`coded` gives the replicas of a group the same examples, but with a "
                "`partition` each site has different examples",
                path,
                help="remove `redundancy` or `partition`",
                labels=((("data", "partition"), "the partition"),),
            )


def check_coded_clauses(scheme: Scheme) -> Iterator[Finding]:
    """Requires a synchronous, uncompressed all-reduce for gradient coding."""
    for block, _ in _iter_redundant_blocks(scheme, Coded):
        for phase in list_clause_phases(block, "centralization"):
            # Adasum and majority votes are `AllReduce`s too, but are not linear.
            if not (isinstance(phase.term, AllReduce) and phase.term.reduce == "mean"):
                reason = "decoding sums one gradient per group on every replica"
                yield _report_coded_conflict(
                    phase, reason, "an `allreduce` of the mean"
                )
        for phase in list_clause_phases(block, "consistency"):
            if not isinstance(phase.term, Synchronous):
                reason = (
                    "the replicas of a group must compute gradients for the same step"
                )
                yield _report_coded_conflict(phase, reason, "`synchronous`")
        for phase in list_clause_phases(block, "compression"):
            if not isinstance(phase.term, NoCompression):
                reason = "the compression error would depend on which replicas are late"
                yield _report_coded_conflict(phase, reason, "`none`")


def _report_coded_conflict(phase: ClausePhase, reason: str, expected: str) -> Finding:
    return Finding(
        "D175",
        f"`coded` cannot be combined with `{format_term(phase.term)}`: {reason}",
        phase.path,
        expected=expected,
        labels=((("replicas", phase.axis, "redundancy"), "`coded` here"),),
    )
