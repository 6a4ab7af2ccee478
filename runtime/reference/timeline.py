"""The replica axes of a scheme, and their clauses at each step.

Each of an axis's three clauses may have its own schedule. Splitting the steps at every
change of any of them gives the *agreements* of the axis:

    centralization  |      allreduce                        ...
    consistency     | synchronous |  local(every = 2)       ...
    compression     |    none           |  int8             ...
    agreements      |  0          |  1  |  2                ...

The state of a rule lasts for its phase of consistency. That of a codec lasts for its
phase of compression, as long as the codec encodes the same kind of values: gradients,
under any rules, or displacements from the anchors of one rule. A codec with a warm-up
(see `warmup`) has one state for all of its stages.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import jax
import numpy as np

from diamond.dsl.legality import check_legality, raise_errors
from diamond.dsl.vocabulary import (
    AllReduce,
    Coded,
    Ensemble,
    Local,
    NoCompression,
    Phase,
    Quorum,
    Replicas,
    Scheme,
    phases_of,
)
from diamond.dsl.vocabulary.traits import exchanges_gradients
from diamond.runtime.reference import compute, warmup
from diamond.runtime.reference.shards import UNSHARDED, ReplicaSharding

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Agreement:
    """The clauses of an axis from step `start` until the next agreement.

    Attributes:
        index: Index among the axis's agreements.
        start: The first step.
        centralization: Who talks to whom.
        consistency: The rule.
        compression: The codec, as written in the scheme.
        rule_index: Index of the rule among the axis's phases of consistency.
        rule_start: The first step of that phase.
        codec_start: The first step of the codec's phase of compression.
        codec_state_index: Index of the agreement at which the codec's state began.
        codec_state_start: The first step of that agreement.
    """

    index: int
    start: int
    centralization: Any
    consistency: Any
    compression: Any
    rule_index: int
    rule_start: int
    codec_start: int
    codec_state_index: int
    codec_state_start: int

    @property
    def every(self) -> int:
        """Steps from one exchange to the next."""
        return int(getattr(self.consistency, "every", 1))

    @property
    def num_fragments(self) -> int:
        """Fragments of the model, which are exchanged one after another."""
        return self.consistency.fragments if isinstance(self.consistency, Local) else 1

    def age(self, step: int) -> int:
        """Returns the steps since the rule began."""
        return step - self.rule_start

    def is_due(self, step: int, fragment: int | None = None) -> bool:
        """Whether a fragment, by default the last, is exchanged at a step.

        Example:
            >>> agreement = Agreement(0, 3, None, Local(every=2), None, 1, 3, 0, 0, 3)
            >>> [agreement.is_due(step) for step in range(3, 8)]
            [False, True, False, True, False]
        """
        return (self.age(step) + 1 - self._offset(fragment)) % self.every == 0

    def count_exchanges(self, step: int, fragment: int | None = None) -> int:
        """Counts the exchanges of a fragment before a step, since the memory began.

        Example:
            >>> rule = Local(every=4, fragments=2)
            >>> agreement = Agreement(0, 0, None, rule, None, 0, 0, 0, 0, 0)
            >>> [agreement.count_exchanges(step, fragment=0) for step in range(8)]
            [0, 0, 1, 1, 1, 1, 2, 2]
        """
        shift = self.every - self._offset(fragment)
        age, age_at_start = self.age(step), self.age(self.codec_state_start)
        return (age + shift) // self.every - (age_at_start + shift) // self.every

    def codec_at(self, step: int) -> Any:
        """Returns the codec that is active at a step."""
        return warmup.get_active_codec(self.compression, step - self.codec_start)

    def _offset(self, fragment: int | None) -> int:
        """Returns the offset in each period at which a fragment is exchanged."""
        fragment = self.num_fragments - 1 if fragment is None else fragment
        return (fragment + 1) * self.every // self.num_fragments


@dataclass(frozen=True, slots=True)
class ReplicaAxis:
    """A replica axis with its agreements in the order of time.

    Attributes:
        index: Index among the replica axes, from the outermost.
        name: The name of the mesh axis.
        size: Members along the axis.
        groups: The members that exchange over the axis, group by group.
        rules: The phases of consistency.
        agreements: The first starts at step 0.
        b1: Adam's b1; None for other optimizers.
        inside: The number of members along all inner axes.
        seed: The seed of the run.
        sharding: How one copy is sharded.
        examples: The number of examples of each member, if members are sites.
        stragglers: Members that are late at each step, under `coded`.
        has_quorum: Whether members may be late, and so have different anchors.
    """

    index: int
    name: str
    size: int
    groups: tuple[tuple[int, ...], ...]
    rules: tuple[Any, ...]
    agreements: tuple[Agreement, ...]
    b1: float | None = None
    inside: int = 1
    seed: int = 0
    sharding: ReplicaSharding = UNSHARDED
    examples: tuple[int, ...] = ()
    stragglers: int = 0
    has_quorum: bool = False

    def agreement_at(self, step: int) -> Agreement:
        """Returns the agreement of a step."""
        return [each for each in self.agreements if each.start <= step][-1]

    def weigh(self, step: int, values: Sequence[T]) -> list[T]:
        """Scales each member's arrays by N n_i / n, if examples are weights at a step.

        Then the mean of the N results is sum_i (n_i / n) v_i.

        Args:
            step: The step.
            values: One tree of arrays per member of a group.
        """
        term = self.agreement_at(step).centralization
        if not isinstance(term, AllReduce) or term.weights == "equal":
            return list(values)

        def scale(value: T, factor: float) -> T:
            scaled: T = jax.tree.map(
                lambda leaf: (
                    leaf * leaf.dtype.type(factor)
                    if compute.is_floating(leaf)
                    else leaf
                ),  # counts are equal
                value,
            )
            return scaled

        factors = [self.size * num / sum(self.examples) for num in self.examples]
        return list(map(scale, values, factors))

    @property
    def num_members(self) -> int:
        """Total number of members."""
        return sum(map(len, self.groups))

    def rank_of(self, member: int) -> int:
        """Returns the index of a member along the axis."""
        return next(group.index(member) for group in self.groups if member in group)

    def outer_rank_of(self, member: int) -> int:
        """Returns the rank of a member along the outer axes, row-major."""
        return member // (self.size * self.inside)


def make_replica_axes(
    scheme: Scheme,
    sharding: ReplicaSharding = UNSHARDED,
    examples: tuple[int, ...] = (),
) -> tuple[ReplicaAxis, ...]:
    """Returns the replica axes of a scheme, from the outermost.

    Args:
        scheme: The scheme.
        sharding: How one copy is sharded.
        examples: The number of examples of each member of the outermost axis, if its
            members are sites.

    Raises:
        ValueError: If the language refuses the scheme.

    Example:
        >>> from diamond.dsl.vocabulary import Axis
        >>> mesh = (Axis("site", 2), Axis("host", 4))
        >>> blocks = (Replicas("host"), Replicas("site"))
        >>> scheme = Scheme("s", mesh=mesh, replicas=blocks)
        >>> [(axis.name, axis.size) for axis in make_replica_axes(scheme)]
        [('site', 2), ('host', 4)]
    """
    raise_errors(check_legality(scheme), prefix="the scheme is invalid: ")
    roles: dict[str, Replicas | Ensemble] = {
        each.axis: each for each in scheme.replicas
    }
    for parallel in scheme.parallelism:
        if isinstance(parallel.strategy, Ensemble):
            roles[parallel.axis] = parallel.strategy
    mesh_axes = [axis for axis in scheme.mesh if axis.name in roles]
    sizes = tuple(axis.size for axis in mesh_axes)
    axes = []
    for index, axis in enumerate(mesh_axes):
        role = roles[axis.name]
        if isinstance(role, Ensemble):  # its members exchange nothing
            rules: tuple[Any, ...] = (role,)
            agreement = Agreement(
                0, 0, AllReduce(), role, NoCompression(), 0, 0, 0, 0, 0
            )
            agreements: tuple[Agreement, ...] = (agreement,)
        else:
            rules = tuple(phase.value for phase in phases_of(role.consistency))
            agreements = _make_agreements(role)
        code = getattr(role, "redundancy", None)
        axes.append(
            ReplicaAxis(
                index=index,
                name=axis.name,
                size=axis.size,
                groups=list_groups(sizes, index),
                rules=rules,
                agreements=agreements,
                b1=warmup.get_adam_betas(scheme.train.optimizer)[0],
                inside=math.prod(sizes[index + 1 :]),
                seed=scheme.train.seed,
                sharding=sharding,
                has_quorum=isinstance(code, Quorum),
                examples=() if index else examples,
                stragglers=code.stragglers if isinstance(code, Coded) else 0,
            )
        )
    return tuple(axes)


def list_groups(sizes: tuple[int, ...], axis: int) -> tuple[tuple[int, ...], ...]:
    """Lists the groups of members that only differ along one axis.

    Members are numbered row-major, the outermost axis slowest.

    Example:
        >>> list_groups((2, 3), axis=0)
        ((0, 3), (1, 4), (2, 5))
        >>> list_groups((2, 3), axis=1)
        ((0, 1, 2), (3, 4, 5))
    """
    numbers = np.arange(np.prod(sizes, dtype=int)).reshape(sizes)
    rows = np.moveaxis(numbers, axis, -1).reshape(-1, sizes[axis])
    return tuple(tuple(row) for row in rows.tolist())


def _make_agreements(block: Replicas) -> tuple[Agreement, ...]:
    """Splits the steps at every change of a clause."""
    centralizations = phases_of(block.centralization)
    rules = phases_of(block.consistency)
    codecs = phases_of(block.compression)
    phases = (*centralizations, *rules, *codecs)
    agreements: list[Agreement] = []
    for index, start in enumerate(sorted({phase.start for phase in phases})):
        rule_index = _phase_at(rules, start)
        codec = codecs[_phase_at(codecs, start)]
        agreement = Agreement(
            index=index,
            start=start,
            centralization=centralizations[_phase_at(centralizations, start)].value,
            consistency=rules[rule_index].value,
            compression=codec.value,
            rule_index=rule_index,
            rule_start=rules[rule_index].start,
            codec_start=codec.start,
            codec_state_index=index,
            codec_state_start=start,
        )
        if agreements and _encoded_kind(agreements[-1]) == _encoded_kind(agreement):
            agreement = replace(
                agreement,
                codec_state_index=agreements[-1].codec_state_index,
                codec_state_start=agreements[-1].codec_state_start,
            )
        agreements.append(agreement)
    return tuple(agreements)


def _encoded_kind(agreement: Agreement) -> tuple[Any, ...]:
    """Returns the kind of values that a codec encodes, which its state depends on."""
    term = agreement.centralization
    is_gradient = exchanges_gradients(term, agreement.consistency)
    values = "gradients" if is_gradient else ("displacements", agreement.rule_index)
    is_allreduce = isinstance(term, AllReduce)
    result = (term.reduce, term.weights) if is_allreduce else type(term)
    return values, result, agreement.codec_start


def _phase_at(phases: Sequence[Phase[Any]], step: int) -> int:
    return max(i for i, phase in enumerate(phases) if phase.start <= step)
