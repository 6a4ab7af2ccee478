"""The state of the reference engine between steps.

Members are numbered row-major over the replica axes, the outermost axis slowest.
Values of members are in tuples with one entry per member. Each phase of an axis has its
own entry from the start, so the structure never changes over a run: a phase that has
not begun has the state that it would begin with now.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple, TypeVar

from diamond.runtime.reference.timeline import ReplicaAxis
from diamond.runtime.reference.vectors import Tree, Vector, flatten, unflatten

PerMember = tuple[Any, ...]
T = TypeVar("T")


class ReferenceState(NamedTuple):
    """Everything that a step reads and writes; each step creates a new one.

    The state of a rule, a codec or push-sum for one member is a named tuple that is
    declared next to it, or None if it has no state. The phases of `rules` are those of
    the axis's consistency; the phases of `codecs` and `push_sums` are the axis's
    agreements, of which the first of those that share a codec's state holds it. An
    agreement has one part per fragment of the model.
    """

    # Checkpoints name arrays by these fields.
    step: int  # steps taken so far
    params: tuple[Tree, ...]  # [members]: x_i, nested dicts of arrays
    optimizer: PerMember  # [members]: the optax state
    rules: tuple[tuple[PerMember, ...], ...]  # [axes][phases][members]
    codecs: tuple[tuple[tuple[PerMember, ...], ...], ...]  # [axes][phases][parts][mem.]
    push_sums: tuple[tuple[PerMember, ...], ...]  # [axes][phases][members]
    scattered: PerMember = ()  # [members]: residuals of the compressed reduce-scatter
    variables: tuple[Tree, ...] = ()  # [members]: those that are not parameters
    averages: tuple[Tree, ...] = ()  # [members]: of the parameters, over the steps

    @property
    def flat_params(self) -> list[Vector]:
        """Each member's parameters as one vector."""
        return [flatten(x) for x in self.params]

    def with_flat_params(self, vectors: Sequence[Vector]) -> "ReferenceState":
        """Replaces each member's parameters."""
        pairs = zip(vectors, self.params, strict=True)
        return self._replace(params=tuple(unflatten(x, like) for x, like in pairs))

    def rule_states(self, axis: ReplicaAxis) -> PerMember:
        """Returns the state of an axis's current rule."""
        return self.rules[axis.index][axis.agreement_at(self.step).rule_index]

    def with_rule_states(
        self, axis: ReplicaAxis, memory: Sequence[Any]
    ) -> "ReferenceState":
        """Replaces the state of an axis's current rule."""
        phase = axis.agreement_at(self.step).rule_index
        phases = _replace_item(self.rules[axis.index], phase, tuple(memory))
        return self._replace(rules=_replace_item(self.rules, axis.index, phases))

    def codec_states(self, axis: ReplicaAxis, fragment: int) -> PerMember:
        """Returns the state of an axis's current codec for a fragment."""
        phase = axis.agreement_at(self.step).codec_state_index
        return self.codecs[axis.index][phase][fragment]

    def with_codec_states(
        self, axis: ReplicaAxis, fragment: int, memory: Sequence[Any]
    ) -> "ReferenceState":
        """Replaces the state of an axis's current codec for a fragment."""
        phases, phase = (
            self.codecs[axis.index],
            axis.agreement_at(self.step).codec_state_index,
        )
        fragments = _replace_item(phases[phase], fragment, tuple(memory))
        phases = _replace_item(phases, phase, fragments)
        return self._replace(codecs=_replace_item(self.codecs, axis.index, phases))

    def push_sum_states(self, axis: ReplicaAxis) -> PerMember:
        """Returns the push-sum state of an axis."""
        return self.push_sums[axis.index][axis.agreement_at(self.step).index]

    def with_push_sum_states(
        self, axis: ReplicaAxis, memory: Sequence[Any]
    ) -> "ReferenceState":
        """Replaces the push-sum state of an axis."""
        phase = axis.agreement_at(self.step).index
        phases = _replace_item(self.push_sums[axis.index], phase, tuple(memory))
        return self._replace(
            push_sums=_replace_item(self.push_sums, axis.index, phases)
        )


def _replace_item(items: tuple[T, ...], index: int, item: T) -> tuple[T, ...]:
    return (*items[:index], item, *items[index + 1 :])
