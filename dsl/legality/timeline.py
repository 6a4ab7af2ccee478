"""Which terms are active over an axis at which steps, and the strategies of axes."""

import math
from collections.abc import Iterator
from itertools import combinations
from typing import TypeVar

from diamond.dsl.legality.finding import CLAUSES, SchemePath, phase_path
from diamond.dsl.records import record
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.parallelism import Zero
from diamond.dsl.vocabulary.phases import phases_of
from diamond.dsl.vocabulary.scheme import Axis, Replicas, Scheme

TermT = TypeVar("TermT")


@record
class ClausePhase:
    """A term of one clause, with its path and the steps `start <= step < stop`.

    `stop` is None if the term is active until the end of the run.
    """

    axis: str
    path: SchemePath
    term: object
    start: int
    stop: int | None

    @property
    def index(self) -> int:
        """The number of the phase in its clause's schedule, counted from 0."""
        return int(self.path[-1]) if self.path[-1].isdigit() else 0


@record
class Segment:
    """A range of steps in which none of the selected clauses of an axis changes.

    `phases` has the active phase of each clause, in the order of the clauses.
    """

    axis: str
    start: int
    stop: int | None
    phases: tuple[ClausePhase, ...]

    @property
    def terms(self) -> tuple[object, ...]:
        """The term of each clause."""
        return tuple(phase.term for phase in self.phases)

    def format_steps(self) -> str:
        """Describes the range of steps, for messages."""
        if self.stop is None:
            return f"from step {self.start} on" if self.start else "at every step"
        return f"from step {self.start} to {self.stop - 1}"


def replicas_outermost_first(scheme: Scheme) -> list[Replicas]:
    """Returns the replica axes in the order of the mesh.

    Skips axes that are not in the mesh, which another rule reports.
    """
    order = {axis.name: index for index, axis in enumerate(scheme.mesh)}
    known = [replicas for replicas in scheme.replicas if replicas.axis in order]
    return sorted(known, key=lambda replicas: order[replicas.axis])


def clause_phases(replicas: Replicas, clause: str) -> list[ClausePhase]:
    """Returns the phases of a clause with their paths."""
    return [
        ClausePhase(
            replicas.axis,
            phase_path(replicas, clause, index),
            phase.value,
            phase.start,
            phase.stop,
        )
        for index, phase in enumerate(phases_of(getattr(replicas, clause)))
    ]


def iter_phases(
    scheme: Scheme, *kinds: type[TermT]
) -> Iterator[tuple[ClausePhase, TermT]]:
    """Yields the phases of all replica axes whose term has one of the given types.

    Also yields the term itself, whose type is then known to type checkers.

    Example:
        >>> from diamond.dsl.vocabulary import Int8
        >>> site = Replicas("site", compression=Int8())
        >>> scheme = Scheme("a", mesh=(Axis("site", 2),), replicas=(site,))
        >>> [phase.path for phase, _ in iter_phases(scheme, Int8)]
        [('replicas', 'site', 'compression')]
    """
    for replicas in replicas_outermost_first(scheme):
        for clause in CLAUSES:
            for phase in clause_phases(replicas, clause):
                if isinstance(phase.term, kinds):
                    yield phase, phase.term


def segments(replicas: Replicas, *clauses: str) -> list[Segment]:
    """Splits the steps of an axis wherever one of the given clauses changes.

    Example:
        >>> from diamond.dsl.vocabulary import Int8
        >>> from diamond.dsl.vocabulary import NoCompression
        >>> from diamond.dsl.vocabulary import Scheduled
        >>> codec = Scheduled(((NoCompression(), 5), (Int8(), None)))
        >>> site = Replicas("site", compression=codec)
        >>> parts = segments(site, "consistency", "compression")
        >>> [segment.format_steps() for segment in parts]
        ['from step 0 to 4', 'from step 5 on']
    """
    by_clause = [clause_phases(replicas, clause) for clause in clauses]
    starts = sorted({phase.start for phases in by_clause for phase in phases})
    result = []
    for start, stop in zip(starts, [*starts[1:], None], strict=True):
        # Phases are in order: the last one that has begun is active.
        current = tuple(
            [phase for phase in phases if phase.start <= start][-1]
            for phases in by_clause
        )
        result.append(Segment(replicas.axis, start, stop, current))
    return result


def iter_segments(scheme: Scheme, *clauses: str) -> Iterator[Segment]:
    """Yields the segments of every replica axis of the mesh."""
    for replicas in replicas_outermost_first(scheme):
        yield from segments(replicas, *clauses)


def overlapping_segments(
    scheme: Scheme, *clauses: str
) -> Iterator[tuple[Segment, Segment]]:
    """Yields the pairs of overlapping segments, outer axis first."""
    axes = [segments(r, *clauses) for r in replicas_outermost_first(scheme)]
    for outer, inner in combinations(axes, 2):
        # Both lists are in the order of steps, so one pass over the two finds every
        # pair in linear time, advancing the segment that ends first.
        i, j = 0, 0
        while i < len(outer) and j < len(inner):
            yield outer[i], inner[j]
            outer_stop = outer[i].stop or math.inf
            inner_stop = inner[j].stop or math.inf
            if outer_stop <= inner_stop:
                i += 1
            if inner_stop <= outer_stop:
                j += 1


def all_strategies(scheme: Scheme) -> Iterator[tuple[Axis, object]]:
    """Yields every strategy, each after its axis."""
    return iter_strategies(scheme, object)


def iter_strategies(scheme: Scheme, kind: type[TermT]) -> Iterator[tuple[Axis, TermT]]:
    """Yields the strategies of one type, each after its axis."""
    axes = {axis.name: axis for axis in scheme.mesh}
    for parallel in scheme.parallelism:
        if isinstance(parallel.strategy, kind) and parallel.axis in axes:
            yield axes[parallel.axis], parallel.strategy


def active_strategies(
    scheme: Scheme, kind: type[TermT]
) -> Iterator[tuple[Axis, TermT]]:
    """Yields the strategies of one type over more than one device."""
    return (pair for pair in iter_strategies(scheme, kind) if pair[0].size > 1)


def iter_zero_codecs(scheme: Scheme) -> Iterator[tuple[Axis, ClausePhase]]:
    """Yields the axes of `zero` with compressed gradients, each with its codec.

    The codec is an argument of the strategy, so there is one phase for the whole run.

    Example:
        >>> from diamond.dsl.vocabulary import Int8
        >>> from diamond.dsl.vocabulary import Parallel
        >>> laid = (Parallel(Zero(compression=Int8()), "host"),)
        >>> scheme = Scheme("a", mesh=(Axis("host", 2),), parallelism=laid)
        >>> [codec.path for _, codec in iter_zero_codecs(scheme)]
        [('parallelism', 'host', 'compression')]
    """
    for axis, zero in iter_strategies(scheme, Zero):
        if not isinstance(zero.compression, NoCompression):
            path = ("parallelism", axis.name, "compression")
            yield axis, ClausePhase(axis.name, path, zero.compression, 0, None)
