"""One training step of a stage, in the order in which its messages allow it.

A stage runs the forward passes in the order of the microbatches, and likewise the
backward passes. How the two interleave depends on timing, but the gradients are always
added in the same order, so the result does not.

Beside activations and their gradients, a step sends two things:

- Under `clip` or `skip_spikes`, each stage tells the others its share of the squared
  norm. The first stage finishes last and has all shares by then, so it starts the next
  step at once.
- A trained parameter that several stages read, such as a tied embedding, is updated by
  the first of them. The others send it their gradients, and get the new value back.
"""

import contextlib
import sys
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.actors.provisional import ProvisionalStates
from diamond.compiler.actors.stages.cut import find_holders
from diamond.compiler.actors.stages.delayed import ExchangeValues, select_sending
from diamond.compiler.actors.stages.groups import GroupCalls, waits_for_group
from diamond.compiler.actors.stages.passes import Sums
from diamond.compiler.plan.plan import find_due_exchanges
from diamond.compiler.program.footprints import count_shard_bytes
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import SQUARED_NORM, Metrics
from diamond.runtime.actors.job import read_loss
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.rounds.inbox import GroupChangedError, Inbox
from diamond.runtime.actors.rounds.state_transfer import reset_drift_correction
from diamond.runtime.actors.stages.duties import StageDuties
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.actors.transports.threads import MemberThread
from diamond.runtime.core.data import Batch
from diamond.runtime.core.training.profiler import Profiler

ACTIVATIONS = "activations"
GRADIENTS = "gradients"
NORM = "norm"
SHARED_GRADIENT = "shared gradient"
SHARED_PARAMETER = "shared parameter"
_ANSWERS = rounds.Results.kind, rounds.Regroup.kind


class _ExchangeInFlight:
    """The collectives of a delayed exchange, which go on while later steps compute.

    They run in a thread that takes turns with the caller, whenever results have come.
    There, `average` gets an inbox of its own.

    Attributes:
        sent: The parameters whose changes are being averaged.
        last_free_step: The last step whose gradient does not need the result.
    """

    def __init__(
        self,
        average: Callable[[Inbox], Any],
        inbox: Inbox,
        sent: ExchangeValues,
        last_free_step: int,
    ) -> None:
        self.sent = sent
        self.last_free_step = last_free_step
        result = Future[Any]()

        # This must not refer to `self`. Such a cycle would keep the arrays of past
        # exchanges on the device until Python next collects its garbage.
        def run(link: Link) -> None:
            own = Inbox(link, lambda: False)
            own.instruction = inbox.instruction
            try:
                result.set_result(average(own))
            except ConnectionError:
                return  # The exchange is cancelled, and a kept error would hold arrays.
            except Exception as error:
                result.set_exception(error)

        self._inbox = inbox
        self._result = result
        self._thread = MemberThread(run)
        inbox.handlers |= dict.fromkeys(_ANSWERS, self._resume)
        self._resume(None)

    @property
    def is_done(self) -> bool:
        """Whether `finish` would return at once."""
        return self._result.done()

    def finish(self) -> Any:
        """Waits for the last results, and returns those of `average`."""
        while not self.is_done:
            self._inbox.wait()
        self.cancel()
        return self._result.result()

    def cancel(self) -> None:
        """Ends the thread, if it still waits."""
        for kind in _ANSWERS:
            self._inbox.handlers.pop(kind, None)
        self._thread.disconnect()

    def _resume(self, results: Message | None) -> None:
        for message in self._thread.take_turn(results):
            self._inbox.link.send(message)


