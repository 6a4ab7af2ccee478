"""Iterators over the settings of a scheme, shared by the legality rules.

A replica axis has three *clauses*: centralization, consistency and compression. The
value of a clause is a *term*, such as `local(every = 8)`, or a schedule of terms. A
*phase* is the step range of one term. A *segment* is a step range in which none of
several clauses changes, which lets a rule compare terms that are active together:

    consistency   | synchronous | local             |
    compression   | none                | int8      |
    segments      | 0           | 1     | 2         |

Axes that the mesh does not declare are skipped. `check_unknown_axes` reports them.
"""

import math
from collections.abc import Iterator
from itertools import combinations
from typing import TypeVar

from diamond.dsl.legality.finding import CLAUSES, SchemePath
from diamond.dsl.records import record
from diamond.dsl.vocabulary.centralization import Gossip
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.parallelism import Zero
from diamond.dsl.vocabulary.phases import Scheduled, list_phases
from diamond.dsl.vocabulary.scheme import Axis, Replicas, Scheme
from diamond.dsl.vocabulary.traits import get_algorithm_name

TermT = TypeVar("TermT")
# The two clauses that determine what an axis synchronizes and how often.
SYNC_CLAUSES = ("centralization", "consistency")


@record
class ClausePhase:
    """One term of a clause, active for `start <= step < stop`.

    Attributes:
        axis: Name of the mesh axis.
        path: Location of the term in the scheme, for diagnostics.
        term: Vocabulary object, e.g. a `Local` or an `Int8`.
        start: First step, inclusive.
        stop: Last step, exclusive, or None for the rest of the run.
    """

    axis: str
    path: SchemePath
    term: object
    start: int
    stop: int | None

    @property
    def index(self) -> int:
        """The zero-based position of the phase in its clause's schedule."""
        return int(self.path[-1]) if self.path[-1].isdigit() else 0


@record
class Segment:
    """A step range in which the selected clauses of one axis are constant.

    `rule`, `mode` and `mode_path` require that the selection is `SYNC_CLAUSES`.

    Attributes:
        axis: Name of the mesh axis.
        start: First step, inclusive.
        stop: Last step, exclusive, or None for the rest of the run.
        phases: Active phase of each selected clause, in the order of selection.
    """

    axis: str
    start: int
    stop: int | None
    phases: tuple[ClausePhase, ...]

    @property
    def terms(self) -> tuple[object, ...]:
        """The term of each clause."""
        return tuple(phase.term for phase in self.phases)

    @property
    def rule(self) -> ClausePhase:
        """The active phase of the consistency clause."""
        return self.phases[1]

    @property
    def mode(self) -> str:
        """The name of the synchronization mode: `gossip`, or otherwise the rule."""
        return get_algorithm_name(*self.terms)

    @property
    def mode_path(self) -> SchemePath:
        """The path of the term that `mode` names."""
        topology, rule = self.phases
        return topology.path if isinstance(topology.term, Gossip) else rule.path

    def outlasts(self, steps: int) -> bool:
        """Whether the segment starts in a run of `steps` and extends past its end."""
        return self.start < steps and (self.stop is None or self.stop > steps)

    def format_steps(self) -> str:
        """Describes the range of steps, for messages."""
        if self.stop is None:
            return f"from step {self.start} on" if self.start else "at every step"
        return f"from step {self.start} to {self.stop - 1}"


def sort_replicas(scheme: Scheme) -> list[Replicas]:
    """Returns the scheme's `replicas` blocks in mesh order."""
    order = {axis.name: index for index, axis in enumerate(scheme.mesh)}
    blocks = [replicas for replicas in scheme.replicas if replicas.axis in order]
    return sorted(blocks, key=lambda replicas: order[replicas.axis])


def list_clause_phases(replicas: Replicas, clause: str) -> list[ClausePhase]:
    """Returns the phases of one clause, such as "consistency", in step order."""
    axis, schedule = replicas.axis, getattr(replicas, clause)
    path = ("replicas", axis, clause)
    if not isinstance(schedule, Scheduled):
        # A constant clause has a single phase, whose path carries no index.
        return [ClausePhase(axis, path, schedule, 0, None)]
    return [
        ClausePhase(axis, (*path, str(index)), phase.value, phase.start, phase.stop)
        for index, phase in enumerate(list_phases(schedule))
    ]


