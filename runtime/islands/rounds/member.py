"""What a member does: trains between meetings, and meets."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import jax
import numpy as np

from diamond.compiler.islands.collectives import Contribution
from diamond.compiler.islands.island import Island
from diamond.compiler.islands.server import set_schedule_step
from diamond.runtime.data import Batch, Prefetcher
from diamond.runtime.islands.job import Job, read_loss
from diamond.runtime.islands.messages import Array, Message
from diamond.runtime.islands.rounds.protocol import (
    decode_instruction,
    encode_contributions,
)
from diamond.runtime.islands.rounds.state_transfer import (
    broadcast_to_members,
    export_replica,
    export_shared_state,
    import_replica,
    import_shared_state,
    reset_private_state,
)
from diamond.runtime.islands.transports.interface import Link


class GroupChangedError(Exception):
    """The group has changed, so the exchange begins again."""


class RollbackError(Exception):
    """All go back to the newest checkpoint."""


class Member:
    """One member of a run.

    Args:
        job: What is trained, by all members.
        island: Its program.
        link: The connection to the table.
    """

    def __init__(self, job: Job, island: Island, link: Link) -> None:
        self._job, self._island, self._link = job, island, link
        self._axis = job.session.plan.axes[0]

    def run(self) -> None:
        """Trains until the run ends."""
        program = self._island.program
        while True:
            self._state = program.init(jax.random.key(program.scheme.train.seed))
            self._link.send(Message({"kind": "sit"}))
            try:
                return self._train()
            except RollbackError:
                del self._state

    def _train(self) -> None:
        """Does what the table says until the run ends."""
        message, axis = self._hear(), self._axis.name
        while True:
            instruction = self._instruction = decode_instruction(message)
            if instruction.restores and instruction.step:
                del self._state
                shapes = self._island.program.abstract_state
                self._state = self._job.store.restore_resized(
                    instruction.step, shapes, axis
                )
                self._state = self._state._replace(
                    step=np.array(instruction.clock, np.int32)
                )
            if instruction.receives_state:
                message = self._hear()
                if message.header["kind"] != "state":
                    continue  # the giver was lost, and this is a new order
                self._state = import_shared_state(self._state, axis, message.arrays)
            if instruction.sends_state:
                self._link.send(
                    Message({"kind": "give"}, export_shared_state(self._state, axis))
                )
            if instruction.evaluates or instruction.saves:
                self._report(message.arrays)
            if instruction.ends_run:
                self._link.send(Message({"kind": "end"}))
                return
            if instruction.newcomers:
                is_new = instruction.rank in instruction.newcomers
                self._state = reset_private_state(
                    self._state, axis, with_residuals=is_new
                )
            optimizer = set_schedule_step(self._state.optimizer, instruction.step)
            self._state = self._state._replace(optimizer=optimizer)
            message = self._finish_round(self._train_lots(instruction.shard_ids))

    def _train_lots(self, shard_ids: Sequence[int]) -> list[float]:
        """Takes a step for each lot, and returns the losses."""
        with Prefetcher(
            lambda i: self._job.read_shard(shard_ids[i]), 0, len(shard_ids)
        ) as batches:
            metrics = [self._take_step(batch) for batch in batches]
        return [read_loss(each, self._instruction.step) for each in metrics]

    def _take_step(self, batch: Batch) -> Any:
        """Takes a step, and returns its metrics."""
        island = self._island
        pending = island.begin_step(self._state, batch, self._instruction.rank)
        while True:
            try:
                group = self._instruction.group
                self._state, metrics = island.finish_step(
                    pending, group, self._exchange
                )
                return metrics
            except GroupChangedError:
                pending = island.postpone_step(pending, self._instruction.clock)

    def _exchange(
        self, is_last: bool, contributions: Sequence[Contribution]
    ) -> Sequence[Array]:
        """Brings a part of a step's collectives to the table."""
        said = {"kind": "meet", "last": is_last}
        return self._ask(encode_contributions(said, contributions)).arrays

    def _finish_round(self, losses: Sequence[float]) -> Message:
        """Tells the table that a round is done, and returns the next order."""
        has_copy = self._instruction.sends_replica and self._axis.is_loose
        copy = export_replica(self._state) if has_copy else []
        return self._ask(Message({"kind": "done", "losses": losses}, copy))

    def _report(self, mean: Sequence[Array]) -> None:
        """Evaluates and saves for all, with the mean of the copies if they differ."""
        program, step = self._island.program, self._instruction.step
        state = import_replica(self._state, mean) if mean else self._state
        if self._instruction.saves:
            state = reset_private_state(state, self._axis.name, with_residuals=True)
            self._job.save(
                broadcast_to_members(state, program), step, self._instruction.clock
            )
            self._link.send(Message({"kind": "saved", "step": step}))
        if self._instruction.evaluates:
            self._link.send(self._job.evaluate(program, state, step))

    def _ask(self, message: Message) -> Message:
        header = {**message.header, "attempt": self._instruction.attempt}
        self._link.send(replace(message, header=header))
        return self._hear()

    def _hear(self) -> Message:
        message = self._link.receive()
        if message.header["kind"] == "rollback":
            raise RollbackError
        if message.header["kind"] == "regroup":
            self._instruction = decode_instruction(message)
            raise GroupChangedError
        return message
