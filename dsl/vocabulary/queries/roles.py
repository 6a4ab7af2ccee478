"""Tells which mesh axes carry parallelism strategies, and which divide the data.

A *site* is one index along the outermost replica axis, and may have rows of its own. A
*party* is one index along the axis of `features`, and may have columns of its own.
A *shared* axis is one of `sequence` or `expert` along which `zero` shards the state.
These facts hold for any scheme, whether or not it is legal.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

from diamond.dsl.vocabulary.centralization import AllReduce, Gossip
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.consistency import Local
from diamond.dsl.vocabulary.data import Digits, Table, Text
from diamond.dsl.vocabulary.parallelism import (
    Ensemble,
    Expert,
    Features,
    Pipeline,
    Population,
    Rows,
    SeparateModels,
    Sequence,
    Tensor,
    Zero,
)
from diamond.dsl.vocabulary.partition import Files, Partition
from diamond.dsl.vocabulary.phases import Phase, list_phases
from diamond.dsl.vocabulary.queries.traits import (
    LOOSE_RULES,
    is_streaming,
    list_periods,
)
from diamond.dsl.vocabulary.scheme import Axis, Parallel, Scheme
from diamond.dsl.vocabulary.training import Call

# Placeholders in file names, replaced by the index of the site or party.
SITE = "{site}"
PARTY = "{party}"


def iter_strategies[TermT](
    scheme: Scheme, *classes: type[TermT]
) -> Iterator[tuple[Axis, TermT]]:
    """Yields `(axis, strategy)` for each strategy that is one of `classes`."""
    axes = {axis.name: axis for axis in scheme.mesh}
    for parallel in scheme.parallelism:
        if isinstance(parallel.strategy, classes) and parallel.axis in axes:
            yield axes[parallel.axis], parallel.strategy


def iter_active_strategies[TermT](
    scheme: Scheme, *classes: type[TermT]
) -> Iterator[tuple[Axis, TermT]]:
    """Like `iter_strategies`, but skips axes of size 1."""
    strategies = iter_strategies(scheme, *classes)
    return ((axis, strategy) for axis, strategy in strategies if axis.size > 1)


def list_zero_axes(scheme: Scheme) -> list[Axis]:
    """Returns the axes of `zero`, shared or not, from the outermost inwards."""
    return [axis for axis, _ in iter_strategies(scheme, Zero)]


def may_share_axis(names: Iterable[str]) -> bool:
    """Returns whether the strategies with these names are a pair that fits one axis.

    Example:
        >>> may_share_axis(["zero", "expert"]), may_share_axis(["zero", "tensor"])
        (True, False)
    """
    return sorted(names) in (["sequence", "zero"], ["expert", "zero"])


def is_shared_axis(scheme: Scheme, name: str) -> bool:
    """Returns whether an axis has `zero` beside `sequence` or `expert`."""
    kinds = {type(each.strategy) for each in scheme.parallelism if each.axis == name}
    return Zero in kinds and not kinds.isdisjoint((Sequence, Expert))


def list_dividing_clauses(scheme: Scheme) -> list[Parallel]:
    """Returns the clauses that divide the work: all but `zero` on a shared axis."""
    partners = Sequence, Expert
    taken = {x.axis for x in scheme.parallelism if isinstance(x.strategy, partners)}
    return [
        clause
        for clause in scheme.parallelism
        if not (isinstance(clause.strategy, Zero) and clause.axis in taken)
    ]


def updates_by_parts(scheme: Scheme, strategy: object) -> bool:
    """Returns whether an optimizer cannot see whole parameters under a strategy.

    A pipeline stacks them, `rows` updates some rows, and `offload` gives each device's
    shards to its host. Under any other strategy, XLA can partition the whole update.
    """
    if scheme.train.offload != "none":
        return not isinstance(strategy, SeparateModels)
    return isinstance(strategy, Pipeline | Rows)


def find_zero_codec_axis(scheme: Scheme) -> Axis | None:
    """Returns the axis over which `zero` compresses gradients, if it does.

    That is its outermost axis that is larger than 1 and not shared. The gradients are
    first summed over its other axes, uncompressed.

    Example:
        >>> from diamond.dsl.vocabulary import Int8, Parallel
        >>> mesh = Axis("rack", 1), Axis("node", 2), Axis("gpu", 8)
        >>> zero = [Parallel(Zero(compression=Int8()), axis.name) for axis in mesh]
        >>> find_zero_codec_axis(Scheme("a", mesh=mesh, parallelism=zero)).name
        'node'
    """
    for axis, zero in iter_active_strategies(scheme, Zero):
        has_codec = zero.compression != NoCompression()
        if has_codec and not is_shared_axis(scheme, axis.name):
            return axis
    return None


def list_padding_axes(scheme: Scheme) -> dict[str, int]:
    """Returns the sizes of the axes along which a parameter may be padded, by name."""
    return {a.name: a.size for a, _ in iter_active_strategies(scheme, Zero, Tensor)}


def has_ensemble(scheme: Scheme) -> bool:
    """Whether the scheme has an ensemble, even if over an undeclared axis."""
    return any(isinstance(block.strategy, Ensemble) for block in scheme.parallelism)


def has_population(scheme: Scheme) -> bool:
    """Whether the scheme has a population, even if over an undeclared axis."""
    return any(isinstance(block.strategy, Population) for block in scheme.parallelism)


def find_site_axis(scheme: Scheme) -> Axis | None:
    """Returns the outermost replica axis.

    Returns None if there are no replicas, or if the scheme trains an ensemble or a
    population, whose models are never averaged.

    Example:
        >>> from diamond.dsl.vocabulary import Replicas
        >>> mesh = (Axis("site", 4), Axis("host", 2))
        >>> replicas = (Replicas("host"), Replicas("site"))
        >>> find_site_axis(Scheme("a", mesh=mesh, replicas=replicas)).name
        'site'
    """
    if has_ensemble(scheme) or has_population(scheme):
        return None
    names = {replicas.axis for replicas in scheme.replicas}
    return next((axis for axis in scheme.mesh if axis.name in names), None)


def count_sites(scheme: Scheme) -> int:
    """Returns the number of sites, which is 1 if there is no site axis."""
    axis = find_site_axis(scheme)
    return axis.size if axis else 1


def is_masked(scheme: Scheme) -> bool:
    """Returns whether the sites mask their sums, which is then so at every step."""
    return any(
        isinstance(phase.value, AllReduce) and phase.value.masked
        for block in scheme.replicas
        for phase in list_phases(block.centralization)
    )


def replicas_agree_after(
    scheme: Scheme, num_steps: int, course: tuple[tuple[int, int], ...] = ()
) -> bool:
    """Returns whether all sites would evaluate the same model after `num_steps`.

    That model is the parameters or their running average, and the batch statistics.
    Equality by coincidence, as after gossip over a complete graph, does not count.
    Without a `course` of `(first step, period)`, an adaptive period is its longest.

    Example:
        >>> from diamond.dsl.vocabulary import Replicas
        >>> replicas = (Replicas("site", consistency=Local(every=50)),)
        >>> scheme = Scheme("a", mesh=(Axis("site", 2),), replicas=replicas)
        >>> replicas_agree_after(scheme, 100), replicas_agree_after(scheme, 101)
        (True, False)
    """
    axis = find_site_axis(scheme)
    if axis is None or axis.size == 1:
        return True
    block = next(block for block in scheme.replicas if block.axis == axis.name)
    for topology in list_phases(block.centralization):
        if topology.start < num_steps and isinstance(topology.value, Gossip):
            return False
    for phase in list_phases(block.consistency):
        rule = phase.value
        if phase.start >= num_steps or not isinstance(rule, LOOSE_RULES):
            continue
        if not isinstance(rule, Local) or is_streaming(rule):
            return False
        period = list_periods(rule)[-1]
        # A running average remembers the steps between two exchanges.
        if scheme.train.average is not None and period > 1:
            return False
        if rule.adaptive:
            period = next((p for s, p in course[::-1] if s < num_steps), period)
        if (min(phase.stop or num_steps, num_steps) - phase.start) % period:
            return False
    return True


def find_adaptive_period(scheme: Scheme) -> tuple[str, Phase[Any]] | None:
    """Returns the axis and the phase of the `local` whose period adapts, if any."""
    for block in scheme.replicas:
        for phase in list_phases(block.consistency):
            if isinstance(phase.value, Local) and phase.value.adaptive is not None:
                return block.axis, phase
    return None


def find_rate_schedule(scheme: Scheme) -> Call | None:
    """Returns the schedule of the learning rate, or None if it is a number."""
    arguments = dict(scheme.train.optimizer.arguments)
    rate = arguments.get("lr", arguments.get("learning_rate"))
    return rate if isinstance(rate, Call) else None


def get_partition(scheme: Scheme) -> Partition | None:
    """Returns the partition of the data, or None if it has or supports none."""
    partition = getattr(scheme.data, "partition", None)  # A plugin may use the name.
    return partition if isinstance(partition, Partition) else None


def has_private_files(scheme: Scheme) -> bool:
    """Returns whether each site or party has files that no other one opens."""
    has_parties = isinstance(scheme.data, Table) and scheme.data.key is not None
    return has_parties or isinstance(get_partition(scheme), Files)


def find_inter_site_axis(scheme: Scheme) -> Axis | None:
    """Returns the outermost mesh axis larger than 1, or None on a single device.

    Example:
        >>> find_inter_site_axis(Scheme("a", mesh=(Axis("a", 1), Axis("b", 2)))).name
        'b'
    """
    return next((axis for axis in scheme.mesh if axis.size > 1), None)


def find_party_axis(scheme: Scheme) -> Axis | None:
    """Returns the mesh axis with the `features` strategy, or None.

    Example:
        >>> from diamond.dsl.vocabulary import Parallel
        >>> mesh, split = (Axis("party", 2),), (Parallel(Features(), "party"),)
        >>> find_party_axis(Scheme("a", mesh=mesh, parallelism=split)).name
        'party'
    """
    return next((axis for axis, _ in iter_strategies(scheme, Features)), None)


def list_shared_columns(table: Table) -> dict[str, str]:
    """Returns the columns that every party must have, as `{role: column name}`.

    Each party computes the loss and has to select the same held-out rows.

    Example:
        >>> list_shared_columns(Table(files="party{party}.csv", target="sick"))
        {'target': 'sick'}
    """
    columns = {
        "target": table.target,
        "weight": table.weight,
        "group": table.group,
        "time": table.time,
    }
    return {role: name for role, name in columns.items() if name is not None}


def find_person_column(scheme: Scheme) -> str | None:
    """Returns the column that names the persons whom `privacy` protects, if it does."""
    table, privacy = scheme.data, scheme.train.privacy
    has_persons = privacy is not None and privacy.unit != "row"
    return table.group if has_persons and isinstance(table, Table) else None


def has_noisy_metrics(scheme: Scheme) -> bool:
    """Returns whether sites add noise to the held-out metrics that they send."""
    privacy = scheme.train.privacy
    return privacy is not None and privacy.metrics == "noisy"


def count_unit_rows(scheme: Scheme) -> int:
    """Returns how many rows of a private batch make up one gradient to clip."""
    privacy = scheme.train.privacy
    return privacy.rows if privacy and find_person_column(scheme) else 1


def unset_waivers(data: object) -> object:
    """Returns a data term without the settings that only accept its examples."""
    return replace(data, may_differ=(), allow=()) if isinstance(data, Table) else data


def list_cohort_settings(table: Table) -> list[str]:
    """Returns the settings in use that choose rows, order levels or give events."""
    names = ["where", "levels", "event", "event_class", "offset", "exposure", "fold"]
    names.append("follow_up")
    used = [name for name in names if getattr(table, name) != getattr(Table, name)]
    return used + ["missing"] * (table.missing == "drop")


def list_event_values(table: Table) -> tuple[str | float | bool, ...]:
    """Returns the values that `event_class` names, whether it is a list or not."""
    value = table.event_class
    return value if isinstance(value, tuple) else () if value is None else (value,)


def has_event_words(table: Table) -> bool:
    """Returns whether `event_class` has a text, so that its column is read as text."""
    return any(isinstance(value, str) for value in list_event_values(table))


def find_follow_up(table: Table) -> str | None:
    """Returns the column that `follow_up` computes, or None without that setting."""
    return (table.exposure or table.target) if table.follow_up else None


def is_built_in(data: object) -> bool:
    """Returns whether data is one of the two public sets that need no files."""
    if isinstance(data, Text) and isinstance(data.held_out, int | float):
        return not (data.files or data.sources)
    return isinstance(data, Digits)
