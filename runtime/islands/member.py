"""What a member does: trains between meetings, and meets."""

import itertools
import math
import threading
from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.islands.crossing import Crossing
from diamond.compiler.islands.island import IslandExecutables, build_island
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan.plan import distinct_due_exchanges
from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.checkpoints import CheckpointStore
from diamond.runtime.checkpoints.identity import (
    check_identity,
    describe_run,
    update_digests,
)
from diamond.runtime.data import Batch, Prefetcher
from diamond.runtime.failures import RunFailed
from diamond.runtime.islands.carriers.carrier import Link
from diamond.runtime.islands.frames import Array, Message
from diamond.runtime.islands.orders import (
    Order,
    Schedule,
    read_order,
    write_crossings,
)
from diamond.runtime.islands.states import (
    adopt_state,
    copy_to_all,
    fit_to_group,
    read_agreed,
    read_copy,
    replace_copy,
    set_schedule_step,
)
from diamond.runtime.training.run_folder import RunFolder
from diamond.runtime.training.session import Session


class Regrouped(Exception):
    """The group has changed, so the step is to be taken again."""

    def __init__(self, order: Order) -> None:
        super().__init__()
        self.order = order


class Dismissed(Exception):
    """All go back to the newest checkpoint."""


class Ended(Exception):
    """The run has ended while this member was late."""