def iter_phases(
    scheme: Scheme, *classes: type[TermT]
) -> Iterator[tuple[ClausePhase, TermT]]:
    """Yields `(phase, term)` for every term that is an instance of `classes`.

    The term is `phase.term` with its static type narrowed. Pass `object` for all terms.

    Example:
        >>> from diamond.dsl.vocabulary import Int8
        >>> site = Replicas("site", compression=Int8())
        >>> scheme = Scheme("a", mesh=(Axis("site", 2),), replicas=(site,))
        >>> [phase.path for phase, _ in iter_phases(scheme, Int8)]
        [('replicas', 'site', 'compression')]
    """
    for replicas in sort_replicas(scheme):
        for clause in CLAUSES:
            for phase in list_clause_phases(replicas, clause):
                if isinstance(phase.term, classes):
                    yield phase, phase.term


def list_segments(replicas: Replicas, *clauses: str) -> list[Segment]:
    """Splits the steps of an axis wherever one of the given clauses changes.

    Example:
        >>> from diamond.dsl.vocabulary import Int8, NoCompression, Scheduled
        >>> codec = Scheduled(((NoCompression(), 5), (Int8(), None)))
        >>> site = Replicas("site", compression=codec)
        >>> parts = list_segments(site, "consistency", "compression")
        >>> [segment.format_steps() for segment in parts]
        ['from step 0 to 4', 'from step 5 on']
    """
    by_clause = [list_clause_phases(replicas, clause) for clause in clauses]
    starts = sorted({phase.start for phases in by_clause for phase in phases})
    result = []
    for start, stop in zip(starts, [*starts[1:], None], strict=True):
        # Phases are in order: the last one that has begun is active.
        active_phases = tuple(
            [phase for phase in phases if phase.start <= start][-1]
            for phases in by_clause
        )
        result.append(Segment(replicas.axis, start, stop, active_phases))
    return result


def iter_segments(scheme: Scheme, *clauses: str) -> Iterator[Segment]:
    """Yields the segments of every replica axis of the mesh."""
    for replicas in sort_replicas(scheme):
        yield from list_segments(replicas, *clauses)


def iter_nested_segments(
    scheme: Scheme, *clauses: str
) -> Iterator[tuple[Segment, Segment]]:
    """Yields `(outer, inner)` segments of different axes that share a step."""
    axes = [list_segments(r, *clauses) for r in sort_replicas(scheme)]
    for outer, inner in combinations(axes, 2):
        # Both lists tile the run in step order, so advancing whichever segment ends
        # first visits every overlapping pair in linear time.
        i, j = 0, 0
        while i < len(outer) and j < len(inner):
            yield outer[i], inner[j]
            outer_stop = outer[i].stop or math.inf
            inner_stop = inner[j].stop or math.inf
            if outer_stop <= inner_stop:
                i += 1
            if inner_stop <= outer_stop:
                j += 1


def iter_strategies(scheme: Scheme, cls: type[TermT]) -> Iterator[tuple[Axis, TermT]]:
    """Yields `(axis, strategy)` for each parallelism strategy of type `cls`."""
    axes = {axis.name: axis for axis in scheme.mesh}
    for parallel in scheme.parallelism:
        if isinstance(parallel.strategy, cls) and parallel.axis in axes:
            yield axes[parallel.axis], parallel.strategy


def iter_active_strategies(
    scheme: Scheme, cls: type[TermT]
) -> Iterator[tuple[Axis, TermT]]:
    """Like `iter_strategies`, but skips axes of size 1."""
    return (pair for pair in iter_strategies(scheme, cls) if pair[0].size > 1)


def iter_zero_codecs(scheme: Scheme) -> Iterator[tuple[Axis, ClausePhase]]:
    """Yields `(axis, codec phase)` for each ZeRO axis that compresses gradients.

    ZeRO's codec cannot be scheduled, so its single phase spans the entire run.

    Example:
        >>> from diamond.dsl.vocabulary import Int8, Parallel
        >>> zero = (Parallel(Zero(compression=Int8()), "host"),)
        >>> scheme = Scheme("a", mesh=(Axis("host", 2),), parallelism=zero)
        >>> [codec.path for _, codec in iter_zero_codecs(scheme)]
        [('parallelism', 'host', 'compression')]
    """
    for axis, zero in iter_strategies(scheme, Zero):
        if not isinstance(zero.compression, NoCompression):
            path = ("parallelism", axis.name, "compression")
            yield axis, ClausePhase(axis.name, path, zero.compression, 0, None)
