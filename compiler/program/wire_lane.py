"""The wire lane: a second mesh that computes means during the next steps.

If a mean is applied with a delay, the steps between need not wait for it. But XLA's CPU
backend does not overlap communication within a program, and runs the programs of a
device one after the other. So the lane uses other devices of the same processes, and a
step is three programs:

    before_lane   the gradient, and exchanges of gradients up to the one on the lane
    on_lane       the mean of the contributions to an exchange
    after_lane    everything else, with means from earlier steps

`before_lane` (for gradients) or `after_lane` (for parameters) returns the contribution,
and the `after_lane` of a later step uses the mean. All values are equal to those of a
step in one program.
"""

import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import PartitionSpec

from diamond.compiler.exchange.contract import Leaves, Tree, keep_state
from diamond.compiler.plan import APPLY_PENDING, Subject
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.plan.scopes import SCOPE
from diamond.compiler.step.bound_exchanges import ActiveExchanges, BoundExchange
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.member_step import (
    StepValues,
    compute_gradients,
    exchange_gradients,
    reduce_compressed,
    select_exchanges,
    update_and_exchange,
)
from diamond.compiler.step.state import StateArrays, add_dims, drop_dims
from diamond.compiler.step.task import Batch

Means = dict[str, Leaves]


class BeforeLane(NamedTuple):
    """What a step computes before it needs a mean from the lane.

    Attributes:
        gradients: This device's, after the exchanges that come before the lane's.
        rules: The new states of the rules of these exchanges.
        mixers: The new states of their mixers.
        variables: The model's other variables after the loss.
    """

    gradients: Leaves
    rules: dict[str, Tree]
    mixers: dict[str, Tree]
    variables: Tree


class StepPart(NamedTuple):
    """A part of a step: a function of global arrays, with its results' specs."""

    run: Callable[..., Any]
    out_specs: Any