class Member:
    """One member of a run.

    Args:
        session: What is trained, by all members.
        run: The folder of the run, in which checkpoints are.
        link: The connection to the table.
        devices: The member's.
    """

    def __init__(
        self,
        session: Session,
        run: RunFolder,
        link: Link,
        devices: Sequence[jax.Device],
    ) -> None:
        self._session, self._link, self._devices = session, link, devices
        self._folder, self._store = run, CheckpointStore(run.checkpoints)
        self._axis = session.plan.axes[0]
        self._all = tuple(range(self._axis.size))
        self._programs: dict[tuple[int, ...], Program] = {}
        self._order = Order(0, self._all, 0, 0)
        self._rank, self._size = 0, len(self._all)  # for which the state's codecs are
        digests = session.data.fingerprint.digests
        self._meta = describe_run(session.scheme, "mesh", digests, session.own)

    def run(self) -> None:
        """Trains until the run ends."""
        self._warm_up(self._all)
        if len(self._all) > 2:
            self._warm_up(self._all[1:])  # as the first loss will leave it
        train = self._session.scheme.train
        schedule = asdict(Schedule(train.steps, train.evaluate, train.checkpoint))
        while True:
            self._order = Order(0, self._all, 0, 0)
            self._rank, self._size = 0, len(self._all)
            # Held here alone, so that the first step can reuse its memory.
            self._state = self._start()
            self._reported: State | None = None  # with the mean of all copies
            step = int(self._state.step)
            said = {"do": "sit", "step": step, "leg": self._find_leg(step)}
            self._link.send(Message({**said, "schedule": schedule}))
            try:
                self._order = read_order(self._hear())
                self._train()
                return
            except Ended:
                return
            except Dismissed:
                del self._state, self._reported

    def _warm_up(self, group: tuple[int, ...]) -> None:
        """Compiles all steps for a group of some size, by taking them alone."""
        program = self._build(group)
        executables = program.executables
        batch = dict(program.shard(self._read_batch(0)))
        arrays = executables.init(jax.random.key(0))
        for due in distinct_due_exchanges(program.plan):
            arrays, metrics = executables.run(due, arrays, batch)
        jax.block_until_ready(metrics)
        del arrays
        data = self._session.data.held_out()
        if group == self._all and len(next(iter(data.values()))):
            first = {name: array[:1] for name, array in data.items()}
            program.evaluate(program.init(jax.random.key(0)), first)

    def _start(self) -> State:
        """Returns the state of the newest checkpoint, or the initial one.

        Raises:
            EnvironmentProblem: If the checkpoint belongs to another scheme or data.
        """
        program, step = self._build(self._all), self._store.latest_step()
        if step is None:
            return program.init(jax.random.key(self._session.scheme.train.seed))
        fingerprint = self._session.data.fingerprint
        saved = update_digests(self._store.metadata(step), fingerprint)
        check_identity(saved, self._meta, may_resize=False, may_change=False)
        state: State = self._store.restore_resized(
            step, program.abstract_state, self._axis.name
        )
        return state

    def _train(self) -> None:
        """Does what the table says until the run ends."""
        while True:
            while self._order.adopts:
                self._take_over()
            order = self._order
            if order.gives:
                agreed = Message({"do": "give"}, read_agreed(self._state))
                threading.Thread(target=self._link.send, args=(agreed,)).start()
            if order.evaluates:
                self._evaluate()
            if order.saves:
                self._save()
            self._reported = None
            if order.ends:
                self._tell("end")
                return
            if order.schedule_step != order.step:
                self._state = set_schedule_step(self._state, order.schedule_step)
            losses, lots = [], order.lots
            with Prefetcher(partial(self._read_lot, lots), 0, len(lots)) as batches:
                for batch in batches:
                    losses.append(self._take_step(batch)["loss"])
            self._finish_round(losses)

    def _take_over(self) -> None:
        """Waits for the state of another member."""
        message = self._hear()
        if message.head["do"] == "take":
            self._state = adopt_state(self._state, message.arrays, self._order.step)
            self._order = replace(self._order, adopts=False)
        else:  # that member was lost, and there is a new order
            self._order = read_order(message)

    def _build(self, group: tuple[int, ...]) -> Program:
        """Returns the program for a group; only its size matters, but for weights."""
        session, examples = self._session, self._session.task.site_examples
        key = group if examples else (len(group),)
        if key in self._programs:
            return self._programs[key]
        size = len(group)
        mesh = (Axis(self._axis.name, size), *session.scheme.mesh[1:])
        scheme, task = replace(session.scheme, mesh=mesh), session.task
        if examples:
            task = task._replace(site_examples=tuple(examples[p] for p in group))
        shapes = {
            name: jax.ShapeDtypeStruct(
                (shape.shape[0] // self._axis.size * size, *shape.shape[1:]),
                shape.dtype,
            )
            for name, shape in session.data.example_shapes().items()
        }
        plan = plan_scheme(scheme, task, shapes)
        program = build_island(scheme, task, plan, shapes, self._devices)
        self._programs[key] = program
        return program

    def _take_step(self, batch: Batch) -> dict[str, Any]:
        """Takes a step, again if the group has changed meanwhile; returns metrics."""
        while True:
            order, program = self._order, self._build(self._order.group)
            executables = program.executables
            assert isinstance(executables, IslandExecutables)
            executables.rank = order.group.index(order.place)
            executables.exchange = self._exchange
            self._state = self._fit(self._state, program, executables.rank)
            self._rank, self._size = executables.rank, len(order.group)
            try:
                self._state, metrics = program.step(self._state, batch)
                return metrics
            except Regrouped as change:
                self._order = change.order
                step = np.asarray(change.order.step, np.int32)
                self._state = self._state._replace(step=step)

    def _fit(self, state: State, program: Program, rank: int) -> State:
        """Returns the state for a program of members of another number or rank."""
        if (rank, program.plan.axes[0].size) == (self._rank, self._size):
            return state
        return fit_to_group(state, program, self._rank, self._size)

    def _exchange(
        self, is_last: bool, crossings: Sequence[Crossing]
    ) -> Sequence[Array]:
        """Brings a part of a step's collectives to the table."""
        reply = self._ask({"do": "meet", "last": is_last}, crossings)
        if reply.head["do"] == "go":
            raise Ended
        return reply.arrays

    def _finish_round(self, losses: Sequence[jax.Array]) -> None:
        """Tells the table that a round is done, and gets the next order."""
        state = self._state
        means = [float(jnp.mean(loss)) for loss in losses]
        if not all(map(math.isfinite, means)):
            raise RunFailed(f"the loss is not finite before step {int(state.step)}")
        said = {"do": "done", "losses": means, "leg": self._find_leg(int(state.step))}
        copy: list[Array] = []
        if self._order.reports and self._axis.is_loose:
            copy = read_copy(state)
        message = None
        while message is None:
            size = len(self._order.group)
            shares = [Crossing("all-reduce", x / x.dtype.type(size)) for x in copy]
            try:
                message = self._ask(said, shares)
            except Regrouped as change:
                self._order = change.order
        self._order = read_order(message)
        # Who is dismissed gets no mean.
        has_mean = bool(copy and message.arrays)
        self._reported = replace_copy(state, message.arrays) if has_mean else None

    def _find_leg(self, step: int) -> int:
        """Returns the steps from one on up to the next at which members meet."""
        plan = self._session.plan
        exchanges = [e for e in plan.exchanges if e.agreement.axis == self._axis.name]
        if any(self._axis.name in traffic.axes for traffic in plan.traffic):
            return 1
        for leg in itertools.count(1):
            turns = (exchange.turn_at(step + leg - 1) for exchange in exchanges)
            if leg > plan.steps or any(t is not None and t >= 0 for t in turns):
                return leg
        raise AssertionError

    def _evaluate(self) -> None:
        """Evaluates the mean of all copies, and reports the metrics."""
        data = self._session.data.held_out()
        if len(next(iter(data.values()))):
            state = self._reported or self._state
            self._tell("measured", metrics=self._build(self._all).evaluate(state, data))

    def _save(self) -> None:
        """Saves the state for all members, as if each had this one's."""
        program, step = self._build(self._all), self._order.schedule_step
        if step not in self._store.all_steps():
            state = self._reported or self._state
            rank, size = self._rank, self._size
            state = fit_to_group(state, program, rank, size, is_copied=True)
            state = state._replace(step=np.asarray(step, np.int32))
            self._store.save(step, copy_to_all(state, program), self._meta)
            self._folder.write_inputs(self._session.inputs)
        self._tell("saved")

    def _read_lot(self, lots: Sequence[int], index: int) -> Batch:
        return self._read_batch(lots[index])

    def _read_batch(self, lot: int) -> Batch:
        """Returns one member's share of a batch."""
        step, place = divmod(lot, self._axis.size)
        shapes = self._session.data.example_shapes().values()
        share = next(iter(shapes)).shape[0] // self._axis.size
        rows = slice(place * share, (place + 1) * share)
        return self._session.data.batch_at(step, rows)

    def _tell(self, what: str, **details: Any) -> None:
        said = {"do": what, "step": self._order.schedule_step, **details}
        self._link.send(Message(said))

    def _ask(self, said: dict[str, Any], crossings: Sequence[Crossing]) -> Message:
        said = {**said, "attempt": self._order.attempt}
        self._link.send(write_crossings(said, crossings))
        return self._hear()

    def _hear(self) -> Message:
        message = self._link.receive()
        if message.head["do"] == "again":
            raise Dismissed
        if message.head["do"] == "regroup":
            raise Regrouped(read_order(message))
        return message
