"""Resolves a scheme into replica axes and the clauses active at each step.

A replica axis is a mesh axis whose positions (members) each hold a model replica. Three
clauses define how they communicate, and each clause may change on a schedule. The
reference engine splits training at every change, into *agreements*:

    centralization  |      allreduce                        ...
    consistency     | synchronous |  local(every = 2)       ...
    compression     |    none           |  int8             ...
    agreements      |  0          |  1  |  2                ...

A consistency rule's state lasts for its phase. A codec's state lasts for its phase of
`compression`, including any warm-up, but is reset when the encoded quantity changes,
for example from gradients to parameter deltas.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from diamond.dsl.legality import check_legality, raise_errors
from diamond.dsl.legality.exchanges.sparse_updates import DISCARDED_UPDATE
from diamond.dsl.legality.parallelism.rows import find_row_exchanges
from diamond.dsl.vocabulary import (
    AllReduce,
    Coded,
    Local,
    NoCompression,
    OneBit,
    ParameterServer,
    Phase,
    Population,
    PowerSgd,
    Quorum,
    Replicas,
    Scheme,
    SeparateModels,
    Term,
    list_phases,
)
from diamond.dsl.vocabulary.queries.traits import exchanges_gradients, is_loose
from diamond.runtime.core.reference import warmup
from diamond.runtime.core.reference.context import ExchangeContext
from diamond.runtime.core.reference.shards import (
    UNSHARDED,
    ReplicaSharding,
    list_groups,
)


@dataclass(frozen=True, slots=True)
class Agreement:
    """The clauses of an axis over an interval of steps in which none changes.

    Attributes:
        index: Position among the axis's agreements.
        start: First step of the interval.
        centralization: Communication pattern, e.g. `AllReduce()` or `Gossip()`.
        consistency: Rule for what is exchanged and when, e.g. `Local(every=8)`.
        compression: Codec as declared, before `codec_at` resolves its warm-up.
        rule_index: Position of the rule in the `consistency` schedule.
        rule_start: Step at which the rule became active.
        codec_start: Step at which the codec became active.
        codec_state_index: Index of the agreement that holds the codec's state. Less
            than `index` if the state is carried over from an earlier agreement.
        codec_state_start: First step of that agreement.
        course: `(first step, period)` for each change of an adaptive period so far.
    """

    index: int
    start: int
    centralization: Any
    consistency: Any
    compression: Any
    rule_index: int = 0
    rule_start: int = 0
    codec_start: int = 0
    codec_state_index: int = 0
    codec_state_start: int = 0
    course: tuple[tuple[int, int], ...] = ()

    @property
    def adaptive(self) -> Any:
        """The rule that chooses the period, or None if the period is fixed."""
        rule = self.consistency
        return rule.adaptive if isinstance(rule, Local) else None

    @property
    def every(self) -> int:
        """Exchange period in steps, 1 for rules without an `every` setting."""
        return int(getattr(self.consistency, "every", 1))

    @property
    def num_fragments(self) -> int:
        """Number of model fragments that are exchanged at staggered steps."""
        return self.consistency.fragments if isinstance(self.consistency, Local) else 1

    def age_at(self, step: int) -> int:
        """Returns the number of steps completed under the rule before `step`."""
        return step - self.rule_start

    def is_due(self, step: int, fragment_index: int | None = None) -> bool:
        """Whether a fragment (by default the last one) is exchanged during `step`.

        Example:
            >>> agreement = Agreement(0, 3, None, Local(every=2), None, rule_start=3)
            >>> [agreement.is_due(step) for step in range(3, 8)]
            [False, True, False, True, False]
        """
        # The + 1 counts `step` itself: the first period ends at age `every - 1`.
        num_steps = self.age_at(step) + 1
        if periods := [period for start, period in self.course if start <= step]:
            return num_steps % periods[-1] == 0
        return (num_steps - self._get_offset(fragment_index)) % self.every == 0

    def count_exchanges(self, step: int, fragment_index: int | None = None) -> int:
        """Counts a fragment's exchanges before `step`, since the codec's state began.

        Example:
            >>> rule = Local(every=4, fragments=2)
            >>> agreement = Agreement(0, 0, None, rule, None)
            >>> [agreement.count_exchanges(step, 0) for step in range(8)]
            [0, 0, 1, 1, 1, 1, 2, 2]
        """
        start = self.codec_state_start
        # A server draws its stragglers by a count in that state, and PowerSGD replaces
        # the state of its uncompressed warm-up.
        has_server = isinstance(self.centralization, ParameterServer)
        if has_server and isinstance(self.codec_at(step), PowerSgd):
            start = max(start, self.codec_start + self.compression.start)
        if self.course:
            return sum(map(self.is_due, range(start, step)))
        # Shift the ages so that the fragment's exchanges complete at multiples of the
        # period, then count the multiples in between.
        shift = self.every - self._get_offset(fragment_index)
        age, age_at_start = self.age_at(step), self.age_at(start)
        return (age + shift) // self.every - (age_at_start + shift) // self.every

    def codec_at(self, step: int) -> Term:
        """Returns the codec in effect at `step`, with any warm-up resolved."""
        return warmup.get_active_codec(self.compression, step - self.codec_start)

    def freezes_variance(self, step: int) -> bool:
        """Whether the codec is 1-bit Adam and has finished warming up by `step`."""
        codec = self.compression
        return isinstance(codec, OneBit) and self.count_exchanges(step) >= codec.start

    def _get_offset(self, fragment_index: int | None) -> int:
        """Returns how many steps into each period a fragment is exchanged."""
        if fragment_index is None:
            return self.every
        return (fragment_index + 1) * self.every // self.num_fragments


@dataclass(frozen=True, slots=True)
class ReplicaAxis:
    """Static description of one replica axis.

    Members are numbered row-major over all replica axes. A member's *rank* is its
    position along this axis alone.

    Attributes:
        index: Position among the replica axes, 0 for the outermost.
        name: Name of the mesh axis.
        size: Number of ranks.
        groups: Member numbers indexed `[group][rank]`. The members of a group differ
            only along this axis and exchange with each other.
        agreements: Agreements in chronological order, the first starting at step 0.
        b1: Adam's first-moment decay. None for other optimizers.
        stride: Product of the sizes of the replica axes inside this one.
        seed: The run's `train.seed`.
        sharding: Layout of one replica over its devices.
        examples_per_rank: Training-set sizes. Empty unless data is partitioned.
        num_stragglers: Number of stragglers tolerated by `coded`, otherwise 0.
        has_quorum: Whether an exchange may proceed without late members.
        sent_by_rows: The tables whose gradients are averaged without a codec.
        frozen: The paths of the parameters that the scheme does not train.
        own_code: For each phase of the rule, what the engine calls instead of
            implementing it: a plugin's functions, optax's outer optimizer, or None.
        clients: The client that each rank trains for. Empty if the data has none.
        share: The weight of those clients among all.
    """

    index: int
    name: str
    size: int
    groups: tuple[tuple[int, ...], ...]
    agreements: tuple[Agreement, ...]
    b1: float | None
    stride: int
    seed: int
    sharding: ReplicaSharding
    examples_per_rank: tuple[int, ...]
    num_stragglers: int
    has_quorum: bool
    sent_by_rows: tuple[str, ...] = ()
    frozen: tuple[str, ...] = ()
    own_code: tuple[Any, ...] = ()
    clients: tuple[int, ...] = ()
    share: float = 1.0

    def agreement_at(self, step: int) -> Agreement:
        """Returns the agreement that is active at `step`."""
        return self.agreements[_find_phase(self.agreements, step)]

    @property
    def rules(self) -> list[Any]:
        """Consistency rule of each phase, or just the settings of the strategy."""
        return [a.consistency for a in self.agreements if a.start == a.rule_start]

    @property
    def has_separate_models(self) -> bool:
        """Whether the ranks are the members of an ensemble or a population."""
        return isinstance(self.rules[0], SeparateModels)

    @property
    def is_loose(self) -> bool:
        """Whether replicas along the axis can differ between steps, in any phase."""
        return self.has_separate_models or any(
            is_loose(a.centralization, a.consistency) for a in self.agreements
        )

    @property
    def team_size(self) -> int:
        """Number of consecutive ranks that train on the same examples."""
        is_population = isinstance(self.rules[0], Population)
        return self.size if is_population else self.num_stragglers + 1

    @property
    def num_members(self) -> int:
        """Number of members in the whole mesh, not just along this axis."""
        return len(self.groups) * self.size

    def make_context(
        self, group: Sequence[int], paths: tuple[str, ...], exchange_index: int
    ) -> ExchangeContext:
        """Returns the context of one exchange of the given leaves within a group."""
        outer_rank, dims = self.get_outer_rank(group[0]), self.sharding.dims
        return ExchangeContext(
            axis_name=self.name,
            paths=paths,
            index=exchange_index,
            b1=self.b1,
            seed=self.seed,
            outer_rank=outer_rank,
            dims=dims,
            roles=self.sharding.roles,
            frozen=self.frozen,
        )

    def get_rank(self, member: int) -> int:
        """Returns a member's position along this axis."""
        return member // self.stride % self.size

    def get_outer_rank(self, member: int) -> int:
        """Returns a member's row-major position over the axes outside this one."""
        return member // (self.size * self.stride)


