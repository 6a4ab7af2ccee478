"""Iterators over the settings of a scheme, shared by the legality rules.

A replica axis has three *clauses*: centralization, consistency and compression. The
value of a clause is a *term*, such as `local(every = 8)`, or a schedule of terms. A
*phase* is the step range of one term. A *stretch* is a step range in which none of
several clauses changes, which lets a rule compare terms that are active together:

    consistency   | synchronous | local             |
    compression   | none                | int8      |
    stretches     | 0           | 1     | 2         |

Axes that the mesh does not declare are skipped. `check_unknown_axes` reports them.
"""

import math
from collections.abc import Iterator
from itertools import combinations, pairwise, zip_longest

from diamond.dsl.legality.finding import CLAUSES, PathLabel, SchemePath
from diamond.dsl.records import record
from diamond.dsl.vocabulary.centralization import Gossip, ParameterServer
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.parallelism import Zero
from diamond.dsl.vocabulary.phases import Scheduled, list_phases
from diamond.dsl.vocabulary.plugins import PluginCodec, PluginTopology
from diamond.dsl.vocabulary.queries.roles import (
    find_zero_codec_axis,
    is_shared_axis,
    iter_strategies,
    list_zero_axes,
)
from diamond.dsl.vocabulary.queries.traits import (
    exchanges_gradients,
    get_exchange_period,
    is_loose,
    optimizes_at_server,
)
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Axis, Replicas, Scheme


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
    def name(self) -> str:
        """The name of the term in source text, e.g. `local`."""
        return term_name(self.term)

    @property
    def label(self) -> PathLabel:
        """A secondary location for findings, which points at the term."""
        return self.path, f"`{self.name}` here"


@record
class Stretch:
    """A step range in which the selected clauses of one axis are constant.

    Only the selected clauses can be read, because the others may change in the range.

    Attributes:
        axis: Name of the mesh axis.
        start: First step, inclusive.
        stop: Last step, exclusive, or None for the rest of the run.
        phases: Active phase of each selected clause, by the name of the clause.
    """

    axis: str
    start: int
    stop: int | None
    phases: dict[str, ClausePhase]

    @property
    def centralization(self) -> ClausePhase:
        """The active phase of the centralization clause."""
        return self.phases["centralization"]

    @property
    def consistency(self) -> ClausePhase:
        """The active phase of the consistency clause."""
        return self.phases["consistency"]

    @property
    def compression(self) -> ClausePhase:
        """The active phase of the compression clause."""
        return self.phases["compression"]

    @property
    def period(self) -> int | None:
        """The steps between parameter exchanges, or None if gradients are sent."""
        return get_exchange_period(self.centralization.term, self.consistency.term)

    @property
    def has_explicit_period(self) -> bool:
        """Whether an `every` argument sets the period."""
        return hasattr(self.consistency.term, "every")

    @property
    def exchanges_gradients(self) -> bool:
        """Whether the replicas exchange gradients, not parameters."""
        return exchanges_gradients(self.centralization.term, self.consistency.term)

    @property
    def is_loose(self) -> bool:
        """Whether the replicas may hold different parameters after a step."""
        return is_loose(self.centralization.term, self.consistency.term)

    @property
    def algorithm(self) -> ClausePhase:
        """The phase that names the exchange: `gossip`, or otherwise the consistency."""
        is_gossip = isinstance(self.centralization.term, Gossip)
        return self.centralization if is_gossip else self.consistency

    @property
    def label(self) -> PathLabel:
        """A secondary location for findings, which points at the algorithm."""
        return self.algorithm.path, f"`{self.axis}` is `{self.algorithm.name}` here"

    def outlasts(self, num_steps: int) -> bool:
        """Whether the stretch starts within a run and extends past its end."""
        return self.start < num_steps and (self.stop is None or self.stop > num_steps)

    def format_steps(self) -> str:
        """Describes the range of steps, for messages."""
        if self.stop is None:
            return f"from step {self.start} on" if self.start else "at every step"
        return f"from step {self.start} to {self.stop - 1}"


def get_axis_size(scheme: Scheme, name: str) -> int:
    """Returns the size of an axis that the mesh declares."""
    return next(axis.size for axis in scheme.mesh if axis.name == name)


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


def list_block_phases(replicas: Replicas) -> list[ClausePhase]:
    """Returns the phases of all clauses of a block, clause by clause."""
    return [phase for name in CLAUSES for phase in list_clause_phases(replicas, name)]


