"""Lets a returning site catch up by replaying the averaged updates that it missed.

The *means* are the results of an exchange that all sites get alike. The site runs the
same compiled steps as the others did, but skips the gradients where it can. Wherever a
step would communicate with other sites, as in an all-reduce, the site uses the result
that the coordinator has stored. The state that sites have in common follows from those
results alone, and so comes out as if the site had taken part. Nothing that the site
computes on the way is sent. `coordinator/replicas/mean_log.py` is the coordinator's
side.

The means follow a CatchUp, and bring the site up to the latest exchange
at that time. A *history* is a random name that is drawn whenever training starts or
resumes, and tells apart two states of the same step.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from diamond.compiler.actors.collectives import Contribution, loop_back
from diamond.compiler.actors.island import Group
from diamond.compiler.actors.server import set_schedule_step
from diamond.compiler.step.state import State
from diamond.runtime.actors.check import find_group_problem
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.rounds.protocol import Train
from diamond.runtime.actors.rounds.state_transfer import replace_arrays
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.core.checkpoints import leaves
from diamond.runtime.core.data import Batch
from diamond.runtime.federation.messages.checkpoint_id import (
    INITIAL_STATE,
    CheckpointId,
)
from diamond.runtime.federation.messages.protocol import (
    CatchUp,
    Means,
    SiteReady,
    refuse,
    require,
)
from diamond.runtime.federation.replicas.expectations import RoundExpectations
from diamond.runtime.federation.replicas.model_store import ModelStore
from diamond.runtime.federation.replicas.pieces import SHARED_KINDS
from diamond.runtime.federation.replicas.spec import ReplicaSpec

_MOMENTUM_FIELDS = {"mu", "trace"}  # Optax keeps momentum under these names.


class IdleState:
    """Holds a site's training state while the site takes part in no round.

    The state stays in memory when the connection breaks, so that the site can catch up
    from it.

    Args:
        spec: The planned run.
        models: The site's checkpoints.
        batch: Any batch of the site's data. Some compiled steps need one as an argument
            even while the site catches up.
        note: Receives messages for the user.
    """

    def __init__(
        self,
        spec: ReplicaSpec,
        models: ModelStore,
        batch: Batch,
        note: Callable[[str], None],
    ) -> None:
        self._spec = spec
        self._models = models
        self._batch = batch
        self.note = note
        self._rounds = RoundExpectations(spec)
        self.hold(None)

    def hold(self, state: State | None, history: str = "") -> None:
        """Keeps a state, which must include the results of all earlier exchanges."""
        self._state = state
        self._history = history
        # The first catch-up copies the site's own optimizer state here, so that `take`
        # can put it back after the missed steps.
        self._optimizer: dict[str, Array] | None = None

    def list_held(self) -> list[CheckpointId]:
        """Names the state that is held, if there is one."""
        if self._state is None:
            return []
        return [CheckpointId(int(self._state.step), self._history)]

    def begin_catch_up(self, start: CheckpointId, history: str) -> int:
        """Loads the state `start`, and returns its step.

        That is the state in memory, one of the site's checkpoints, or the initial
        state. From now on, it belongs to `history`.
        """
        if start not in self.list_held():
            is_saved = start in self._models.list_histories() and start.history
            require(is_saved or start == INITIAL_STATE, "a state that this site lacks")
            self.hold(None)  # This frees the device's memory for the next state.
            self.hold(
                self._models.restore(start.step) if is_saved else self._spec.init()
            )
        assert self._state is not None
        self._history = history
        step = int(self._state.step)
        if self._optimizer is None:
            self.note(f"catching up from step {step:,} by the means that it missed")
            self._optimizer = self._copy_own_optimizer(self._state)
            # Even without gradients, the optimizer's momentum would move the site's
            # parameters in every missed step. The momentum is therefore set to zero for
            # now, and `take` restores it.
            zeros = {
                name: np.zeros_like(array)
                for name, array in self._optimizer.items()
                if _MOMENTUM_FIELDS.intersection(name.split("/"))
            }
            self._state = replace_arrays(self._state, zeros)
        return step

    def _copy_own_optimizer(self, state: State) -> dict[str, Array]:
        """Returns copies of the optimizer's arrays that no exchange changes."""
        context = self._spec.island.context
        if any(bound.rule.optimizer_state != "keep" for bound in context.exchanges):
            return {}
        common = self._spec.list_common(int(state.step) + 1)
        return {
            name: np.array(array)
            for name, array in leaves.to_arrays(state).items()
            if name.startswith("optimizer/") and name not in common
        }

    def apply(self, means: Message) -> int:
        """Takes the steps up to the next exchange, and returns the step after it."""
        assert self._state is not None
        island = self._spec.island
        start = int(self._state.step)
        end = self._spec.find_round_end(start)
        group = self._check(means, end)
        results = deque(means.arrays)

        def answer(is_last: bool, sent: Sequence[Contribution]) -> list[Array]:
            # The coordinator stores only the results that all sites get alike. A result
            # that differs by site, such as that of an all-to-all, is not needed to
            # rebuild the common state. It affects only its receiver's error feedback,
            # so a placeholder made from the site's own input will do.
            return [
                results.popleft().reshape(x.shape) if c.kind in SHARED_KINDS else x
                for c, x in zip(sent, loop_back(len(group), is_last, sent), strict=True)
            ]

        optimizer = set_schedule_step(self._state.optimizer, start)
        self._state = self._state._replace(optimizer=optimizer)
        for _ in range(start, end):
            pending = island.begin_idle_step(self._state, self._batch, group[0])
            self._state, _ = island.finish_step(pending, group, answer)
        return end

    def _check(self, means: Message, end: int) -> Group:
        """Returns the group of `means`, if they fit the exchange before step `end`."""
        if not (isinstance(means, Means) and means.step == end):
            refuse("the means of another step")
        spec = self._spec
        group = tuple(rank for rank in range(spec.num_sites) if rank in means.group)
        is_group = group and not find_group_problem(spec.session.scheme, len(group))
        require(is_group, "an exchange with an impossible group")
        batches = self._rounds.list_batches(end - 1, group)
        require(spec.follows_from_means(batches), "a state that no means determine")
        layouts = [layout for pieces in batches for layout in pieces.shared]
        require(means.layouts == layouts, "a mean of other shapes")
        return group

    def take(self, step: int) -> State:
        """Hands over the state that has caught up, with the site's own optimizer."""
        state = self._state
        optimizer = self._optimizer
        require(state is not None and state.step == step, f"a jump to step {step:,}")
        assert state is not None
        self.hold(None)
        self.note(f"caught up at step {step:,}")
        return replace_arrays(state, optimizer or {})


