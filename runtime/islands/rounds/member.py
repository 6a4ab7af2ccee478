"""What a member does: trains between meetings, and meets."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import jax
import numpy as np

from diamond.compiler.islands.crossing import Crossing
from diamond.compiler.islands.island import Island
from diamond.compiler.islands.server import set_schedule_step
from diamond.runtime.data import Batch, Prefetcher
from diamond.runtime.islands.carriers.carrier import Link
from diamond.runtime.islands.frames import Array, Message
from diamond.runtime.islands.job import Job, read_loss
from diamond.runtime.islands.rounds.orders import read_order, write_crossings
from diamond.runtime.islands.rounds.states import (
    adopt_state,
    clear_own,
    copy_to_all,
    read_agreed,
    read_copy,
    replace_copy,
)


class Regrouped(Exception):
    """The group has changed, so the exchange begins again."""


class Dismissed(Exception):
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
            self._link.send(Message({"do": "sit"}))
            try:
                return self._train()
            except Dismissed:
                del self._state

    def _train(self) -> None:
        """Does what the table says until the run ends."""
        message, axis = self._hear(), self._axis.name
        while True:
            order = self._order = read_order(message)
            if order.restores and order.step:
                del self._state
                shapes = self._island.program.abstract_state
                self._state = self._job.store.restore_resized(order.step, shapes, axis)
                self._state = self._state._replace(step=np.array(order.clock, np.int32))
            if order.adopts:
                message = self._hear()
                if message.head["do"] != "take":
                    continue  # the giver was lost, and this is a new order
                self._state = adopt_state(self._state, axis, message.arrays)
            if order.gives:
                self._link.send(Message({"do": "give"}, read_agreed(self._state, axis)))
            if order.evaluates or order.saves:
                self._report(message.arrays)
            if order.ends:
                self._link.send(Message({"do": "end"}))
                return
            if order.newcomers:
                is_new = order.place in order.newcomers
                self._state = clear_own(self._state, axis, with_residuals=is_new)
            optimizer = set_schedule_step(self._state.optimizer, order.step)
            self._state = self._state._replace(optimizer=optimizer)
            message = self._finish_round(self._train_lots(order.lots))

    def _train_lots(self, lots: Sequence[int]) -> list[float]:
        """Takes a step for each lot, and returns the losses."""
        with Prefetcher(lambda i: self._job.read_lot(lots[i]), 0, len(lots)) as batches:
            metrics = [self._take_step(batch) for batch in batches]
        return [read_loss(each, self._order.step) for each in metrics]

    def _take_step(self, batch: Batch) -> Any:
        """Takes a step, and returns its metrics."""
        island = self._island
        pending = island.begin_step(self._state, batch, self._order.place)
        while True:
            try:
                group = self._order.group
                self._state, metrics = island.finish_step(
                    pending, group, self._exchange
                )
                return metrics
            except Regrouped:
                pending = island.postpone_step(pending, self._order.clock)

    def _exchange(
        self, is_last: bool, crossings: Sequence[Crossing]
    ) -> Sequence[Array]:
        """Brings a part of a step's collectives to the table."""
        said = {"do": "meet", "last": is_last}
        return self._ask(write_crossings(said, crossings)).arrays

    def _finish_round(self, losses: Sequence[float]) -> Message:
        """Tells the table that a round is done, and returns the next order."""
        has_copy = self._order.reports and self._axis.is_loose
        copy = read_copy(self._state) if has_copy else []
        return self._ask(Message({"do": "done", "losses": losses}, copy))

    def _report(self, mean: Sequence[Array]) -> None:
        """Evaluates and saves for all, with the mean of the copies if they differ."""
        program, step = self._island.program, self._order.step
        state = replace_copy(self._state, mean) if mean else self._state
        if self._order.saves:
            state = clear_own(state, self._axis.name, with_residuals=True)
            self._job.save(copy_to_all(state, program), step, self._order.clock)
            self._link.send(Message({"do": "saved", "step": step}))
        if self._order.evaluates:
            self._link.send(self._job.evaluate(program, state, step))

    def _ask(self, message: Message) -> Message:
        head = {**message.head, "attempt": self._order.attempt}
        self._link.send(replace(message, head=head))
        return self._hear()

    def _hear(self) -> Message:
        message = self._link.receive()
        if message.head["do"] == "again":
            raise Dismissed
        if message.head["do"] == "regroup":
            self._order = read_order(message)
            raise Regrouped
        return message
