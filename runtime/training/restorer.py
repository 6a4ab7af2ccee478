"""Gives the training loop its state: a new one, or that of a checkpoint.

A checkpoint must be compatible with the current run. It is converted if the mesh or the
training configuration has changed.
"""

from typing import Any

import jax

from diamond.dsl.vocabulary.evaluation import Best
from diamond.runtime.checkpoints import abstract_state, identity
from diamond.runtime.checkpoints.leaves import name_leaves
from diamond.runtime.checkpoints.reader import RESETTABLE_PREFIXES
from diamond.runtime.console.progress import Progress
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.training.comparability import count_examples, measures_differently
from diamond.runtime.training.controller import RunController
from diamond.runtime.training.engine import Engine
from diamond.runtime.training.evaluations import find_best_step
from diamond.runtime.training.metrics import RESTARTS_COMPARISON, Record
from diamond.runtime.training.run_store import RunStore
from diamond.runtime.training.schedule import TrainingSchedule
from diamond.runtime.training.skipped_batches import SkippedBatches


class Restorer:
    """Creates or restores the state, and tracks the run's position in its data.

    Args:
        engine: Creates the initial state.
        schedule: The run's seed and length, and the changes that it accepts on resume.
        store: Has the checkpoints, and the description of this run.
        progress: Receives notes for the user.
        batch_size: Examples per step.

    Attributes:
        skipped: Batches skipped after rollbacks. Saved with every checkpoint.
        resumed_step: Step from which this process resumed, or None.
        restarts_comparison: Whether the run resumed with another loss or other data.
    """

    def __init__(
        self,
        engine: Engine,
        schedule: TrainingSchedule,
        store: RunStore,
        progress: Progress,
        batch_size: int,
    ) -> None:
        self._engine = engine
        self._schedule = schedule
        self._store, self._checkpoints = store, store.checkpoints
        self._progress = progress
        self._batch_size = batch_size
        # How many more examples the steps so far had than at the present batch size.
        self._extra_examples = 0
        self.skipped = SkippedBatches()
        self.resumed_step: int | None = None
        self.restarts_comparison = False

    def restore_or_init(self) -> tuple[Any, list[str]]:
        """Restores the newest intact checkpoint, or initializes a new state.

        Returns:
            The state, and one line per setting that differs from the checkpoint.

        Raises:
            SetupError: If the checkpoint is incompatible or beyond the last step, or
                the disk has no room for another one.
            RunError: If the checkpoint is not finite, or all checkpoints are corrupt.
        """
        schedule = self._schedule
        saved_meta, changes = self._store.recover(
            self._init_state,
            may_resize=schedule.may_resize,
            may_change=schedule.may_change,
        )
        self.resumed_step = step = self._store.latest_step
        if step is None:
            with self._progress.show_activity("initializing"):
                state = self._init_state()
        else:
            state = self._resume(step, saved_meta, changes)
        if int(state.step) < schedule.total_steps:
            self._checkpoints.check_free_space(state)
        return state, changes

    def restore_latest(self) -> Any:
        """Returns the last saved state for a rollback, or the initial state if none."""
        self._store.wait()
        if (step := self._store.latest_step) is None:
            return self._init_state()
        return self._checkpoints.restore(step, self._abstract_state)

    def make_meta(self, step: int) -> identity.Meta:
        """Returns the position from which a later run can resume at `step`."""
        examples = {"examples": step * self._batch_size + self._extra_examples}
        return self.skipped.to_meta() | examples

    def describe_changes(self, step: int, changes: list[str]) -> Record:
        """Returns the log's record of the settings that have changed at `step`."""
        record: Record = {"step": step, "changed": changes}
        if self.restarts_comparison:
            record[RESTARTS_COMPARISON] = True
            if self._schedule.keep is not None:
                self._progress.note(
                    "evaluations now measure something else, so the best "
                    "checkpoint so far will not be kept: export it now to keep it"
                )
        return record

    def find_saved_best(self, controller: RunController) -> int | None:
        """Returns the step that `export` will use, if this process has saved none."""
        keep = self._read_saved_keep()
        if keep != self._schedule.keep:
            self._progress.note(
                "the new `keep` takes effect with the next checkpoint: raise `steps`"
            )
        evaluations, steps = controller.evaluations, controller.saved_steps
        return find_best_step(evaluations, keep, steps) if keep else None

    def _read_saved_keep(self) -> Best | None:
        """Returns the `keep` of the latest checkpoint, which inference goes by."""
        step = self._store.latest_step
        meta = {} if step is None else self._checkpoints.metadata(step)
        if "scheme" not in meta:
            return self._schedule.keep
        return identity.read_saved_scheme(meta, self._store.run.path).train.keep

    def _init_state(self) -> Any:
        """Returns the initial state, and records its shapes and non-finite leaves."""
        state = self._engine.init(jax.random.key(self._schedule.seed))
        self._abstract_state = abstract_state(state)
        self._store.allow_non_finite_of(state)
        return state

    def _resume(self, step: int, saved_meta: identity.Meta, changes: list[str]) -> Any:
        """Restores `step`, given what `RunStore.recover` has found."""
        meta, schedule, path = self._store.meta, self._schedule, self._store.run.path
        self._count_examples(step, saved_meta)
        if changes:
            self.restarts_comparison = measures_differently(saved_meta, meta, path)
            self._progress.note("\n  ".join(["the scheme has changed:", *changes]))
        if step > schedule.total_steps:
            raise SetupError(
                f"{path} is at step {step},"
                f" beyond the {schedule.total_steps} steps of the scheme"
            )
        identity.note_changes(saved_meta, meta, self._progress.note)
        self.skipped = SkippedBatches.from_meta(saved_meta)
        with self._progress.show_activity("initializing"):
            if changes:
                state = self._restore_changed(step)
            else:
                state = self._restore_onto_mesh(step, saved_meta)
        note = f"resuming from the checkpoint of step {step}"
        if resized_axis := identity.find_resized_axis(saved_meta, meta):
            note += f", with a different number of replicas over {resized_axis}"
        if step == schedule.total_steps:
            note += "; nothing is left to train"
        self._progress.note(note)
        if name := self._store.find_non_finite(state):
            raise RunError(
                f"`{name}` in the checkpoint of step {step} is not finite: move "
                f"{self._checkpoints.path(step)} elsewhere, or choose another output "
                "directory"
            )
        return state

    def _count_examples(self, step: int, saved: identity.Meta) -> None:
        """Reads how many examples were trained on, which decides where epochs end."""
        num_examples = count_examples(
            saved, self._store.meta, self._store.run.path, step, self._batch_size
        )
        self._extra_examples = num_examples - step * self._batch_size
        extra_steps = int(self._extra_examples / self._batch_size)
        if self._schedule.counts_epochs and extra_steps:
            num_steps = max(self._schedule.total_steps - extra_steps, step)
            raise SetupError(
                f"the size of a batch has changed, so the {step:,} steps so far had "
                f"{num_examples:,} examples, and epochs no longer give the length: set "
                f"train.steps={num_steps} for the same number of epochs"
            )

    def _restore_onto_mesh(self, step: int, saved_meta: identity.Meta) -> Any:
        """Restores a state whose replica count or sharding may differ from ours."""
        store, meta = self._checkpoints, self._store.meta
        # Even a resumed run is initialized, to get the shardings to restore to.
        abstract = abstract_state(self._init_state())
        if resized_axis := identity.find_resized_axis(saved_meta, meta):
            return store.restore_resized(step, abstract, resized_axis)
        if plans := self._engine.plan_resharding(saved_meta, meta):
            return store.restore_resharded(step, abstract, *plans)
        return store.restore(step, abstract)

    def _restore_changed(self, step: int) -> Any:
        """Restores a state saved with other settings, resetting what no longer fits."""
        initial_state = self._init_state()
        abstract = abstract_state(initial_state)
        fallbacks = {
            name: leaf
            for name, leaf in name_leaves(initial_state).items()
            if name.startswith(RESETTABLE_PREFIXES)
        }
        del initial_state  # Two full states may not fit in device memory.
        state, reset_paths = self._checkpoints.restore_changed(
            step, abstract, fallbacks
        )
        # Those parts derive from the initial parameters, and would pull the model back.
        return (
            self._engine.reset_exchanges(state, reset_paths) if reset_paths else state
        )