class CatchUpLink:
    """A site's `Link`, which applies the missed means that follow SiteReady.

    A catch-up at any other time is passed on to the `GuardedLink`, which refuses it as
    unexpected.
    """

    def __init__(self, link: Link, idle: IdleState, num_steps: int) -> None:
        self._link = link
        self._idle = idle
        self._num_steps = num_steps
        self._ready: Message | None = None

    def send(self, message: Message) -> None:
        """Forwards a message. SiteReady is amended to name any state held in memory."""
        if isinstance(message, SiteReady):
            self._ready = message
            message = replace(message, held=self._idle.list_held())
        self._link.send(message)

    def receive(self) -> Message:
        """Returns the next message outside a catch-up, or raises `PolicyError`."""
        message = self._link.receive()
        while self._ready is not None and isinstance(message, CatchUp):
            require(message.to <= self._num_steps, "a malformed lap")
            step = self._idle.begin_catch_up(message.from_, message.history)
            while step < message.to:
                step = self._idle.apply(self._link.receive())
            if message.reports:
                self.send(self._ready)
            message = self._link.receive()
        is_first = self._ready is not None
        self._ready = None
        if isinstance(message, Train) and not message.instruction.catches_up:
            self._idle.hold(None)
            if is_first and message.instruction.receives_state:
                self._idle.note("getting the state of another site, while all wait")
        return message
