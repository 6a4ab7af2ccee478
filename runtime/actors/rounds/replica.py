"""The steps of a member that holds a whole replica.

An instruction has the batch shards of a round. The round's last step usually has
collectives across members, which the coordinator evaluates. They are repeated if the
group changes meanwhile. `run_ahead` has the steps that a member takes while it waits.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax

from diamond.compiler.actors.island import Island, PendingStep
from diamond.compiler.actors.server import set_schedule_step
from diamond.compiler.step.state import State
from diamond.compiler.step.task import Metrics
from diamond.runtime.actors.job import read_loss
from diamond.runtime.actors.rounds import protocol
from diamond.runtime.actors.rounds.duties import ReplicaDuties
from diamond.runtime.actors.rounds.inbox import GroupChangedError, Inbox
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.rounds.run_ahead import RunAhead
from diamond.runtime.actors.rounds.state_transfer import (
    reset_drift_correction,
    reset_private_state,
)
from diamond.runtime.base.processes.frozen_check import check_frozen
from diamond.runtime.core.data import Batch, Prefetcher
from diamond.runtime.core.training.backends import MeshEngine
from diamond.runtime.core.training.engine import Backend, Outputs, Wrapper
from diamond.runtime.core.training.profiler import Profiler
from diamond.runtime.core.training.schedule import crosses_multiple
from diamond.runtime.core.training.session import Session
from diamond.runtime.core.training.skipped_batches import NonFiniteError
from diamond.runtime.core.training.stack import wrap_engine


class _RoundEngine(Wrapper):
    """A backend whose steps exchange through the coordinator."""

    def __init__(self, engine: Backend, step: Callable[..., Any]) -> None:
        super().__init__(engine)
        self.step = step


class ReplicaStepper:
    """The `Stepper` of a whole replica.

    Args:
        duties: Provides data, evaluation and checkpoints.
        island: The member's compiled steps.
        session: Says what acts between steps.
        inbox: The member's messages.
    """

    is_current = False

    def __init__(
        self, duties: ReplicaDuties, island: Island, session: Session, inbox: Inbox
    ) -> None:
        self._session = session
        self._backend = MeshEngine(island.program, session.data)
        self.duties = duties
        self._island = island
        self._inbox = inbox
        self._axis = island.program.plan.axes[0]
        self._ahead = RunAhead(island, duties.read_shard)
        # The state is made before the member is ready, so that it delays no other.
        self.state = island.program.init(jax.random.key(session.scheme.train.seed))

    def restore(self, instruction: Instruction) -> None:
        """Loads a state, unless the initial one is asked for."""
        if instruction.step or instruction.catches_up:
            del self.state  # Two states may not fit on the devices.
            self.state = self.duties.restore(instruction)

    def settle(self) -> None:
        """Does nothing, since a round is over only when its exchange is."""

    def close(self) -> None:
        """Forgets the steps that were taken ahead."""
        self._ahead.discard()

    def train(self, instruction: Instruction, profiler: Profiler) -> None:
        """Takes one step per assigned batch shard, and reports the losses."""
        # The engine is local, because in an attribute it would form a cycle that holds
        # the state after `run`.
        engine = wrap_engine(self._session, _RoundEngine(self._backend, self._step))
        metrics = self._take_lead(instruction, profiler)
        ids = instruction.shard_ids
        if instruction.catches_up and self._ahead.is_round_behind(instruction):
            self._sit_out(len(ids))
            ids = ()
        with Prefetcher(
            lambda i: self.duties.read_shard(ids[i]),
            len(metrics),
            len(ids),
            put_back=self.duties.put_back,
        ) as batches:
            for batch in batches:
                try:
                    with profiler.record_step(self.state):
                        self.state, outputs = engine.step(self.state, batch)
                except NonFiniteError:
                    # The exchange has failed, but the cause may be an earlier loss,
                    # which is then reported instead.
                    self._read_losses(metrics)
                    raise
                metrics.append(outputs)
                profiler.finish_if_due(self.state)

        profiler.finish_if_due(self.state)
        losses = self._read_losses(metrics)
        norms = protocol.read_norms(metrics)
        # The others have this member's updates, and may save once it is done. A late
        # member is told of no save, and so checks in any case.
        if self._precedes_save(instruction) or not self.is_current:
            check_frozen(self.state.params, instruction.step + len(ids))
        # Replicas need averaging only on a loose axis, along which they may diverge.
        sends_replica = self._inbox.instruction.sends_replica and self._axis.is_loose
        replica = self.duties.export_replica(self.state) if sends_replica else []
        converged = engine.is_done(self.state)
        self._inbox.link.send(protocol.Done(losses, converged, replica, norms))
        self._ahead.end_round(self.state, self._inbox.instruction.group)

    def _precedes_save(self, instruction: Instruction) -> bool:
        """Returns whether the scheme may call for a checkpoint after this round."""
        train = self._session.scheme.train
        end = instruction.step + len(instruction.shard_ids)
        periods = train.checkpoint, train.archive, train.evaluate, train.steps
        # Only a launched member is asked for its replica before every save.
        return instruction.sends_replica or any(
            crosses_multiple(instruction.step, end, period) for period in periods
        )

    def _sit_out(self, num_steps: int) -> None:
        """Takes a round's steps without gradients, so that the others need not wait."""
        batch = self.duties.trial_batch
        rank = self._inbox.instruction.rank
        for _ in range(num_steps):
            pending = self._island.begin_idle_step(self.state, batch, rank)
            self.state = pending.state  # the old one may have been donated
            self._finish_step(pending)

    def _read_losses(self, metrics: Sequence[Outputs]) -> list[float]:
        # A late member has joined a later round by now, so reread the instruction.
        start = self._inbox.instruction.step
        return [read_loss(each, step) for step, each in enumerate(metrics, start)]

    def _take_lead(self, instruction: Instruction, profiler: Profiler) -> list[Outputs]:
        """Starts a round, and returns the metrics of its steps that were run ahead."""
        # Only delayed rules run ahead, and none of them has a drift correction to
        # reset.
        if lead := self._ahead.start_round(instruction):
            self.state = lead.pending.state  # frees the state that was kept
            # No name here may hold the step, or a second attempt at its exchange would
            # need memory beside the first.
            metrics = lead.metrics
            begun = [lead.pending]
            del lead
            with profiler.record_step(self.state):
                return [*metrics, self._finish_step(begun.pop())]
        if instruction.rank in instruction.newcomers:
            self.state = reset_private_state(self.state, self._axis.name)
        elif instruction.newcomers:
            self.state = reset_drift_correction(self.state, self._axis.name)
        optimizer = set_schedule_step(self.state.optimizer, instruction.step)
        self.state = self.state._replace(optimizer=optimizer)
        return []

    def _step(self, state: State, batch: Batch) -> tuple[State, Metrics]:
        pending = self._island.begin_step(state, batch, self._inbox.instruction.rank)
        self.state = pending.state  # `state` may have been donated
        metrics = self._finish_step(pending)
        return self.state, metrics

    def _finish_step(self, pending: PendingStep) -> Metrics:
        """Finishes a step, retrying its collectives whenever the group changes."""
        communicate = partial(self._inbox.communicate, meanwhile=self._ahead.work)
        while True:
            group = self._inbox.instruction.group
            if pending.update and pending.update.group != group:
                pending = pending._replace(update=None)  # frees it for the new one
            pending = self._island.prepare_exchange(pending, group)
            self._ahead.start_exchange(pending)
            try:
                self.state, metrics = self._island.finish_step(
                    pending, group, communicate
                )
                return metrics
            except GroupChangedError:
                self._ahead.discard()
                clock = self._inbox.instruction.clock
                self.is_current &= clock == int(pending.state.step)
                pending = self._island.postpone_step(pending, clock)
