"""What a member does between two rounds: restore, share, save and evaluate a state.

A member is a process that trains one model replica. These duties depend on whether it
shares the run directory and the data with the others, whereas its training does not.
"""

from collections.abc import Iterator, Sequence
from typing import Protocol

import numpy as np

from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.runtime.actors.job import Job
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.protocol import Ready, Saved
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.rounds.state_transfer import (
    broadcast_to_members,
    cancel_kept_rounds,
    cancel_queued_rounds,
    export_shared_state,
    import_replica,
    import_shared_state,
    reset_private_state,
)
from diamond.runtime.data import Batch
from diamond.runtime.training.saving.restore import MergedPlace


class Duties(Protocol):
    """A member's access to data and checkpoints."""

    @property
    def trial_batch(self) -> Batch:
        """A batch for steps whose result is not used."""

    def announce(self) -> Ready:
        """Returns the message with which a member asks for a rank."""

    def read_shard(self, shard_id: int) -> Batch:
        """Reads a batch shard. Another thread may call this."""

    def put_back(self, count: int) -> None:
        """Learns that no step has used the last `count` shards that were read."""

    def restore(self, instruction: Instruction) -> State:
        """Loads the checkpoint of `instruction.step`."""

    def export_state(self, state: State) -> list[Array]:
        """Returns what a new or late member needs of `state`."""

    def import_state(self, state: State, arrays: Sequence[Array]) -> State:
        """Adopts the result of another member's `export_state`."""

    def report(
        self, state: State, instruction: Instruction, mean: Sequence[Array]
    ) -> Iterator[Message]:
        """Saves and evaluates as instructed, and yields what the coordinator is told.

        `mean` is the mean of the replicas, or empty if this replica stands for all.
        """


class SharedDuties:
    """The `Duties` of a member that acts for all, in a run directory that all share.

    Args:
        job: Provides data, evaluation and checkpoints.
        program: The program of one member.
    """

    def __init__(self, job: Job, program: Program) -> None:
        self._job, self._program = job, program
        self._axis = program.scheme.mesh[0].name
        self._place = MergedPlace(program)
        job.store.allow_non_finite_of(self._place.init())

    @property
    def trial_batch(self) -> Batch:
        """The first batch shard."""
        return self._job.read_shard(0)

    def announce(self) -> Ready:
        """Asks for any rank."""
        return Ready()

    def read_shard(self, shard_id: int) -> Batch:
        """Reads a batch shard of any rank."""
        return self._job.read_to_train(shard_id)

    def put_back(self, count: int) -> None:
        """Does nothing, since these shards can be read again at no cost."""

    def restore(self, instruction: Instruction) -> State:
        """Loads the checkpoint, merging the replicas that it has."""
        state = self._job.restore(instruction.step, self._place)
        # A checkpoint counts global batches, but a live state counts optimizer steps.
        # The two differ if members were missing.
        return state._replace(step=np.array(instruction.clock, np.int32))

    def export_state(self, state: State) -> list[Array]:
        """Returns all of `state` but the residuals and the drift correction."""
        return export_shared_state(state, self._axis)

    def import_state(self, state: State, arrays: Sequence[Array]) -> State:
        """Inverts `export_state`."""
        return import_shared_state(state, self._axis, arrays)

    def report(
        self, state: State, instruction: Instruction, mean: Sequence[Array]
    ) -> Iterator[Message]:
        """Saves or evaluates the replicas' `mean`, or this replica if that is empty."""
        program, step = self._program, instruction.step
        if mean:
            state = import_replica(state, mean, program.executables.frozen)
            state = cancel_kept_rounds(state, self._axis)
        if instruction.saves:
            state = cancel_queued_rounds(state, program) if mean else state
            # This member's private state would be wrong for all other members.
            state = reset_private_state(state, self._axis)
            global_state = broadcast_to_members(state, program)
            self._job.save(
                global_state,
                step,
                instruction.clock,
                instruction.best_step,
                instruction.left_out,
            )
            yield Saved(step)
        if instruction.evaluates:
            yield self._job.evaluate(program, state, step)