def make_replica_axes(
    scheme: Scheme,
    sharding: ReplicaSharding = UNSHARDED,
    examples_per_rank: tuple[int, ...] = (),
    frozen: tuple[str, ...] = (),
) -> tuple[ReplicaAxis, ...]:
    """Returns the scheme's replica and ensemble axes, outermost first.

    Args:
        scheme: The user's declaration of the mesh and its clauses.
        sharding: Layout of one replica over its devices.
        examples_per_rank: Training-set size of each rank of the outermost axis, if the
            data is partitioned over that axis.
        frozen: See `ReplicaAxis`.

    Raises:
        ValueError: If the scheme combines clauses illegally.

    Example:
        >>> from diamond.dsl.vocabulary import Axis
        >>> mesh = (Axis("site", 2), Axis("host", 4))
        >>> blocks = (Replicas("host"), Replicas("site"))
        >>> scheme = Scheme("s", mesh=mesh, replicas=blocks)
        >>> [(axis.name, axis.size) for axis in make_replica_axes(scheme)]
        [('site', 2), ('host', 4)]
    """
    # A scheme that discards its updates still has a meaning, which `replay` needs for a
    # stored run.
    findings = (x for x in check_legality(scheme) if x.code != DISCARDED_UPDATE)
    raise_errors(findings, prefix="the scheme is invalid: ")
    agreements = {block.axis: _make_agreements(block) for block in scheme.replicas}
    redundancies = {block.axis: block.redundancy for block in scheme.replicas}
    for clause in scheme.parallelism:
        if isinstance(clause.strategy, SeparateModels):
            # Such an axis is modeled as a rule that never exchanges.
            agreement = Agreement(0, 0, AllReduce(), clause.strategy, NoCompression())
            agreements[clause.axis] = (agreement,)
    # The remaining mesh axes shard a single replica, which `sharding` describes.
    mesh_axes = [axis for axis in scheme.mesh if axis.name in agreements]
    sizes = tuple(axis.size for axis in mesh_axes)
    axes, row_exchanges = [], find_row_exchanges(scheme) or {}
    for index, axis in enumerate(mesh_axes):
        redundancy = redundancies.get(axis.name)
        num_stragglers = redundancy.stragglers if isinstance(redundancy, Coded) else 0
        replica_axis = ReplicaAxis(
            index=index,
            name=axis.name,
            size=axis.size,
            groups=list_groups(sizes, index),
            agreements=agreements[axis.name],
            b1=warmup.get_adam_beta(scheme.train.optimizer, "b1"),
            stride=math.prod(sizes[index + 1 :]),
            seed=scheme.train.seed,
            sharding=sharding,
            has_quorum=isinstance(redundancy, Quorum),
            examples_per_rank=examples_per_rank if index == 0 else (),
            num_stragglers=num_stragglers,
            sent_by_rows=sharding.by_rows if axis.name in row_exchanges else (),
            frozen=frozen,
        )
        axes.append(replica_axis)
    return tuple(axes)


