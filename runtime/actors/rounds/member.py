"""The main loop of a member that trains in rounds.

A member is a process that trains one model replica. For each round, the coordinator
sends it an `Instruction` with batch shards to train on. The round's last step usually
has collectives across members, which the coordinator evaluates. See `protocol` for the
messages, and `run_ahead` for the steps that a member takes while it waits for them.

The coordinator can interrupt a member that is blocked in the middle of a step. Such
replies are raised as exceptions, which unwind to the point where work resumes.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax

from diamond.compiler.islands.collectives import Contribution
from diamond.compiler.islands.island import Island, PendingStep
from diamond.compiler.islands.server import set_schedule_step
from diamond.compiler.step.state import State
from diamond.compiler.step.task import Metrics
from diamond.runtime.actors.job import read_loss, report_non_finite
from diamond.runtime.actors.messages import Array, Message, to_typed
from diamond.runtime.actors.protocol import End
from diamond.runtime.actors.rounds import protocol
from diamond.runtime.actors.rounds.duties import Duties
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.rounds.run_ahead import RunAhead
from diamond.runtime.actors.rounds.state_transfer import (
    export_replica,
    reset_drift_correction,
    reset_private_state,
)
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.data import Batch, Prefetcher
from diamond.runtime.training.backends import MeshEngine
from diamond.runtime.training.engine import Backend, Outputs, Wrapper
from diamond.runtime.training.session import Session
from diamond.runtime.training.skipped_batches import NonFiniteError
from diamond.runtime.training.stack import wrap_engine


class GroupChangedError(Exception):
    """The group has changed, so the current step's collectives must be repeated."""


class RollbackError(Exception):
    """The run is rolling back to its latest checkpoint."""


class _RoundEngine(Wrapper):
    """A backend whose steps exchange through the coordinator."""

    def __init__(self, engine: Backend, step: Callable[..., Any]) -> None:
        super().__init__(engine)
        self.step = step