def iter_phases[TermT](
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
        for phase in list_block_phases(replicas):
            if isinstance(phase.term, classes):
                yield phase, phase.term


def list_stretches(replicas: Replicas, *clauses: str) -> list[Stretch]:
    """Splits the steps of an axis wherever one of the given clauses changes.

    The default clauses are centralization and consistency, which determine what an axis
    exchanges and how often.

    Example:
        >>> from diamond.dsl.vocabulary import Int8, NoCompression, Scheduled
        >>> codec = Scheduled(((NoCompression(), 5), (Int8(), None)))
        >>> site = Replicas("site", compression=codec)
        >>> stretches = list_stretches(site, "consistency", "compression")
        >>> [stretch.format_steps() for stretch in stretches]
        ['from step 0 to 4', 'from step 5 on']
    """
    clauses = clauses or ("centralization", "consistency")
    schedules = {clause: list_clause_phases(replicas, clause) for clause in clauses}
    starts = sorted({phase.start for phases in schedules.values() for phase in phases})
    stretches = []
    for start, stop in zip_longest(starts, starts[1:]):
        # Phases are in order: the last one that has begun is active.
        active_phases = {
            clause: next(phase for phase in reversed(phases) if phase.start <= start)
            for clause, phases in schedules.items()
        }
        stretches.append(Stretch(replicas.axis, start, stop, active_phases))
    return stretches


def iter_phase_changes(
    scheme: Scheme, clause: str
) -> Iterator[tuple[ClausePhase, ClausePhase]]:
    """Yields each pair of consecutive phases of a clause, on every replica axis."""
    for replicas in sort_replicas(scheme):
        yield from pairwise(list_clause_phases(replicas, clause))


def iter_stretches(scheme: Scheme, *clauses: str) -> Iterator[Stretch]:
    """Yields the `list_stretches` of every replica axis of the mesh."""
    for replicas in sort_replicas(scheme):
        yield from list_stretches(replicas, *clauses)


def list_optimizing_servers(scheme: Scheme) -> list[ClausePhase]:
    """Returns the phases in which a parameter server runs the optimizer."""
    axes = {block.axis for block in scheme.replicas if optimizes_at_server(block)}
    return [p for p, _ in iter_phases(scheme, ParameterServer) if p.axis in axes]


def iter_nested_stretches(scheme: Scheme) -> Iterator[tuple[Stretch, Stretch]]:
    """Yields `(outer, inner)` stretches of two axes that share a step."""
    timelines = [list_stretches(block) for block in sort_replicas(scheme)]
    for outer, inner in combinations(timelines, 2):
        # Both lists tile the run in step order, so advancing whichever stretch ends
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


def locate_strategy(scheme: Scheme, axis: str, strategy: object) -> SchemePath:
    """Returns the path of a strategy over an axis.

    On a shared axis, the plain path is that of `sequence` or `expert`. The paths of
    arguments need no such care, since `zero` has no argument in common with those two.
    """
    is_second = isinstance(strategy, Zero) and is_shared_axis(scheme, axis)
    return ("parallelism", axis, "zero") if is_second else ("parallelism", axis)


def iter_strategies_once[TermT](
    scheme: Scheme, *classes: type[TermT]
) -> Iterator[tuple[Axis, TermT, SchemePath]]:
    """Like `iter_strategies`, but adds the path, and yields `zero` for one axis only.

    That is the outermost of its axes that is larger than 1, if any is.
    """
    zero_axes = list_zero_axes(scheme)
    chosen = [axis for axis in zero_axes if axis.size > 1][:1] or zero_axes[:1]
    for axis, strategy in iter_strategies(scheme, *classes):
        if not isinstance(strategy, Zero) or axis in chosen:
            yield axis, strategy, locate_strategy(scheme, axis.name, strategy)


def iter_own_topologies(scheme: Scheme) -> Iterator[tuple[str, PluginTopology]]:
    """Yields each graph of a plugin, with the mesh axis that gossips over it."""
    for phase, gossip in iter_phases(scheme, Gossip):
        if isinstance(gossip.topology, PluginTopology):
            yield phase.axis, gossip.topology


def iter_own_codecs(scheme: Scheme) -> Iterator[tuple[SchemePath, PluginCodec]]:
    """Yields each codec of a plugin with its place, among replicas or in a strategy."""
    for phase, term in iter_phases(scheme, PluginCodec):
        yield phase.path, term
    for axis, strategy, _ in iter_strategies_once(scheme, object):
        codec = getattr(strategy, "compression", None)
        if isinstance(codec, PluginCodec):
            yield ("parallelism", axis.name, "compression"), codec


def iter_zero_codecs(scheme: Scheme) -> Iterator[tuple[Axis, ClausePhase]]:
    """Yields `(axis, codec phase)` once if ZeRO has a codec.

    The axis is the one that the codec acts on. If there is none, it is a shared axis or
    one of size 1. The codec cannot be scheduled, so its phase spans the entire run.

    Example:
        >>> from diamond.dsl.vocabulary import Int8, Parallel
        >>> zero = (Parallel(Zero(compression=Int8()), "host"),)
        >>> scheme = Scheme("a", mesh=(Axis("host", 2),), parallelism=zero)
        >>> [codec.path for _, codec in iter_zero_codecs(scheme)]
        [('parallelism', 'host', 'compression')]
    """
    for outermost, zero, _ in iter_strategies_once(scheme, Zero):
        if not isinstance(zero.compression, NoCompression):
            axis = find_zero_codec_axis(scheme) or outermost
            path = ("parallelism", axis.name, "compression")
            yield axis, ClausePhase(axis.name, path, zero.compression, 0, None)