def _make_agreements(block: Replicas) -> tuple[Agreement, ...]:
    """Merges the three clause schedules of a `replicas` block into agreements."""
    centralizations = list_phases(block.centralization)
    rules = list_phases(block.consistency)
    codecs = list_phases(block.compression)
    phases = (*centralizations, *rules, *codecs)
    agreements: list[Agreement] = []
    for index, start in enumerate(sorted({phase.start for phase in phases})):
        rule_index = _find_phase(rules, start)
        codec = codecs[_find_phase(codecs, start)]
        agreement = Agreement(
            index=index,
            start=start,
            centralization=centralizations[_find_phase(centralizations, start)].value,
            consistency=rules[rule_index].value,
            compression=codec.value,
            rule_index=rule_index,
            rule_start=rules[rule_index].start,
            codec_start=codec.start,
            codec_state_index=index,
            codec_state_start=start,
        )
        # Carry residuals over for as long as they keep their meaning.
        if agreements and _can_share_codec_state(agreements[-1], agreement):
            agreement = replace(
                agreement,
                codec_state_index=agreements[-1].codec_state_index,
                codec_state_start=agreements[-1].codec_state_start,
            )
        agreements.append(agreement)
    return tuple(agreements)


def _can_share_codec_state(old: Agreement, new: Agreement) -> bool:
    """Whether adjacent agreements encode the same quantity in the same way."""
    before, after = old.centralization, new.centralization
    if old.codec_start != new.codec_start or type(before) is not type(after):
        return False
    if isinstance(before, AllReduce) and (
        before.reduce != after.reduce or before.weights != after.weights
    ):
        return False
    # Gradients mean the same under every rule, but parameter deltas are relative to the
    # reference point of one particular rule.
    return old.rule_index == new.rule_index or (
        exchanges_gradients(before, old.consistency)
        and exchanges_gradients(after, new.consistency)
    )


def _find_phase(phases: Sequence[Phase[Any] | Agreement], step: int) -> int:
    """Returns the index of the last phase that starts at or before `step`."""
    return max(i for i, phase in enumerate(phases) if phase.start <= step)