class RoundMember:
    """Holds one replica's training state and executes the coordinator's instructions.

    Args:
        duties: Provides data, evaluation and checkpoints.
        island: The member's compiled steps.
        link: Connection to the coordinator.
        session: Says what acts between steps.
    """

    def __init__(
        self, duties: Duties, island: Island, link: Link, session: Session
    ) -> None:
        self._session, self._backend = session, MeshEngine(island.program, session.data)
        self._duties, self._island, self._link = duties, island, link
        self._axis = island.program.plan.axes[0]
        self._is_current = False

    def get_current_state(self) -> State | None:
        """Returns the state, if all the exchanges before its step have reached it."""
        return self._state if self._is_current else None

    def run(self) -> None:
        """Trains until instructed to end the run, rejoining after every rollback.

        Raises:
            ConnectionError: If the coordinator is gone.
            RunError: If training diverges, or a checkpoint cannot be written.
        """
        program = self._island.program
        while True:
            self._ahead = RunAhead(self._island, self._duties.read_shard)
            self._state = program.init(jax.random.key(program.scheme.train.seed))
            self._link.send(self._duties.announce())
            try:
                return self._follow_instructions()
            except RollbackError:
                pass
            except NonFiniteError as error:
                self._is_current = False
                self._link.send(report_non_finite(error, program.scheme.train))
                while self._link.receive().kind != protocol.Rollback.kind:
                    pass
            self._is_current = False
            del self._state  # free device memory before reinitializing

    def _follow_instructions(self) -> None:
        """Executes one instruction per round, until an instruction ends the run."""
        message = self._receive()
        while True:
            assert isinstance(message, protocol.Train)
            instruction = self._instruction = message.instruction
            mean = message.arrays
            if instruction.catches_up or (instruction.restores and instruction.step):
                del self._state  # free device memory before loading
                self._state = self._duties.restore(instruction)
            if instruction.receives_state:
                message = self._receive()
                if not isinstance(message, protocol.AdoptState):
                    continue  # the sender was lost, and this is a new instruction
                self._state = self._duties.import_state(self._state, message.arrays)
            self._is_current = True
            if instruction.sends_state:
                self._link.send(
                    protocol.ShareState(self._duties.export_state(self._state))
                )
            if instruction.saves or instruction.evaluates:
                for report in self._duties.report(self._state, instruction, mean):
                    self._link.send(report)
            if instruction.ends_run:
                self._link.send(End())
                return
            self._train_round(instruction)
            message = self._receive()

    def _train_round(self, instruction: Instruction) -> None:
        """Takes one step per assigned batch shard, and reports the losses."""
        # The engine is local, because in an attribute it would form a cycle that holds
        # the state after `run`.
        engine = wrap_engine(self._session, _RoundEngine(self._backend, self._step))
        metrics = self._take_lead(instruction)
        ids = instruction.shard_ids
        if instruction.catches_up and self._ahead.is_round_behind(instruction):
            self._sit_out(len(ids))
            ids = ()
        with Prefetcher(
            lambda i: self._duties.read_shard(ids[i]),
            len(metrics),
            len(ids),
            put_back=self._duties.put_back,
        ) as batches:
            for batch in batches:
                try:
                    self._state, outputs = engine.step(self._state, batch)
                except NonFiniteError:
                    # The exchange has failed, but the cause may be an earlier loss,
                    # which is then reported instead.
                    self._read_losses(metrics)
                    raise
                metrics.append(outputs)

        losses = self._read_losses(metrics)
        # Replicas need averaging only on a loose axis, along which they may diverge.
        sends_replica = self._instruction.sends_replica and self._axis.is_loose
        frozen = self._island.program.executables.frozen
        replica = export_replica(self._state, frozen) if sends_replica else []
        self._link.send(protocol.Done(losses, engine.is_done(self._state), replica))
        self._ahead.end_round(self._state, self._instruction.group)

    def _sit_out(self, num_steps: int) -> None:
        """Takes a round's steps without gradients, so that the others need not wait."""
        batch, rank = self._duties.trial_batch, self._instruction.rank
        for _ in range(num_steps):
            pending = self._island.begin_idle_step(self._state, batch, rank)
            self._state = pending.state  # the old one may have been donated
            self._finish_step(pending)

    def _read_losses(self, metrics: Sequence[Outputs]) -> list[float]:
        # A late member has joined a later round by now, so reread the instruction.
        start = self._instruction.step
        return [read_loss(each, step) for step, each in enumerate(metrics, start)]

    def _take_lead(self, instruction: Instruction) -> list[Outputs]:
        """Starts a round, and returns the metrics of its steps that were run ahead."""
        # Only delayed rules run ahead, and none of them has a drift correction to
        # reset.
        if lead := self._ahead.start_round(instruction):
            self._state = lead.pending.state  # frees the state that was kept
            return [*lead.metrics, self._finish_step(lead.pending)]
        if instruction.rank in instruction.newcomers:
            self._state = reset_private_state(self._state, self._axis.name)
        elif instruction.newcomers:
            self._state = reset_drift_correction(self._state, self._axis.name)
        optimizer = set_schedule_step(self._state.optimizer, instruction.step)
        self._state = self._state._replace(optimizer=optimizer)
        return []

    def _step(self, state: State, batch: Batch) -> tuple[State, Metrics]:
        pending = self._island.begin_step(state, batch, self._instruction.rank)
        self._state = pending.state  # `state` may have been donated
        metrics = self._finish_step(pending)
        return self._state, metrics

    def _finish_step(self, pending: PendingStep) -> Metrics:
        """Finishes a step, retrying its collectives whenever the group changes."""
        while True:
            pending = self._island.prepare_exchange(pending, self._instruction.group)
            self._ahead.start_exchange(pending)
            try:
                self._state, metrics = self._island.finish_step(
                    pending, self._instruction.group, self._communicate
                )
                return metrics
            except GroupChangedError:
                self._is_current &= self._instruction.clock == int(pending.state.step)
                pending = self._island.postpone_step(pending, self._instruction.clock)

    def _communicate(
        self, is_last: bool, contributions: Sequence[Contribution]
    ) -> Sequence[Array]:
        """Performs a batch of collectives through the coordinator."""
        attempt = self._instruction.attempt
        self._link.send(protocol.encode_contributions(contributions, attempt, is_last))
        self._ahead.work()
        return self._receive().arrays

    def _receive(self) -> Message:
        """Returns the coordinator's next message, raising if it is an interruption."""
        message = to_typed(self._link.receive(), protocol.TO_MEMBER)
        if isinstance(message, protocol.Rollback):
            raise RollbackError
        if isinstance(message, protocol.Regroup):
            self._instruction = message.instruction
            raise GroupChangedError
        return message
