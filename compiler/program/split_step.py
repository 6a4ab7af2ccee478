"""Splits a training step so that delayed averaging can run on a second mesh.

A mean that is applied some steps later need not block the steps in between. However,
XLA's CPU backend neither overlaps communication within a program nor runs two programs
on one device at once. Such means are therefore computed on "twins", a mesh of
additional devices in the same processes, and a step is split into these parts:

    gradient   the gradient, and the gradient exchanges that precede the overlapped one
    mean       the mean of one overlapped exchange, on the twins
    update     the rest of the step, using means started in earlier steps
    arrival    the update's exchange of parameters, if it waits for a queued round

The results equal the unsplit step's. `overlapped.py` compiles and dispatches the parts.

An exchange averages gradients or parameters over one mesh axis. Its mixer computes the
mean, and its rule selects each replica's contribution and applies the result. `due` is
the set of `(exchange name, pattern index)` pairs that are scheduled at a step.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import PartitionSpec
from jax.stages import Wrapped

from diamond.compiler.cost.overlap import arrives_after_update
from diamond.compiler.exchange.contract import Leaves, Tree, keep_state
from diamond.compiler.plan import APPLY_PENDING, Subject
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.step.bound_exchanges import ActiveExchanges, BoundExchange
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.member_step import (
    compute_gradients,
    exchange_gradients,
    exchange_parameters,
    select_exchanges,
    update_and_exchange,
)
from diamond.compiler.step.state import StateArrays, add_dims, drop_dims
from diamond.compiler.step.task import Batch, Metrics
from diamond.dsl.vocabulary.queries.traits import list_moment_periods

Means = dict[str, Leaves]  # Keyed by exchange name.


class PartialStep(NamedTuple):
    """The intermediate results that the gradient part passes to the update part.

    Attributes:
        gradients: Gradient leaves after the exchanges that precede the overlapped one,
            with a leading dim for every mesh axis.
        changed: The rule and mixer states of the preceding exchanges, the state of ZeRO
            compression, and the model's variables. Everything else is empty.
    """

    gradients: Leaves
    changed: StateArrays


class SplitStep(NamedTuple):
    """Builds the parts of an overlapped step.

    The parts take and return `StateArrays` without pending means or twin mixer state,
    so that no part waits for a result of the twins that it does not use.

    Attributes:
        context: The mesh, plan and task to build the parts for.
        exchanges: The exchanges that run on the twins, by name.
    """

    context: StepContext
    exchanges: dict[str, BoundExchange]

    def select_sent(self, due: DueExchanges, subject: Subject) -> dict[str, int]:
        """Returns `{name: pattern}` for the `subject` means that the twins start."""
        return {
            name: pattern
            for name, pattern in sorted(due)
            if name in self.exchanges
            and pattern != APPLY_PENDING
            and self.exchanges[name].exchange.subject == subject
        }

    def select_applied(self, due: DueExchanges) -> list[str]:
        """Returns the overlapped exchanges that apply their oldest mean."""
        # A `delay` that ends between two rounds has its own `APPLY_PENDING` steps.
        # Other rules apply the oldest mean whenever they start a new one.
        rules = {name: bound.rule for name, bound in self.exchanges.items()}
        return sorted(
            name
            for name, pattern in due
            if name in rules
            and (pattern == APPLY_PENDING or rules[name].delay % rules[name].every == 0)
        )

    def select_arriving(self, due: DueExchanges) -> DueExchanges:
        """Returns the exchanges that the arrival part runs, and the update does not."""
        plan, applied = self.context.plan, self.select_applied(due)
        return frozenset(
            (name, pattern)
            for name, pattern in due
            if name in applied
            and arrives_after_update(plan, self.exchanges[name].exchange)
        )

    def make_gradient_part(self, due: DueExchanges) -> Wrapped:
        """Builds `(arrays, batch) -> (PartialStep, metrics per batch shard)`."""
        context = self.context
        active = context.select_due(due)
        preceding = self._select_preceding(active)

        def body(arrays: StateArrays, batch: Batch) -> tuple[PartialStep, Metrics]:
            """Computes one device's gradients and runs the preceding exchanges."""
            model = context.model
            local = context.drop_replica_dims(arrays)
            metrics, grads, variables = compute_gradients(local, batch, model, active)
            grads, mixers = model.reduce_compressed(grads, local.mixers)
            local = local._replace(mixers=mixers, variables=variables)
            leaves = jax.tree.leaves(grads)
            local, leaves = exchange_gradients(local, leaves, model, preceding)
            leaves = context.frozen.drop_gradients(leaves)
            changed = context.add_replica_dims(self._select_changed(local, preceding))
            # The gradients may differ on every device, so leaving the `shard_map`
            # requires a leading dim per mesh axis.
            return PartialStep(
                add_dims(leaves, len(self.device_spec)), changed
            ), metrics

        specs = self._make_partial_specs(preceding)
        run = context.shard_step(body, self._state_specs, specs)
        # The state is not donated, because the update part reads it too.
        return context.jit_step(run, due, (specs, context.specs.metrics))

    def make_update_part(self, due: DueExchanges) -> Wrapped:
        """Builds `(arrays, frozen, PartialStep, means) -> (arrays, norms, sent)`.

        `arrays` lack the `frozen` parameters. `means` has an entry for each exchange in
        `select_applied`. `norms` are the metrics of the gradient's norm, and `sent`
        holds the inputs of the parameter exchanges that start at this step.
        """
        context = self.context
        preceding = self._select_preceding(context.select_due(due))

        def update(
            arrays: StateArrays, active: ActiveExchanges, partial: PartialStep
        ) -> tuple[StateArrays, Metrics]:
            changed = context.drop_replica_dims(partial.changed)
            arrays = arrays._replace(
                rules=arrays.rules | changed.rules,
                mixers=arrays.mixers | changed.mixers,
                variables=changed.variables,
            )
            leaves = drop_dims(partial.gradients, len(self.device_spec))
            leaves = context.frozen.fill_gradients(leaves, context.plan.local_tensors)
            model = context.model
            remaining = select_exchanges(active, "gradients")[len(preceding) :]
            arrays, leaves = exchange_gradients(arrays, leaves, model, remaining)
            return update_and_exchange(arrays, leaves, context.task, model, active)

        return self._make_stubbed_part(due, update, self._make_partial_specs(preceding))

    def make_arrival_part(self, due: DueExchanges) -> Wrapped:
        """Builds `(arrays, frozen, means) -> (arrays, {}, sent)`, as above."""
        task, model = self.context.task, self.context.model

        def arrive(
            arrays: StateArrays, active: ActiveExchanges
        ) -> tuple[StateArrays, Metrics]:
            # A queued rule does not read the parameters from before the update, and
            # the checker lets no other axis exchange parameters beside it.
            params = model.to_owned(arrays.params)
            leaves = jax.tree.leaves(params)
            return exchange_parameters(arrays, leaves, params, task, model, active)

        return self._make_stubbed_part(due, arrive)

    def _make_stubbed_part(
        self, due: DueExchanges, advance: Callable[..., Any], *specs: Any
    ) -> Wrapped:
        """Builds a part that runs `advance` on inputs of `specs`, without the means."""
        context = self.context
        active = context.select_due(due)
        sent = self.select_sent(due, "parameters")

        def body(
            arrays: StateArrays, *inputs: Any
        ) -> tuple[StateArrays, Metrics, Means]:
            *others, means = inputs
            local = context.drop_replica_dims(arrays)
            # Reuse the ordinary step with the twins' mixers stubbed out. A stub returns
            # its input as its state, which is how the contributions are captured.
            stubbed = [(self._stub_communication(b, means), p) for b, p in active]
            stub_states = {bound.mixer_key: () for bound in self.exchanges.values()}
            local = local._replace(mixers={**local.mixers, **stub_states})
            local, norms = advance(local, stubbed, *others)
            norms = context.complete_metrics(norms)
            contributions = {n: local.mixers[self.exchanges[n].mixer_key] for n in sent}
            local = local._replace(mixers=self._drop_twin_mixers(local.mixers))
            arrays = context.frozen.omit(context.add_replica_dims(local))
            norms, contributions = add_dims(
                (norms, contributions), len(self.device_spec)
            )
            return arrays, norms, contributions

        mean_specs = {n: self._get_mean_spec(n) for n in self.select_applied(due)}
        in_specs = (self._state_specs, *specs, mean_specs)
        trained_specs = context.frozen.omit(self._state_specs)
        out_specs = (
            trained_specs,
            self.device_spec,
            dict.fromkeys(sent, self.device_spec),
        )
        mapped = context.shard_map(body, in_specs, out_specs)

        def run(arrays: StateArrays, frozen: Tree, *inputs: Any) -> Any:
            return mapped(context.frozen.join_state(arrays, frozen), *inputs)

        return context.jit_step(run, due, out_specs, donate_argnums=0)

    def make_mean_part(self, name: str, pattern: int) -> Wrapped:
        """Builds `(contribution, states, token) -> (mean, states, token)`.

        `states` are the mixer's and the rule's. The latter is None unless the rule is
        queued. Such a rule needs the earlier means in order to send, so all of it runs
        here: it gets the parameters, and returns their change in place of the mean.

        The token is a per-device counter that makes each mean part depend on the
        previous one. Without it, XLA could run two at once in a single-device process,
        and gloo would mix up their messages.
        """
        bound = self.exchanges[name]
        rule, spec = bound.rule, self.mixer_specs[bound.mixer_key]
        mean_spec = self._get_mean_spec(name)

        def body(
            contribution: Leaves, states: tuple[Tree, Tree], token: jax.Array
        ) -> tuple[Leaves, tuple[Tree, Tree], jax.Array]:
            leaves = drop_dims(contribution, len(self.device_spec))
            state = drop_dims(states[0], len(spec))
            queued = drop_dims(states[1], len(mean_spec))
            with bound.named_scope():
                if rule.is_queued:
                    assert rule.pending_means is not None
                    sent = rule.contribute(leaves, leaves, queued)
                    mean, state = bound.mixer.mean(sent, state, pattern)
                    _, queued = rule.apply_mean(leaves, mean, leaves, queued)
                    (*_, mean), queued = rule.pending_means.detach(queued)
                else:
                    mean, state = bound.mixer.mean(leaves, state, pattern)
            mean, queued = add_dims((mean, queued), len(mean_spec))
            return mean, (add_dims(state, len(spec)), queued), token + 1

        in_specs = (self.device_spec, (spec, mean_spec), self.device_spec)
        out_specs = (mean_spec, (spec, mean_spec), self.device_spec)
        run = self.context.shard_map(body, in_specs, out_specs)
        return self.context.jit_step(run, frozenset([(name, pattern)]), out_specs)

    def must_run_unsplit(self, due: DueExchanges) -> bool:
        """Whether this step must run unsplit, with all state on the compute mesh.

        This is the case if a due exchange is not overlapped but shares compression
        state with an overlapped one from another phase of the schedule.
        """
        return any(
            bound.mixer_key in self.mixer_specs
            for bound, _ in self.context.select_due(due)
            if bound.exchange.name not in self.exchanges
        )

    @property
    def mixer_specs(self) -> dict[str, PartitionSpec]:
        """The partition spec of each twin mixer's state, by state key."""
        keys = {bound.mixer_key for bound in self.exchanges.values()}
        specs = self.context.specs.state.mixers
        return {key: spec for key, spec in specs.items() if key in keys}

    def _drop_twin_mixers(self, mixers: dict[str, Tree]) -> dict[str, Tree]:
        """Returns the states of the mixers that are not on the twins."""
        return {key: x for key, x in mixers.items() if key not in self.mixer_specs}

    @property
    def device_spec(self) -> PartitionSpec:
        """The spec of arrays that differ on every device."""
        return self.context.specs.per_device

    @property
    def _state_specs(self) -> StateArrays:
        specs = self.context.specs.state
        return specs._replace(mixers=self._drop_twin_mixers(specs.mixers))

    def _get_mean_spec(self, name: str) -> Any:
        """Returns the spec of an exchange's mean, which is that of its rule's state."""
        return self.context.specs.state.rules[self.exchanges[name].rule_key]

    def _make_partial_specs(self, preceding: ActiveExchanges) -> PartialStep:
        leaves: Any = self.device_spec
        return PartialStep(
            leaves, self._select_changed(self.context.specs.state, preceding)
        )

    def _select_changed(
        self, state: StateArrays, preceding: ActiveExchanges
    ) -> StateArrays:
        """Returns the entries of a state that the gradient part updates."""
        exchange_keys = {bound.mixer_key for bound in self.context.exchanges}
        # A mixer entry that belongs to no exchange is ZeRO's compression state.
        mixers = {k: x for k, x in state.mixers.items() if k not in exchange_keys}
        rules = {}
        for bound, _ in preceding:
            rules[bound.rule_key] = state.rules[bound.rule_key]
            mixers[bound.mixer_key] = state.mixers[bound.mixer_key]
        return state._replace(params=(), optimizer=(), rules=rules, mixers=mixers)

    def _select_preceding(self, active: ActiveExchanges) -> ActiveExchanges:
        """Returns the gradient exchanges that run before the first overlapped one."""
        exchanges = select_exchanges(active, "gradients")
        for index, (bound, _) in enumerate(exchanges):
            if bound.exchange.name in self.exchanges:
                return exchanges[:index]
        return exchanges

    def _stub_communication(self, bound: BoundExchange, means: Means) -> BoundExchange:
        """Replaces an overlapped exchange with a variant that does not communicate.

        The stub mixer returns its input as both mean and state, and the stub rule
        applies the entry of `means`, if any. Other exchanges are returned unchanged.
        """
        if bound.exchange.name not in self.exchanges:
            return bound
        rule = bound.rule
        pending = rule.pending_means
        assert pending is not None
        name = bound.exchange.name
        mean = drop_dims(means.get(name), len(self._get_mean_spec(name)))

        def apply_mean(
            values: Leaves, stub_mean: Leaves, params: Leaves, state: Tree
        ) -> tuple[Leaves, Tree]:
            """Applies the due mean, or only records the send if the rule delays it."""
            del stub_mean, params
            if rule.delay:
                return values, pending.on_send(values, state)
            assert mean is not None
            return pending.apply_oldest(values, mean, state)

        if rule.is_queued:  # The twins have its state, and need the parameters.
            rule = rule._replace(contribute=lambda values, *_: values)
        # The host manages the real queue. The rule sees only the mean that is due.
        stub_pending = pending._replace(
            detach=lambda state: (() if mean is None else (mean,), state),
            attach=lambda means, state: state,
        )
        return bound._replace(
            rule=rule._replace(apply_mean=apply_mean, pending_means=stub_pending),
            mixer=bound.mixer._replace(mean=lambda leaves, *_: (leaves, leaves)),
        )


