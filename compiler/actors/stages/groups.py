"""Lets a stage exchange with only some of its replicas, as a `quorum` allows.

Those that take part are the *group*. As for a whole replica in `../island.py`, a group
of m takes the step of the same scheme, planned for m replicas. The passes do not depend
on the group, so only the calls that may communicate are compiled again. Under a delayed
exchange, that is `average` alone.
"""

from functools import partial
from typing import Any

from diamond.compiler.actors.collectives import loop_back
from diamond.compiler.actors.island import Group
from diamond.compiler.actors.mixer_state import fold_axis_residuals
from diamond.compiler.actors.split_jaxpr import CommunicateFn, StartedCall
from diamond.compiler.actors.stages.delayed import (
    ExchangeStates,
    ExchangeValues,
    select_deferred,
)
from diamond.compiler.actors.stages.passes import Sums
from diamond.compiler.actors.stages.program import StageProgram, finish_call
from diamond.compiler.plan.plan import find_due_exchanges
from diamond.compiler.step.state import State
from diamond.compiler.step.task import Batch


def waits_for_group(program: StageProgram, step: int) -> bool:
    """Returns whether a step communicates before the end of its update."""
    context = program.island.context
    is_deferred = select_deferred(context, find_due_exchanges(context.plan, step))
    return program.island.has_collectives(step) and not is_deferred


class GroupCalls:
    """The calls of a `StageProgram` for one step, as a member of one group.

    If `communicate` raises under a `quorum`, a call's arguments stay valid, so that it
    can be repeated for another group.

    Args:
        program: The stage's program for all replicas.
        step: The zero-based step.
        group: The ranks that take part in the calls.
        rank: This replica's rank.
    """

    def __init__(
        self, program: StageProgram, step: int, group: Group, rank: int
    ) -> None:
        self._step = step
        self._full, self._own = program, program.resize(group)
        self._rank, self._index = rank, group.index(rank)
        self._size = len(group)

    def split_batch(self, batch: Any, communicate: CommunicateFn) -> Batch:
        """Returns the microbatches of the replica's shard of a batch."""
        return self._own.split_batch(batch, self._index, self._choose(communicate))

    def reduce(
        self, state: State, sums: Sums, communicate: CommunicateFn
    ) -> tuple[State, list[Any], Any]:
        """Returns the state, the step's gradients, and their squared norm by device."""
        state = self._fold(state, self._own, self._rank)
        state, gradients, square = self._own.reduce(
            state, sums, self._index, self._choose(communicate)
        )
        return self._fold(state, self._full, self._index), gradients, square

    def start_update(self, state: State, gradients: Any, square: Any) -> StartedCall:
        """Begins to apply the gradients."""
        state = self._fold(state, self._own, self._rank)
        call = self._own.start_update(state, gradients, square, self._index)

        def finish(communicate: Any) -> Any:
            arrays, *others = finish_call(call, self._choose(communicate))
            return self._fold(arrays, self._full, self._index), *others

        return call._replace(finish=finish)

    def average(
        self, states: ExchangeStates, sent: ExchangeValues, communicate: CommunicateFn
    ) -> tuple[ExchangeValues, ExchangeStates]:
        """Returns the means of a deferred exchange, and `states` with new mixers."""
        due = find_due_exchanges(self._own.island.context.plan, self._step)
        states = self._fold(states, self._own, self._rank)
        means, states = self._own.average(
            states, sent, self._index, self._choose(communicate), due
        )
        return means, self._fold(states, self._full, self._index)

    def _choose(self, communicate: CommunicateFn) -> CommunicateFn:
        return partial(loop_back, 1) if self._size == 1 else communicate

    def _fold(self, state: Any, target: StageProgram, chunk_index: int) -> Any:
        """Gives a state's residuals the shapes that the group of `target` needs."""
        if self._own is self._full:
            return state
        program = target.island.program
        shapes, axis = program.executables.arrays.mixers, program.plan.axes[0].name
        mixers = fold_axis_residuals(
            state.mixers, shapes, axis, chunk_index, self._size
        )
        return state._replace(mixers=mixers)
