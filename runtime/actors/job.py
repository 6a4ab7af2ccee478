"""Data access, evaluation and checkpointing for the processes of an `actors` run.

The launcher and every member each build a `Job` from the same scheme and run directory.

Progress is measured in two ways. The *step* counts consumed examples, in global
batches, and drives learning rate schedules. The *clock* counts optimizer steps, and
determines when members exchange. The clock runs ahead while members are missing.
"""

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from diamond.compiler.actors.island import uses_outermost_axis
from diamond.compiler.plan.plan import find_due_exchanges
from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.dsl.vocabulary import Train
from diamond.dsl.vocabulary.queries import members
from diamond.runtime.actors.protocol import Measured, NonFinite
from diamond.runtime.actors.rounds.protocol import RoundConfig, make_round_config
from diamond.runtime.base.storage.run_layout import ARCHIVED, RunDirectory
from diamond.runtime.core.checkpoints.data_checksums import ChecksumStore
from diamond.runtime.core.data import Batch
from diamond.runtime.core.training.backends import MeshEngine
from diamond.runtime.core.training.saving.restore import Place, restore
from diamond.runtime.core.training.saving.run_store import open_store
from diamond.runtime.core.training.saving.start import recall_start
from diamond.runtime.core.training.schedule import is_archive_due
from diamond.runtime.core.training.session import Session
from diamond.runtime.core.training.skipped_batches import NonFiniteError, SkippedBatches
from diamond.runtime.failures import RunError


