"""The training state of the NumPy reference engine.

The engine simulates every model replica (member) explicitly, so most fields are tuples
with one entry per member, numbered row-major over the replica axes.

An axis's clauses may change during training. A *phase* is an interval with one
consistency rule, and an *agreement* is an interval in which no clause changes. Each has
a slot from step 0, so the pytree structure is constant over a run. The accessors select
the slot that is active at the current step.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Tree, Vector, flatten, unflatten

PerMember = tuple[Any, ...]
# Levels of nesting above the per-member tuples in a `ReferenceState` field, if not 0.
_MEMBER_DEPTHS = {"rules": 2, "codecs": 3, "push_sums": 2}


class ReferenceState(NamedTuple):
    """Immutable state that `ReferenceEngine.step` maps to its successor.

    Attributes:
        step: Number of completed steps.
        params: Each member's unsharded parameters, as nested dicts of NumPy arrays.
        optimizer: Each member's optax state.
        rules: Consistency-rule states, indexed `[axis][phase][member]`. Each rule
            defines its state type, and stateless rules use None.
        codecs: Codec states such as error-feedback residuals, indexed
            `[axis][agreement][model fragment][member]`. Agreements that share a state
            use the slot of the first one.
        push_sums: Gossip's states of push-sum or of CHOCO-SGD, indexed
            `[axis][agreement][member]`. The entries are None without those.
        zero_residuals: Each member's residuals of ZeRO's compressed reduce-scatter.
        variables: Each member's non-parameter variables, such as batch statistics.
        averages: Each member's exponential moving average of its parameters.
        period: The state of `by_loss`, or None.
        norms: Each member's recent gradient norms under `skip_spikes`, oldest first.
        logged: Within a step, each member's metrics from the round of a plugin's rule.
        clients: What all clients keep between their rounds (`clients.py`), or None.
    """

    step: int
    params: tuple[Tree, ...]
    optimizer: PerMember
    rules: tuple[tuple[PerMember, ...], ...]
    codecs: tuple[tuple[tuple[PerMember, ...], ...], ...]
    push_sums: tuple[tuple[PerMember, ...], ...]
    # These three are empty unless the scheme or the model needs them.
    zero_residuals: PerMember = ()
    variables: tuple[Tree, ...] = ()
    averages: tuple[Tree, ...] = ()
    period: Any = None
    norms: PerMember = ()
    logged: PerMember = ()
    clients: Any = None

    @property
    def flat_params(self) -> list[Vector]:
        """Each member's parameters as a newly allocated `[num_params]` vector."""
        return [flatten(x) for x in self.params]

    def with_flat_params(self, vectors: Sequence[Vector]) -> ReferenceState:
        """Returns a copy whose parameters are unpacked from one vector per member."""
        pairs = zip(vectors, self.params, strict=True)
        return self._replace(params=tuple(unflatten(x, like) for x, like in pairs))

    def rule_states(self, axis: ReplicaAxis) -> PerMember:
        """Returns each member's state for the rule that is active on `axis`."""
        return self.rules[axis.index][axis.agreement_at(self.step).rule_index]

    def with_rule_states(
        self, axis: ReplicaAxis, states: Sequence[Any]
    ) -> ReferenceState:
        """Returns a copy in which `rule_states(axis)` is `states`."""
        path = axis.index, axis.agreement_at(self.step).rule_index
        return self._replace(rules=_set_nested(self.rules, path, tuple(states)))

    def codec_states(self, axis: ReplicaAxis, fragment_index: int) -> PerMember:
        """Returns each member's active codec state for one fragment of the model."""
        slot = axis.agreement_at(self.step).codec_state_index
        return self.codecs[axis.index][slot][fragment_index]

    def with_codec_states(
        self, axis: ReplicaAxis, fragment_index: int, states: Sequence[Any]
    ) -> ReferenceState:
        """Returns a copy in which `codec_states(axis, fragment_index)` is `states`."""
        slot = axis.agreement_at(self.step).codec_state_index
        path = axis.index, slot, fragment_index
        return self._replace(codecs=_set_nested(self.codecs, path, tuple(states)))

    def push_sum_states(self, axis: ReplicaAxis) -> PerMember:
        """Returns each member's active push-sum state on `axis`."""
        return self.push_sums[axis.index][axis.agreement_at(self.step).index]

    def with_push_sum_states(
        self, axis: ReplicaAxis, states: Sequence[Any]
    ) -> ReferenceState:
        """Returns a copy in which `push_sum_states(axis)` is `states`."""
        path = axis.index, axis.agreement_at(self.step).index
        return self._replace(push_sums=_set_nested(self.push_sums, path, tuple(states)))


def map_members(fn: Callable[..., Any], *states: ReferenceState) -> ReferenceState:
    """Like `jax.tree.map`, but treats the per-member tuples of `states` as leaves."""

    def descend(depth: int, *nodes: Any) -> Any:
        if depth == 0:
            return fn(*nodes)
        return tuple(descend(depth - 1, *items) for items in zip(*nodes, strict=True))

    fields = {
        name: descend(_MEMBER_DEPTHS.get(name, 0), *(getattr(s, name) for s in states))
        for name in ReferenceState._fields
        if name not in ("step", "period", "clients")  # All members share these.
    }
    return states[0]._replace(**fields)


def _set_nested(nested: tuple[Any, ...], path: Sequence[int], value: Any) -> Any:
    """Returns a copy of nested tuples with `nested[path[0]][path[1]]...` replaced."""
    index, *rest = path
    child = _set_nested(nested[index], rest, value) if rest else value
    return (*nested[:index], child, *nested[index + 1 :])