def select_overlappable(exchanges: Sequence[BoundExchange]) -> dict[str, BoundExchange]:
    """Selects the exchanges that can run on the twins.

    Args:
        exchanges: All exchanges of a plan, from the innermost mesh axis outward.

    Returns:
        The eligible exchanges by name. All of them apply their mean with a delay.
    """
    delayed = [
        bound
        for bound in exchanges
        if bound.rule.pending_means is not None
        and bound.wire.size > 1
        # A step waits for the moments, which the next update needs.
        and not list_moment_periods(bound.exchange.agreement.consistency)
        and bound.mixer.server is None
        # Twin mixers are not notified when an outer axis changes the parameters.
        and bound.mixer.on_outer_move is keep_state
    ]
    gradient_axes = [b.wire.axis for b in delayed if b.exchange.subject == "gradients"]
    # A step sends gradients to the twins once, so of several delayed exchanges of
    # gradients only the outermost runs there.
    eligible = [
        bound
        for bound in delayed
        if bound.exchange.subject == "parameters"
        or bound.wire.axis == gradient_axes[-1]
    ]
    # Exchanges that share a rule state must be on the twins together or not at all.
    blocked_rules = {bound.rule_key for bound in exchanges if bound not in eligible}
    return {b.exchange.name: b for b in eligible if b.rule_key not in blocked_rules}
