"""Lets a replica keep training while a delayed all-reduce is in flight.

Under `local(delay = d)` or `pipelined`, the collectives of a step affect only what the
exchange stores: the pending mean in its rule's state, and the residuals of its mixer.
No step reads those before that mean is applied or the next is sent. The *provisional
state* is the state after the step, with the old values in their place. Steps taken from
it become exact once the true values are filled in.
"""

import jax
import numpy as np

from diamond.compiler.actors.island import Island, PendingStep, uses_outermost_axis
from diamond.compiler.actors.split_jaxpr import UNKNOWN
from diamond.compiler.exchange.contract import Tree
from diamond.compiler.plan.plan import find_starting_exchanges
from diamond.compiler.step.bound_exchanges import BoundExchange
from diamond.compiler.step.state import State, StateArrays


class ProvisionalStates:
    """Makes and completes the provisional states of an island's steps."""

    def __init__(self, island: Island) -> None:
        self._island, self._plan = island, island.context.plan
        axis = self._plan.axes[0].name
        self._exchanges = [b for b in island.context.exchanges if b.wire.axis == axis]

    def is_delayed(self, step: int) -> bool:
        """Returns whether `step` sends, and only what later steps will apply."""
        sent = self._select_sent(step)
        is_free = not uses_outermost_axis(self._plan, due=frozenset())
        return is_free and bool(sent) and all(bound.exchange.delay for bound in sent)

    def count_free_steps(self, step: int, limit: int) -> int:
        """Counts the steps after `step` whose gradients do not need its collectives.

        All but the last of these steps can be finished too. The count ends at `limit`.
        """
        # Until a queued rule sends again, it applies only earlier rounds.
        sent = [b.exchange for b in self._select_sent(step) if not b.rule.is_queued]
        for count, later in enumerate(range(step + 1, step + 1 + limit)):
            # The start of a phase rewrites the states of rules and mixers.
            if find_starting_exchanges(self._plan, later):
                return count
            is_due = any(exchange.pattern_at(later) is not None for exchange in sent)
            if is_due or self._island.has_collectives(later):
                return count + 1
        return limit

    def make(self, pending: PendingStep) -> State | None:
        """Returns the state after a prepared step, or None if that needs the mean.

        The state shares memory with the step, and has no parameter average. It is good
        for a gradient, but must go through `detach` before an update.
        """
        if pending.update is None:
            return None
        before = pending.state
        step = int(before.step)
        known, _ = pending.update.call.outputs
        arrays = self.advance_queues(self._fill(known, before.arrays, step), step)
        if any(leaf is UNKNOWN for leaf in jax.tree.leaves(arrays)):
            return None
        return State(np.asarray(step + 1, np.int32), *arrays)

    def advance_queues(self, arrays: StateArrays, step: int) -> StateArrays:
        """Moves the earlier rounds up in the queues to which `step` will add one."""
        rules = dict(arrays.rules)
        for bound in self._select_sent(step):
            if bound.rule.is_queued:
                old = rules[bound.rule_key]
                changes = *old.changes[1:], old.changes[0]
                rules[bound.rule_key] = old._replace(changes=changes)
        return arrays._replace(rules=rules)

    def detach(self, state: State, old_average: Tree) -> State:
        """Copies a result of `make` for steps to donate, and adds its average."""
        executables = self._island.program.executables
        frozen = executables.frozen
        arrays, base = frozen.split_state(state.arrays)
        average, base_average = frozen.split(old_average)
        arrays, average = jax.device_put((arrays, average), may_alias=False)
        arrays = frozen.join_state(arrays, base)
        if executables.average is not None:
            average = frozen.join(average, base_average)
            average = executables.average.update(
                average, arrays.params, int(state.step)
            )
        return State(state.step, *arrays, average)

    def complete(self, state: State, exchanged: State) -> State:
        """Fills in the result of an exchange, given the true state after its step."""
        arrays = self._fill(state.arrays, exchanged.arrays, int(exchanged.step) - 1)
        average = state.average if state.step > exchanged.step else exchanged.average
        return State(state.step, *arrays, average)

    def _fill(self, arrays: StateArrays, source: StateArrays, step: int) -> StateArrays:
        """Takes from `source` all that the collectives of `step` may change."""
        rules = {b.rule_key: source.rules[b.rule_key] for b in self._select_sent(step)}
        # An incomplete group also reshapes the residuals of exchanges that are not due.
        mixers = {b.mixer_key: source.mixers[b.mixer_key] for b in self._exchanges}
        return arrays._replace(
            rules=arrays.rules | rules, mixers=arrays.mixers | mixers
        )

    def _select_sent(self, step: int) -> list[BoundExchange]:
        patterns = [(b, b.exchange.pattern_at(step)) for b in self._exchanges]
        return [b for b, pattern in patterns if pattern is not None and pattern >= 0]
