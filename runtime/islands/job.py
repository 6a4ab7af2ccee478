"""What every process of a run needs of it: examples, evaluations and checkpoints."""

import math
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.dsl.vocabulary.members import (
    count_batch_shards,
    find_outer_replicas,
    needs_server,
)
from diamond.runtime.checkpoints import CheckpointStore
from diamond.runtime.checkpoints.identity import (
    check_identity,
    describe_run,
    migrate_digests,
)
from diamond.runtime.data import Batch
from diamond.runtime.failures import RunError
from diamond.runtime.islands.ledger import Schedule, locate_shard
from diamond.runtime.islands.messages import Message
from diamond.runtime.training.run_folder import RunFolder
from diamond.runtime.training.session import Session

_ADVICE = "; try a smaller learning rate, or `clip`"


class Job:
    """A session with its run folder.

    Attributes:
        session: What is trained.
        has_server: Whether members push to a server, or meet in rounds.
        schedule: How long it is trained, and when it is evaluated and saved.
        store: Its checkpoints.
    """

    def __init__(self, session: Session, run: RunFolder) -> None:
        scheme, train = session.scheme, session.scheme.train
        self.session, self._run = session, run
        self.has_server = needs_server(find_outer_replicas(scheme))
        self.schedule = Schedule(train.steps, train.evaluate, train.checkpoint)
        self.store = CheckpointStore(run.checkpoints)
        # Rounds have the state of the mesh engine, so either goes on from the other.
        engine = "server" if self.has_server else "mesh"
        digests = session.data.fingerprint.digests
        self._meta = describe_run(scheme, engine, digests, session.user_parts)
        self._batch = next(iter(session.data.example_shapes().values())).shape[0]

    def read_shard(self, shard_id: int) -> Batch:
        """Returns one member's share of a batch; see `ledger`."""
        num_shares = count_batch_shards(self.session.scheme)
        return self.session.data.batch_at(
            *locate_shard(shard_id, num_shares, self._batch)
        )

    def evaluate(self, program: Program, state: State, step: int) -> Message:
        """Returns the report of an evaluation; without held-out data it is empty."""
        data = self.session.data.held_out()
        is_empty = not len(next(iter(data.values())))
        metrics = {} if is_empty else program.evaluate(state, data)
        return Message({"kind": "measured", "step": step, "metrics": metrics})

    def find_start(self) -> tuple[int, int]:
        """Returns the newest step that was saved and its clock, or zeros.

        Raises:
            SetupError: If it belongs to another scheme or other data.
        """
        step = self.store.latest_step()
        if step is None:
            return 0, 0
        saved = migrate_digests(
            self.store.metadata(step), self.session.data.fingerprint
        )
        check_identity(
            saved, self._meta | {"way_out": "give another folder with --out"}
        )
        return step, saved.get("clock", step)

    def save(self, state: State, step: int, clock: int) -> None:
        """Saves a state, unless that was done.

        Args:
            state: The state.
            step: The step of the run, by examples.
            clock: Steps that were taken, by which exchanges are due.

        Raises:
            RunError: If it is not finite, or cannot be written.
        """
        # Fewer members than all may have trained on within one step of the run.
        is_saved = step in self.store.all_steps()
        if is_saved and self.store.metadata(step).get("clock", step) == clock:
            return
        if not all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(state)):
            raise RunError(f"the state of step {step:,} is not finite{_ADVICE}")
        state = state._replace(step=np.asarray(step, np.int32))
        self.store.save(step, state, self._meta | {"clock": clock})
        self._run.write_inputs(self.session.inputs)


def read_loss(metrics: Mapping[str, Any], step: int) -> float:
    """Returns the mean loss of a member's devices in one step.

    Raises:
        RunError: If it is not finite.
    """
    loss = float(np.asarray(metrics["loss"]).mean())
    if not math.isfinite(loss):
        raise RunError(f"the loss is not finite after step {step:,}{_ADVICE}")
    return loss
