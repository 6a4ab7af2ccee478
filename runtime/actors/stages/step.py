"""One training step of a stage, in the order in which its messages allow it.

A stage runs the forward passes in the order of the microbatches, and likewise the
backward passes. How the two interleave depends on timing, but the gradients are always
added in the same order, so the result does not.

Beside activations and their gradients, a step sends two things:

- Under `clip`, each stage tells the others its share of the squared norm. The first
  stage finishes last and has all shares by then, so it starts the next step at once.
- A trained parameter that several stages read, such as a tied embedding, is updated by
  the first of them. The others send it their gradients, and get the new value back.
"""

from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.islands.collectives import Contribution
from diamond.compiler.islands.island import PendingStep, StartedUpdate
from diamond.compiler.islands.provisional import ProvisionalStates
from diamond.compiler.islands.split_jaxpr import StartedCall
from diamond.compiler.islands.stages.cut import find_holders
from diamond.compiler.islands.stages.passes import Sums
from diamond.compiler.islands.stages.program import StageProgram, finish_call
from diamond.compiler.step.state import State, StateArrays
from diamond.runtime.actors.job import read_loss
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.rounds import protocol as rounds
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.actors.stages.mailbox import Mailbox
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.actors.transports.threads import MemberThread
from diamond.runtime.data import Batch

ACTIVATIONS, GRADIENTS, NORM = "activations", "gradients", "norm"
SHARED_GRADIENT, SHARED_PARAMETER = "shared gradient", "shared parameter"


class _ExchangeInFlight:
    """The collectives of a delayed exchange, which go on while later steps compute.

    They run in a thread that takes turns with the caller, whenever results have come.

    Attributes:
        step: The step that has sent the exchange.
        last_free_step: The last step whose gradient does not need its result.
    """

    def __init__(
        self, call: StartedCall, mailbox: Mailbox, step: int, last_free_step: int
    ) -> None:
        self.step, self.last_free_step = step, last_free_step
        self._call, self._mailbox, self._result = call, mailbox, Future[StateArrays]()
        self._thread = MemberThread(self._run)
        mailbox.on_results = self._resume
        self._resume(None)

    def finish(self) -> StateArrays:
        """Waits for the last results, and returns the arrays after the sending step."""
        while not self._result.done():
            self._mailbox.wait()
        self._mailbox.on_results = None
        return self._result.result()

    def cancel(self) -> None:
        """Ends the thread, if it still waits."""
        self._thread.disconnect()

    def _resume(self, results: Message | None) -> None:
        for message in self._thread.take_turn(results):
            self._mailbox.link.send(message)

    def _run(self, link: Link) -> None:
        def communicate(
            is_last: bool, batch: Sequence[Contribution]
        ) -> Sequence[Array]:
            link.send(rounds.encode_contributions(batch, 0, is_last))
            return link.receive().arrays

        try:
            self._result.set_result(self._call.finish(communicate)[0])
        except Exception as error:
            self._result.set_exception(error)