class StageStepper:
    """The `Stepper` of one stage. It has no state until it has restored one."""

    state: State
    is_current = False

    def __init__(self, duties: StageDuties) -> None:
        job = duties.job
        program = duties.program
        mailbox = duties.mailbox
        self.duties = duties
        self._program = program
        self._mailbox = mailbox
        self._train = job.session.scheme.train
        self._replica, stage = job.hosted.grid.locate(mailbox.host)
        first = mailbox.host - stage
        self._hosts = range(first, first + len(job.parts))
        holders = find_holders(job.parts)
        plan = program.island.context.plan
        self._num_microbatches = plan.accumulate
        # The hosts that hold each trained, shared parameter, by its position here.
        self._shared = {
            leaf: [first + stage for stage in holders[tensor.path]]
            for leaf, tensor in enumerate(plan.tensors)
            if tensor.path in holders and tensor.needs_gradient
        }
        self._provisional = ProvisionalStates(program.island)
        self._exchange: _ExchangeInFlight | None = None

    def restore(self, instruction: rounds.Instruction) -> None:
        """Loads the stage's state."""
        self.state = self.duties.restore(instruction)
        if instruction.newcomers:
            axis = self._program.island.context.plan.axes[0].name
            self.state = reset_drift_correction(self.state, axis)

    def train(self, instruction: rounds.Instruction, profiler: Profiler) -> None:
        """Takes the first step of an instruction, and reports it."""
        if instruction.catches_up:
            self._mailbox.inbox.link.send(rounds.Done([]))
            return
        for step in range(int(self.state.step), instruction.step):
            self._sit_out(step)
        self.duties.pause_if_asked(self.state)
        with profiler.record_step(self.state):
            report = self._take_step(self.duties.read_batch(instruction))
        self._mailbox.inbox.link.send(report)
        profiler.finish_if_due(self.state)

    def _sit_out(self, step: int) -> None:
        """Takes a step without a gradient, as the others took it during a download.

        It sends nothing, but moves the schedules on and applies any delayed mean.
        """
        program = self._program
        inbox = self._mailbox.inbox
        calls = self._bind(step, inbox)
        state = program.island.start_exchanges(self.state, step)
        state, zeros, square = calls.reduce(
            state, program.make_sums(), inbox.communicate
        )
        call = calls.start_update(state, zeros, np.asarray(square))
        self._end_step(call.finish(None)[0], shares=False)
        # Too many steps in flight would deadlock XLA on CPUs.
        jax.block_until_ready(self.state.params)

    def _bind(self, step: int, inbox: Inbox) -> GroupCalls:
        program = self._program
        group = inbox.instruction.group
        group = group if waits_for_group(program, step) else program.island.full_group
        return GroupCalls(program, step, group, self._replica)

    def _repeat[T](self, step: int, inbox: Inbox, call: Callable[[GroupCalls], T]) -> T:
        """Makes a call that may communicate, again whenever its group has changed."""
        while True:
            with contextlib.suppress(GroupChangedError):
                return call(self._bind(step, inbox))

    def _take_step(self, batch: Batch) -> rounds.Done:
        """Trains on the replica's shard of a batch, and returns the stage's report.

        Raises:
            NonFiniteError: At the last stage, if the loss is NaN or infinite.
        """
        program = self._program
        inbox = self._mailbox.inbox
        step = int(self.state.step)
        self.state = program.island.start_exchanges(self.state, step)
        batches = self._repeat(
            step, inbox, lambda calls: calls.split_batch(batch, inbox.communicate)
        )
        sums = self._run_passes(batches)
        losses = []
        if program.part.is_last:
            losses.append(read_loss({"loss": sums.loss}, step))
            self._mailbox.inbox.link.send(rounds.Passed())
        self._gather_shared_gradients(sums.gradients)
        if self._exchange is not None and step >= self._exchange.last_free_step:
            self.settle()
        reduce = partial(
            GroupCalls.reduce,
            state=self.state,
            sums=sums,
            communicate=inbox.communicate,
        )
        self.state, gradients, square = self._repeat(step, inbox, reduce)
        del sums, reduce
        norms = self._update(gradients, self._sum_over_stages(square))
        metrics = rounds.read_norms([{SQUARED_NORM: square} | norms])
        return rounds.Done(losses, metrics=metrics)

    def settle(self) -> None:
        """Waits for any exchange in flight, and fills its result into the state."""
        if (exchange := self._exchange) is not None:
            changed = self._program.receive(exchange.sent, *exchange.finish())
            self.state = changed.put_into(self.state)
            self._exchange = None

    def close(self) -> None:
        """Gives up any exchange in flight, and frees the state's memory."""
        vars(self).pop("state", None)
        self.is_current = False
        if self._exchange is not None:
            self._exchange.cancel()
        self._exchange = None
        # A write must not outlast this start, unless the user wants to exit at once.
        if not isinstance(sys.exception(), KeyboardInterrupt):
            self.duties.finish_save()

    def _run_passes(self, batches: Any) -> Sums:
        """Takes all microbatches forward and backward through this stage."""
        program = self._program
        mailbox = self._mailbox
        part = self._program.part
        before = mailbox.host - 1
        after = mailbox.host + 1
        model = (self.state.params, self.state.variables)
        sums = program.make_sums()
        under_way: deque[Any] = deque()  # inputs that wait for their backward pass
        num_begun = num_done = 0
        limit = self._num_microbatches
        was_forward = False
        forward = backward = None  # the next messages for a pass, once they have come
        while num_done < self._num_microbatches:
            mailbox.inbox.collect()
            is_left = num_begun < self._num_microbatches
            if is_left:
                forward = forward or mailbox.poll(before, ACTIVATIONS)
            backward = backward or mailbox.poll(after, GRADIENTS)
            can_answer = under_way and (part.is_last or backward)
            can_begin = (
                is_left and len(under_way) < limit and (part.is_first or forward)
            )
            # If both are possible, they alternate. That loads the link evenly, and
            # keeps as many microbatches under way as the round trip has called for.
            if can_begin and not (can_answer and was_forward):
                if num_begun == self._num_microbatches - 1:
                    # No stage can end the step before all have passed this point. None
                    # thus deletes an old checkpoint while another lacks the new one.
                    self.duties.finish_save()
                inputs = list(forward.arrays) if forward else []
                forward = None
                kept = []
                if not part.is_last:
                    index = np.int32(num_begun)
                    sent, kept = program.forward(model, batches, index, inputs)
                    mailbox.send([after], ACTIVATIONS, sent)
                under_way.append((inputs, kept))
                if not num_begun:
                    limit = program.passes.count_under_way(count_shard_bytes(kept))
                num_begun = num_begun + 1
                was_forward = True
                if num_begun == self._num_microbatches:
                    # The first stage sends no gradients, so its link is now idle.
                    self.duties.read_ahead()
            elif can_answer:
                answer = list(backward.arrays) if backward else []
                backward = None
                where = model, batches, np.int32(num_done), *under_way.popleft()
                sums, sent = program.backward(sums, *where, answer)
                del where  # The next forward pass needs the memory of what was kept.
                jax.block_until_ready(sums.loss)  # The next choice needs the real time.
                mailbox.send([] if part.is_first else [before], GRADIENTS, sent)
                num_done = num_done + 1
                was_forward = False
            else:
                mailbox.inbox.wait()
        result: Sums = sums
        return result

    def _take(self, sender: int, topic: str) -> list[Array]:
        return list(self._mailbox.take(sender, topic).arrays)

    def _gather_shared_gradients(self, gradients: list[Any]) -> None:
        """Moves the gradient of each shared parameter to its owner, in place."""
        mailbox = self._mailbox
        for leaf, (owner, *others) in self._shared.items():
            own = gradients[leaf]
            if mailbox.host != owner:
                mailbox.send([owner], SHARED_GRADIENT, [own])
                # The norm then counts the parameter once.
                gradients[leaf] = jnp.zeros_like(own, device=own.sharding)
                continue
            for other in others:
                [term] = self._take(other, SHARED_GRADIENT)
                gradients[leaf] += jax.device_put(term, own.sharding)

    def _share_parameters(self, state: State) -> State:
        """Gives the other holders of each shared parameter its owner's new value."""
        leaves, treedef = jax.tree.flatten(state.params)
        for leaf, (owner, *others) in self._shared.items():
            if self._mailbox.host == owner:
                self._mailbox.send(others, SHARED_PARAMETER, [leaves[leaf]])
            else:
                [value] = self._take(owner, SHARED_PARAMETER)
                leaves[leaf] = jax.device_put(value, leaves[leaf].sharding)
        return state._replace(params=jax.tree.unflatten(treedef, leaves))

    def _sum_over_stages(self, square: jax.Array) -> Array:
        """Returns the squared norm of the whole gradient, if the update needs it."""
        own = np.asarray(square)
        if not self.duties.job.hosted.shares_norm:
            return own
        self._mailbox.send(self._hosts, NORM, [own])
        # All stages add the shares in one order, and so clip by the same bits.
        shares = [
            own if host == self._mailbox.host else self._take(host, NORM)[0]
            for host in self._hosts
        ]
        return np.asarray(sum(shares[1:], shares[0]))

    def _update(self, gradients: list[Any], square: Array) -> Metrics:
        """Applies the gradients, and returns the metrics of their norm.

        A delayed exchange is left in flight.
        """
        inbox = self._mailbox.inbox
        step = int(self.state.step)

        def update(calls: GroupCalls) -> Any:
            call = calls.start_update(self.state, gradients, square)
            return call.finish(inbox.communicate)

        arrays, norms, sent = self._repeat(step, inbox, update)
        must_settle = False
        if sent:
            exchange = self._exchange = self._start_exchange(step, arrays, sent)
            must_settle = exchange.is_done or exchange.last_free_step == step
            arrays = self._provisional.advance_queues(arrays, step)
        self._end_step(arrays, shares=True)
        if must_settle:
            self.settle()
        return dict(norms)

    def _start_exchange(
        self, step: int, arrays: StateArrays, sent: ExchangeValues
    ) -> _ExchangeInFlight:
        """Begins to average what an update has left to be sent."""
        program = self._program
        rank = self._replica
        context = program.island.context
        due = find_due_exchanges(context.plan, step)
        states = select_sending(context, due, arrays)

        def average(inbox: Inbox) -> Any:
            while True:
                calls = GroupCalls(program, step, inbox.instruction.group, rank)
                with contextlib.suppress(GroupChangedError):
                    return calls.average(states, sent, inbox.communicate)

        num_free = self._provisional.count_free_steps(step, self._train.steps)
        return _ExchangeInFlight(average, self._mailbox.inbox, sent, step + num_free)

    def _end_step(self, arrays: StateArrays, *, shares: bool) -> None:
        """Makes the next state of an update's arrays, and maybe `shares` parameters."""
        step = int(self.state.step) + 1
        state = State(np.asarray(step, np.int32), *arrays, self.state.average)
        state = self._share_parameters(state) if shares else state
        if (averager := self._program.island.program.executables.average) is not None:
            average = averager.update(state.average, state.params, step)
            state = state._replace(average=average)
        self.state = state