class Job:
    """A training session bound to its run directory.

    Attributes:
        session: The scheme with its data, model and plan.
        has_server: True if members push gradients to a parameter server, false if they
            exchange in rounds.
        batch_size: Number of examples in a global batch.
        store: The checkpoints. Only the launcher may call its `recover`.
    """

    def __init__(
        self,
        session: Session,
        run: RunDirectory,
        warn: Callable[[str], None] = warnings.warn,
    ) -> None:
        scheme = session.scheme
        self.session = session
        self.has_server = members.needs_server(members.find_outer_replicas(scheme))
        # Rounds use the state layout of the mesh engine, so either engine can resume
        # from the other's checkpoints.
        layout = "server" if self.has_server else "mesh"
        self.store = open_store(session, run, warn, layout)
        self.batch_size = next(iter(session.data.example_shapes().values())).shape[0]
        self._num_shards = members.count_batch_shards(scheme)
        self._shard_size = self.batch_size // self._num_shards

    def read_shard(self, shard_id: int) -> Batch:
        """Reads a batch shard. With K shards, id K t + i is shard i of batch t."""
        step, index = divmod(shard_id, self._num_shards)
        rows = slice(index * self._shard_size, (index + 1) * self._shard_size)
        return self.session.data.batch_at(step, rows)

    def read_to_train(self, shard_id: int) -> Batch:
        """Like `read_shard`, but saves the data's checksums ahead of a checkpoint."""
        shard = self.read_shard(shard_id)
        step, index = divmod(shard_id, self._num_shards)
        train = self.session.scheme.train
        periods = train.checkpoint, train.evaluate, train.steps
        if any(period and (step + 1) % period == 0 for period in periods):
            # Whoever saves the state has not read the blocks of the other members.
            blocks = self.store.run.blocks
            files = self.store.fingerprint.files
            checksums = ChecksumStore(blocks, 1 + index, files)
            checksums.load()
            checksums.write()
        return shard

    def evaluate(self, program: Program, state: State, step: int) -> Measured:
        """Evaluates `state` and returns the status message for the launcher.

        The message's metrics are empty if there is no held-out data.
        """
        data = self.session.data
        examples = data.held_out()
        if len(next(iter(examples.values()))) == 0:
            return Measured(step, {})
        metrics, sites = MeshEngine(program, data).evaluate(state, examples)
        return Measured(step, metrics, list(sites) or None)

    def count_wire_bytes(self) -> dict[str, float]:
        """Returns the most bytes that a device sends in a step, on average, by axis."""
        return self.session.plan.wire_bytes()

    def make_round_config(self, min_members: int) -> RoundConfig:
        """Returns the settings of the coordinator of rounds."""
        return make_round_config(self.session.scheme, min_members)

    def ends_round(self, clock: int) -> bool:
        """Returns whether a round ends with a zero-based optimizer step."""
        plan = self.session.plan
        return uses_outermost_axis(plan, find_due_exchanges(plan, clock))

    def recall_cut(self) -> None:
        """Does nothing, since only the model of a `StageJob` is cut."""

    def find_start(self) -> tuple[int, int]:
        """Returns `(step, clock)` of the latest checkpoint, or `(0, 0)` without one."""
        step = self.store.checkpoints.latest_step()
        saved = self.store.read_meta(step)
        # Checkpoints of the mesh engine store no clock, since it equals the step there.
        return step or 0, saved.get("clock", step or 0)

    def restore(self, step: int, place: Place) -> State:
        """Returns a host's state at a saved step, or its initial one for step 0."""
        start = recall_start(self.store, step or None)
        state: State = restore(start, self.store.checkpoints, place)
        return state

    def save(
        self,
        state: State,
        step: int,
        clock: int,
        best_step: int | None = None,
        left_out: Sequence[int] = (),
    ) -> None:
        """Writes a checkpoint, unless one exists for the same step and clock.

        Args:
            state: The global training state.
            step: Global batches consumed. It replaces `state.step` in the checkpoint.
            clock: Optimizer steps taken. It is stored in the checkpoint's metadata.
            best_step: An earlier checkpoint to retain.
            left_out: The batches skipped after rollbacks.

        Raises:
            NonFiniteError: If the state has a NaN or infinity that it did not start
                with; see `RunStore.allow_non_finite_of`.
            RunError: If it cannot be written.
        """
        # An incomplete group can advance the clock without completing another step.
        checkpoints = self.store.checkpoints
        is_saved = step in checkpoints.all_steps()
        if is_saved and checkpoints.metadata(step).get("clock", step) == clock:
            return
        checkpoints.best_step = best_step
        state = state._replace(step=np.asarray(step, np.int32))
        self.store.save(state, **self.make_meta(step, left_out), clock=clock)
        # The next save may be another member's, which must find this one complete.
        self.store.wait()

    def make_meta(self, step: int, left_out: Sequence[int]) -> dict[str, Any]:
        """Returns a checkpoint's record of the run's history, and of `archive`."""
        # Any member may save, so the history passes from one checkpoint to the next.
        start = recall_start(self.store, self.store.checkpoints.find_readable(step))
        meta = SkippedBatches(tuple(left_out)).to_meta()
        meta |= start.make_meta(step, self.batch_size) | start.describe_former_best()
        every = self.session.scheme.train.archive
        is_archived = is_archive_due(self.store.checkpoints.all_steps(), step, every)
        return {**meta, ARCHIVED: True} if is_archived else meta


class NonFiniteLossError(NonFiniteError):
    """A loss is NaN or infinite, as opposed to an array of a state."""


class DivergedError(RunError):
    """A value is not finite, and the scheme says to stop."""


def read_loss(metrics: Mapping[str, Any], step: int) -> float:
    """Returns the loss of the zero-based `step`, averaged over the member's devices.

    Raises:
        NonFiniteLossError: If the loss is NaN or infinite.
    """
    loss = float(np.asarray(metrics["loss"]).mean())
    if not math.isfinite(loss):
        raise NonFiniteLossError(f"the loss of step {step + 1} is not finite", step + 1)
    return loss


def report_non_finite(error: NonFiniteError, train: Train) -> NonFinite:
    """Returns the message that asks the coordinator for a rollback.

    Raises:
        DivergedError: If `train.non_finite` says to stop instead.
    """
    if train.non_finite == "stop":
        raise DivergedError(
            f"{error}; try a smaller learning rate, or set `clip` or `non_finite`"
        ) from None
    is_state = not isinstance(error, NonFiniteLossError)
    return NonFinite(error.step, str(error), is_state=is_state)
