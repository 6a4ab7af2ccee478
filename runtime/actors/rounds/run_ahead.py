"""Runs the next round's first steps speculatively, during a delayed all-reduce.

The coordinator starts a round only once the previous one is over. A member therefore
predicts its next instruction, and keeps the state at the end of the round in case the
prediction is wrong. Messages and results are the same as without running ahead.

A device runs one program at a time, so a member that computes cannot answer a batch of
collectives. The steps are thus divided among the batches: a member sends a batch, takes
its share of the steps, and then reads the reply.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from diamond.compiler.actors.island import Group, Island, PendingStep
from diamond.compiler.actors.provisional import ProvisionalStates
from diamond.compiler.actors.server import set_schedule_step
from diamond.compiler.step.state import State
from diamond.compiler.step.task import Metrics
from diamond.runtime.actors.rounds.protocol import Instruction, make_round_config
from diamond.runtime.core.data import Batch


class Forecast(NamedTuple):
    """The start of the next round, provided that no member is missing or late."""

    rank: int
    clock: int
    step: int
    shard_ids: range  # up to the end of the run

    def matches(self, instruction: Instruction, num_steps: int) -> bool:
        """Returns whether the round begins with the first `num_steps` as predicted."""
        start = instruction.rank, instruction.clock, instruction.step
        return (
            start == (self.rank, self.clock, self.step)
            and instruction.shard_ids[:num_steps] == tuple(self.shard_ids[:num_steps])
            and not (instruction.restores or instruction.receives_state)
        )


class Lead(NamedTuple):
    """The steps of a round that are already taken, and the next one, which is begun."""

    metrics: list[Metrics]
    pending: PendingStep


class RunAhead:
    """The work that one member does beyond the round that it was given.

    A round calls `start_round`. Each attempt at its exchange calls `start_exchange`,
    and `work` once per batch of collectives. `end_round` follows the Done message.

    Args:
        island: The member's compiled steps.
        read_shard: Reads a batch shard by its id.
    """

    def __init__(self, island: Island, read_shard: Callable[[int], Batch]) -> None:
        self._island = island
        self._read_shard = read_shard
        self._states = ProvisionalStates(island)
        self._scheme = island.program.scheme
        self._has_quorum = make_round_config(self._scheme, 1).quorum is not None
        self._forecast: Forecast | None = None
        self._is_predictable = True
        self.discard()

    def discard(self) -> None:
        """Forgets the steps taken ahead, and frees their memory."""
        self._start: State | None = None  # the provisional state, until it is used
        self._old_average = None
        self._lead: Lead | None = None
        self._steps_left = self._batches_left = 0

    def start_round(self, instruction: Instruction) -> Lead | None:
        """Returns the work done ahead, if it is what `instruction` asks for."""
        lead = self._lead
        forecast = self._forecast
        self.discard()
        num_steps = 1 if lead is None else len(lead.metrics) + 1
        # A wrong forecast wastes steps, and tends to recur: the member is often late,
        # or shares the examples of a missing one. So wait until one has come true.
        self._is_predictable = forecast is None or forecast.matches(
            instruction, num_steps
        )
        self._forecast = self._predict(instruction)
        return lead if self._is_predictable else None

    def is_round_behind(self, instruction: Instruction) -> bool:
        """Returns whether the others have already taken most steps of a round."""
        step = instruction.clock - 1
        num_steps = len(instruction.shard_ids)
        if instruction.restores or not self._states.is_delayed(step):
            return False
        return 2 * self._states.count_free_steps(step, num_steps) > num_steps

    def start_exchange(self, pending: PendingStep) -> None:
        """Plans the steps to take during the collectives of a prepared step."""
        self.discard()
        step = int(pending.state.step)
        forecast = self._forecast
        if not self._is_predictable or forecast is None or forecast.clock != step + 1:
            return
        if pending.update is None or (state := self._states.make(pending)) is None:
            return
        self._start = state
        self._old_average = pending.state.average
        self._steps_left = self._states.count_free_steps(step, len(forecast.shard_ids))
        # A quorum waits for all members after its last batch, so a slow member's steps
        # would hold up the others there.
        self._batches_left = pending.update.call.num_batches - self._has_quorum

    def work(self) -> None:
        """Takes the share of the steps that falls to the batch which was just sent."""
        if self._batches_left <= 0:
            return
        share = math.ceil(self._steps_left / self._batches_left)
        self._batches_left -= 1
        for _ in range(share):
            if not self._begin_next_step():
                self._steps_left = 0
                return
            self._steps_left -= 1

    def end_round(self, state: State, group: Group) -> None:
        """Completes the steps taken ahead, given the state at the end of the round."""
        lead = self._lead
        self.discard()
        if lead is None:
            return
        completed = self._states.complete(lead.pending.state, state)
        pending = lead.pending._replace(state=completed)
        # Use the wait for the next instruction to encode what that round will send.
        pending = self._island.prepare_exchange(pending, group)
        self._lead = lead._replace(pending=pending)

    def _predict(self, instruction: Instruction) -> Forecast | None:
        ids = instruction.shard_ids
        num_ranks = len(self._island.full_group)
        if not ids:
            return None
        clock = instruction.clock + len(ids)
        step = instruction.step + len(ids)
        later_ids = range(
            ids[-1] + num_ranks, self._scheme.train.steps * num_ranks, num_ranks
        )
        return Forecast(instruction.rank, clock, step, later_ids)

    def _begin_next_step(self) -> bool:
        """Finishes the begun step and begins the next, unless its shard is faulty."""
        forecast = self._forecast
        lead = self._lead
        assert forecast is not None
        index = 0 if lead is None else len(lead.metrics) + 1
        try:
            batch = self._read_shard(forecast.shard_ids[index])
        except Exception:
            # The read fails again, and is reported, if the shard is ever assigned.
            return False
        if lead is None:
            assert self._start is not None
            state = self._start
            self._start = None
            metrics = []
            optimizer = set_schedule_step(state.optimizer, forecast.step)
            state = state._replace(optimizer=optimizer)
        else:
            pending = lead.pending
            if not lead.metrics:
                state = self._states.detach(pending.state, self._old_average)
                pending = pending._replace(state=state)
            state, step_metrics = self._island.finish_step(pending)
            metrics = [*lead.metrics, step_metrics]
            # Free the last gradients before the next ones are computed.
            self._lead = None
            del lead, pending
        self._lead = Lead(metrics, self._island.begin_step(state, batch, forecast.rank))
        return True