class WireLane(NamedTuple):
    """The three functions of a step, over global arrays.

    Their `StateArrays` lack the means in transit and the states of the lane's mixers,
    so
    that no program waits for a mean that it does not use.

    Attributes:
        context: The mesh that computes the steps, with plan and task.
        exchanges: The exchanges that run on the lane, by name.
    """

    context: StepContext
    exchanges: dict[str, BoundExchange]

    def select_sent(self, due: DueExchanges, subject: Subject) -> dict[str, int]:
        """Returns the exchanges that compute a mean at a step, with their patterns."""
        return {
            name: pattern
            for name, pattern in sorted(due)
            if name in self.exchanges
            and pattern != APPLY_PENDING
            and self.exchanges[name].exchange.subject == subject
        }

    def select_used(self, due: DueExchanges) -> list[str]:
        """Returns the exchanges whose oldest mean is used at a step."""
        return sorted(
            name
            for name, pattern in due
            if name in self.exchanges
            and (pattern == APPLY_PENDING or not self.exchanges[name].rule.delay)
        )

    def before_lane(self, due: DueExchanges) -> StepPart:
        """Returns (arrays, batch) -> (`BeforeLane`, a loss per shard of the batch)."""
        context, active = self.context, self.context.select_due(due)
        before = self._select_gradients_before_lane(active)
        out_specs = (self._before_lane_specs(before), context.specs.losses)

        def body(arrays: StateArrays, batch: Batch) -> tuple[BeforeLane, Any]:
            local, model = context.drop_replica_dims(arrays), context.model
            loss, gradients, variables = compute_gradients(local, batch, model, active)
            values = reduce_compressed(local, gradients, model)
            values = exchange_gradients(values, local, model, before)
            changed = local._replace(**self._select_changed(values, before))
            changed = context.add_replica_dims(changed)
            losses = add_dims(loss, len(context.specs.losses))
            leaves = add_dims(values.leaves, self._num_axes)
            variables = add_dims(variables, len(context.replica_dims.params))
            return BeforeLane(leaves, changed.rules, changed.mixers, variables), losses

        def run(arrays: StateArrays, batch: Batch) -> tuple[BeforeLane, Any]:
            in_specs = (self._state_specs, context.specs.for_batch(batch))
            return context.shard_map(body, in_specs, out_specs)(arrays, batch)  # type: ignore[no-any-return]

        return StepPart(run, out_specs)

    def after_lane(self, due: DueExchanges) -> StepPart:
        """Returns (arrays, `BeforeLane`, means) -> (arrays, contributions)."""
        context, active = self.context, self.context.select_due(due)
        before = self._select_gradients_before_lane(active)
        sent = self.select_sent(due, "parameters")

        def body(
            arrays: StateArrays, earlier: BeforeLane, means: Means
        ) -> tuple[StateArrays, Means]:
            rules = arrays.rules | earlier.rules
            mixers = arrays.mixers | earlier.mixers
            local = arrays._replace(
                rules=rules, mixers=mixers, variables=earlier.variables
            )
            local = context.drop_replica_dims(local)
            # This is the code of a step in one program, but the mixers of the lane's
            # exchanges send nothing. They return their input as their state, which is
            # unused here, since the real one is on the lane.
            offline = [
                (self._take_offline(bound, means), pattern) for bound, pattern in active
            ]
            empty = {bound.mixer_key: () for bound in self.exchanges.values()}
            leaves = drop_dims(earlier.gradients, self._num_axes)
            values = StepValues(leaves, local.rules, {**local.mixers, **empty})
            after = select_exchanges(offline, "gradients")[len(before) :]
            values = exchange_gradients(values, local, context.model, after)
            local = update_and_exchange(
                values, local, context.task, context.model, offline
            )
            contributions = {n: local.mixers[self.exchanges[n].mixer_key] for n in sent}
            local = local._replace(mixers=self.drop_lane_mixers(local.mixers))
            return context.add_replica_dims(local), add_dims(
                contributions, self._num_axes
            )

        used = self._mean_specs(self.select_used(due))
        in_specs = (self._state_specs, self._before_lane_specs(before), used)
        out_specs = (self._state_specs, dict.fromkeys(sent, self.device_spec))
        return StepPart(context.shard_map(body, in_specs, out_specs), out_specs)

    def on_lane(self, name: str, pattern: int) -> StepPart:
        """Returns (contribution, the mixer's state, queue) -> (mean, state, queue).

        The queue is one number per device, which each program on the lane gets from the
        previous one. It keeps them in order: XLA might run two at once in a process
        with one device, and gloo would confuse their messages.
        """
        bound = self.exchanges[name]
        spec = self.mixer_specs[bound.mixer_key]
        num = len(self.context.replica_dims.mixers[bound.mixer_key])

        def body(
            contribution: Leaves, state: Tree, queue: jax.Array
        ) -> tuple[Leaves, Tree, jax.Array]:
            leaves = drop_dims(contribution, self._num_axes)
            state = drop_dims(state, num)
            with jax.named_scope(f"{SCOPE}{name}"):
                mean, state = bound.mixer.mean(leaves, state, pattern)
            mean = add_dims(mean, self._num_rule_dims(bound))
            return mean, add_dims(state, num), queue + 1

        in_specs = (self.device_spec, spec, self.device_spec)
        out_specs = (self._mean_specs([name])[name], spec, self.device_spec)
        return StepPart(self.context.shard_map(body, in_specs, out_specs), out_specs)

    def needs_one_program(self, due: DueExchanges) -> bool:
        """Whether a step that needs states on the lane is still a single program.

        This happens where a phase of a schedule has an exchange that does not overlap,
        but shares the codec's state with one that does.
        """
        return any(
            bound.mixer_key in self.mixer_specs
            for bound, _ in self.context.select_due(due)
            if bound.exchange.name not in self.exchanges
        )

    @property
    def mixer_specs(self) -> dict[str, PartitionSpec]:
        """The specs of the states of the lane's mixers, by their key."""
        keys = {bound.mixer_key for bound in self.exchanges.values()}
        specs = self.context.specs.state.mixers
        return {key: spec for key, spec in specs.items() if key in keys}

    def drop_lane_mixers(self, mixers: dict[str, Tree]) -> dict[str, Tree]:
        """Returns the states of the mixers that are not on the lane."""
        on_lane = self.mixer_specs
        return {key: state for key, state in mixers.items() if key not in on_lane}

    @property
    def device_spec(self) -> PartitionSpec:
        """The spec of arrays that differ on every device."""
        return PartitionSpec(*(axis.name for axis in self.context.plan.axes))

    @property
    def _num_axes(self) -> int:
        return len(self.context.plan.axes)

    def _num_rule_dims(self, bound: BoundExchange) -> int:
        return len(self.context.replica_dims.rules[bound.rule_key])

    @property
    def _state_specs(self) -> StateArrays:
        specs = self.context.specs.state
        return specs._replace(mixers=self.drop_lane_mixers(specs.mixers))

    def _mean_specs(self, names: Iterable[str]) -> dict[str, PartitionSpec]:
        specs = self.context.specs.state.rules
        return {name: specs[self.exchanges[name].rule_key] for name in names}

    def _before_lane_specs(self, before: ActiveExchanges) -> BeforeLane:
        leaves: Any = self.device_spec
        state = self.context.specs.state
        changed = self._select_changed(state, before)
        return BeforeLane(leaves, **changed, variables=state.variables)

    def _select_changed(
        self, values: StepValues | StateArrays, before: ActiveExchanges
    ) -> dict[str, dict[str, Tree]]:
        """Returns the states that `before_lane` changes, and those of `zero`."""
        of_exchanges = {bound.mixer_key for bound in self.context.exchanges}
        keys = {bound.mixer_key for bound, _ in before}
        keys |= set(values.mixers) - of_exchanges
        return {
            "rules": {b.rule_key: values.rules[b.rule_key] for b, _ in before},
            "mixers": {
                key: state for key, state in values.mixers.items() if key in keys
            },
        }

    def _select_gradients_before_lane(self, active: ActiveExchanges) -> ActiveExchanges:
        """Returns the exchanges of gradients before the lane's."""
        inner = select_exchanges(active, "gradients")
        return list(
            itertools.takewhile(
                lambda pair: pair[0].exchange.name not in self.exchanges, inner
            )
        )

    def _take_offline(self, bound: BoundExchange, means: Means) -> BoundExchange:
        """Removes the communication from an exchange if it is on the lane.

        Its mixer returns its input, also as its state. Its rule applies a mean from the
        lane, if one is due.
        """
        if bound.exchange.name not in self.exchanges:
            return bound
        rule, pending = bound.rule, bound.rule.pending_means
        assert pending is not None
        mean = means.get(bound.exchange.name)
        if mean is not None:
            mean = drop_dims(mean, self._num_rule_dims(bound))

        def apply_mean(
            values: Leaves, sent: Leaves, x: Leaves, state: Tree
        ) -> tuple[Leaves, Tree]:
            del sent, x
            if rule.delay:
                return values, pending.on_send(values, state)
            assert mean is not None
            return pending.apply_oldest(values, mean, state)

        received = pending._replace(
            detach=lambda state: (() if mean is None else (mean,), state),
            attach=lambda means, state: state,
        )
        return bound._replace(
            rule=rule._replace(apply_mean=apply_mean, pending_means=received),
            mixer=bound.mixer._replace(mean=lambda leaves, *_: (leaves, leaves)),
        )


def find_lane_exchanges(
    exchanges: Sequence[BoundExchange],
) -> dict[str, BoundExchange]:
    """Returns the exchanges that can run on a lane, by name.

    Their means are applied with a delay. The exchanges of one clause share a state, so
    either all of them are on the lane or none.
    """
    late = [
        bound
        for bound in exchanges
        if bound.rule.pending_means is not None
        and bound.wire.size > 1
        and bound.mixer.server is None
        # Mixers on the lane are not notified when an outer axis moves the copies.
        and bound.mixer.on_outer_move is keep_state
    ]
    gradient_axes = [b.wire.axis for b in late if b.exchange.subject == "gradients"]
    # A step sends gradients to the lane once, so of several delayed exchanges of
    # gradients only the outermost runs there.
    able = [
        bound
        for bound in late
        if bound.exchange.subject == "parameters"
        or bound.wire.axis == gradient_axes[-1]
    ]
    unable_rules = {bound.rule_key for bound in exchanges if bound not in able}
    return {b.exchange.name: b for b in able if b.rule_key not in unable_rules}