class StageStepper:
    """Takes the steps of one stage, from one start of training until a rollback.

    Attributes:
        state: The stage's state. Call `settle` before saving or evaluating it.
    """

    def __init__(
        self, job: StageJob, program: StageProgram, mailbox: Mailbox, state: State
    ) -> None:
        self._program, self._mailbox, self.state = program, mailbox, state
        self._train = job.session.scheme.train
        self._replica, stage = divmod(mailbox.host, len(job.parts))
        first = mailbox.host - stage
        self._hosts = range(first, first + len(job.parts))
        holders, plan = find_holders(job.parts), program.island.context.plan
        self._num_microbatches = plan.accumulate
        # The hosts that hold each trained, shared parameter, by its position here.
        self._shared = {
            leaf: [first + stage for stage in holders[tensor.path]]
            for leaf, tensor in enumerate(plan.tensors)
            if tensor.path in holders and tensor.needs_gradient
        }
        self._provisional = ProvisionalStates(program.island)
        self._exchange: _ExchangeInFlight | None = None

    def take_step(self, batch: Batch, after_forward: Callable[[], None]) -> None:
        """Trains on the replica's shard of a batch. The last stage reports the loss.

        `after_forward` is called once the last microbatch has gone forward. The first
        stage sends no gradients, so its link is then idle for the rest of the step.

        Raises:
            NonFiniteError: At the last stage, if the loss is NaN or infinite.
        """
        program, communicate = self._program, self._mailbox.communicate
        step, rank = int(self.state.step), self._replica
        self.state, batches = program.begin_step(self.state, batch, rank, communicate)
        sums = self._run_passes(batches, after_forward)
        if program.part.is_last:
            self._mailbox.link.send(rounds.Done([read_loss({"loss": sums.loss}, step)]))
        self._gather_shared_gradients(sums.gradients)
        if self._exchange is not None and step >= self._exchange.last_free_step:
            self.settle()
        self.state, gradients, square = program.reduce(
            self.state, sums, rank, communicate
        )
        del sums
        self._update(gradients, self._sum_over_stages(square))

    def settle(self) -> None:
        """Waits for any exchange in flight, and fills its result into the state."""
        if (exchange := self._exchange) is not None:
            step = np.asarray(exchange.step + 1, np.int32)
            exchanged = State(step, *exchange.finish(), self.state.average)
            self.state = self._provisional.complete(self.state, exchanged)
            self._exchange = None

    def close(self) -> None:
        """Gives up any exchange in flight, and frees the state's memory."""
        if self._exchange is not None:
            self._exchange.cancel()
        self._exchange = self._mailbox.on_results = None
        del self.state

    def _run_passes(self, batches: Any, after_forward: Callable[[], None]) -> Sums:
        """Takes all microbatches forward and backward through this stage."""
        program, mail, part = self._program, self._mailbox, self._program.part
        before, after = mail.host - 1, mail.host + 1
        model, sums = (self.state.params, self.state.variables), program.make_sums()
        under_way: deque[Any] = deque()  # inputs that wait for their backward pass
        num_begun = num_done = 0
        was_forward = False
        while num_done < self._num_microbatches:
            mail.collect()
            can_answer = bool(under_way) and (
                part.is_last or mail.has(after, GRADIENTS)
            )
            can_begin = num_begun < self._num_microbatches and (
                part.is_first or mail.has(before, ACTIVATIONS)
            )
            # If both are possible, they alternate. That loads the link evenly, and
            # keeps as many microbatches under way as the round trip has called for.
            if can_begin and not (can_answer and was_forward):
                inputs = [] if part.is_first else self._take(before, ACTIVATIONS)
                if not part.is_last:
                    sent = program.forward(model, batches, np.int32(num_begun), inputs)
                    mail.post([after], ACTIVATIONS, sent)
                under_way.append(inputs)
                num_begun, was_forward = num_begun + 1, True
                if num_begun == self._num_microbatches:
                    after_forward()
            elif can_answer:
                answer = [] if part.is_last else self._take(after, GRADIENTS)
                where = model, batches, np.int32(num_done), under_way.popleft()
                sums, sent = program.backward(sums, *where, answer)
                jax.block_until_ready(sums.loss)  # The next choice needs the real time.
                mail.post([] if part.is_first else [before], GRADIENTS, sent)
                num_done, was_forward = num_done + 1, False
            else:
                mail.wait()
        result: Sums = sums
        return result

    def _take(self, sender: int, topic: str) -> list[Array]:
        return list(self._mailbox.take(sender, topic).arrays)

    def _gather_shared_gradients(self, gradients: list[Any]) -> None:
        """Moves the gradient of each shared parameter to its owner, in place."""
        mail = self._mailbox
        for leaf, (owner, *others) in self._shared.items():
            own = gradients[leaf]
            if mail.host != owner:
                mail.post([owner], SHARED_GRADIENT, [own])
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
                self._mailbox.post(others, SHARED_PARAMETER, [leaves[leaf]])
            else:
                [value] = self._take(owner, SHARED_PARAMETER)
                leaves[leaf] = jax.device_put(value, leaves[leaf].sharding)
        return state._replace(params=jax.tree.unflatten(treedef, leaves))

    def _sum_over_stages(self, square: jax.Array) -> Array:
        """Returns the squared norm of the whole gradient, if `clip` needs it."""
        own = np.asarray(square)
        if self._train.clip is None:
            return own
        self._mailbox.post(self._hosts, NORM, [own])
        # All stages add the shares in one order, and so clip by the same bits.
        shares = [
            own if host == self._mailbox.host else self._take(host, NORM)[0]
            for host in self._hosts
        ]
        return np.asarray(sum(shares[1:], shares[0]))

    def _update(self, gradients: list[Any], square: Array) -> None:
        """Applies the gradients, and leaves a delayed exchange in flight."""
        state, rank, step = self.state, self._replica, int(self.state.step)
        call = self._program.start_update(state, gradients, square, rank)
        states, provisional, num_free = self._provisional, None, 0
        if call.num_batches and states.is_delayed(step):
            pending = PendingStep(state, {}, rank, None, StartedUpdate((), {}, call))
            provisional = states.make(pending)
            num_free = states.count_free_steps(step, self._train.steps)
        if provisional is not None and num_free:
            self._exchange = _ExchangeInFlight(
                call, self._mailbox, step, step + num_free
            )
            self.state = states.detach(
                self._share_parameters(provisional), state.average
            )
            return
        arrays, _ = finish_call(call, self._mailbox.communicate)
        state = State(np.asarray(step + 1, np.int32), *arrays, state.average)
        state = self._share_parameters(state)
        if (averager := self._program.island.program.executables.average) is not None:
            average = averager.update(state.average, state.params, step + 1)
            state = state._replace(average=average)
        self.state = state
