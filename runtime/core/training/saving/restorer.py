"""Gives the training loop of a mesh its state: a new one, or that of a checkpoint.

`start.py` decides where training starts, and `restore.py` reads the state, as for every
engine. This module adds what only a mesh needs: it converts a checkpoint that was saved
on other devices.
"""

from dataclasses import dataclass, field
from typing import Any

import jax

from diamond.dsl.legality.finding import format_names
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.core.checkpoints import abstract_state, compatibility
from diamond.runtime.core.checkpoints.identity import Meta, read_saved_scheme
from diamond.runtime.core.checkpoints.layout import BLOCKS_KEY, SEPARATE, find_pipeline
from diamond.runtime.core.checkpoints.reshard import ReshardError
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.engine import Engine
from diamond.runtime.core.training.evaluation.evaluations import find_best_step
from diamond.runtime.core.training.saving.restore import MergedPlace, Place, restore
from diamond.runtime.core.training.saving.run_store import RunStore
from diamond.runtime.core.training.saving.start import Start, find_start
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.core.training.skipped_batches import SkippedBatches
from diamond.runtime.failures import RunError, SetupError, UnavailableError


@dataclass
class Restorer:
    """Creates or restores the state, and tracks the run's position in its data.

    Attributes:
        engine: Creates the initial state.
        schedule: The run's seed and length, and the changes that it accepts on resume.
        store: The run's checkpoints, and the record of its settings and data that each
            of them stores.
        progress: Receives notes for the user.
        batch_size: Examples per step.
        skipped: The batches that the run skips because it rolled back to a checkpoint
            after a loss that was not finite. Saved with every checkpoint.
        start: Where this process has started, once `restore_or_init` has returned.
    """

    engine: Engine
    schedule: TrainingSchedule
    store: RunStore
    progress: Progress
    batch_size: int
    skipped: SkippedBatches = field(default_factory=SkippedBatches)
    start: Start = field(init=False)

    def restore_or_init(self) -> tuple[Any, list[str]]:
        """Restores the newest intact checkpoint, or initializes a new state.

        Returns:
            The state, and one line per setting that differs from the checkpoint.

        Raises:
            SetupError: If the checkpoint is incompatible or beyond the last step, or
                the disk has no room for another one.
            RunError: If the checkpoint is not finite, or all checkpoints are corrupt.
        """
        self.start, self._source = find_start(
            self.store,
            self.schedule,
            self.batch_size,
            self.progress.note,
            self._init_state,
        )
        if self.start.step is None:
            with self.progress.show_activity("initializing"):
                state = self._init_state()
        else:
            state = self._resume(self.start.step)
        if int(state.step) < self.schedule.total_steps:
            self.store.checkpoints.check_free_space(state)
        return state, self.start.changes

    def restore_latest(self) -> Any:
        """Returns the last saved state for a rollback, or the initial state if none."""
        self.store.wait()
        if (step := self.store.latest_step) is None:
            return self._init_state()
        if step == self.start.step:  # That checkpoint may need converting again.
            saved, meta = self.store.checkpoints.metadata(step), self.store.meta
            if any(saved.get(key) != meta.get(key) for key in ("fields", BLOCKS_KEY)):
                return self._restore_resumed(step)
        return self.store.checkpoints.restore(step, self._abstract_state)

    def make_meta(self, step: int) -> Meta:
        """Returns the position in the data at `step`, for a checkpoint to store."""
        history = self.start.make_meta(step, self.batch_size)
        return self.skipped.to_meta() | history | self.start.describe_former_best()

    def find_saved_best(self, controller: RunController) -> int | None:
        """Returns the best saved step, for a resumed run that has taken no new step.

        That is the step which `diamondc export` will use. The result is None if the
        scheme has no `keep` setting, which says by what metric a checkpoint is best.
        """
        keep, saved = self.schedule.keep, self.start.saved
        # `predict` and `export` choose the best checkpoint by the `keep` setting of the
        # scheme that is stored in the latest checkpoint, so a changed `keep` has no
        # effect until another checkpoint is saved.
        if "scheme" in saved:
            keep = read_saved_scheme(saved, self.store.run.path).train.keep
        if keep != self.schedule.keep:
            self.progress.note(
                "the new `keep` takes effect with the next checkpoint: raise `steps`"
            )
        evaluations, steps = controller.evaluations, controller.saved_steps
        return find_best_step(evaluations, keep, steps) if keep else None

    def _init_state(self) -> Any:
        """Returns the initial state, and records its shapes and non-finite leaves."""
        state = self.engine.init(jax.random.key(self.schedule.seed))
        self._abstract_state = abstract_state(state)
        self.store.allow_non_finite_of(state)
        return state

    def _resume(self, step: int) -> Any:
        """Restores the step of `start`, and tells the user so."""
        saved_meta, meta = self.start.saved, self.store.meta
        schedule = self.schedule
        if step > schedule.total_steps:
            raise SetupError(
                f"{self._source.run.path} is at step {step},"
                f" beyond the {schedule.total_steps} steps of the scheme"
            )
        self.skipped = SkippedBatches.from_meta(saved_meta)
        with self.progress.show_activity("initializing"):
            state = self._restore_resumed(step)
        note = f"resuming from the checkpoint of step {step}"
        if resized_axis := compatibility.find_resized_axis(saved_meta, meta):
            note += f", with a different number of replicas over {resized_axis}"
        if step == schedule.total_steps:
            note += "; nothing is left to train"
        self.progress.note(note)
        if name := self.store.find_non_finite(state):
            raise RunError(
                f"`{name}` in the checkpoint of step {step} is not finite: move "
                f"{self._source.checkpoints.path(step)} elsewhere, or choose another "
                "output directory"
            )
        return state

    def _restore_resumed(self, step: int) -> Any:
        """Restores a state that may have been saved with other settings or devices."""
        # Even a resumed run creates an initial state, because its arrays show how the
        # restored ones must be sharded.
        abstract = abstract_state(self._init_state())
        place = Place(abstract, self._init_state, self.engine.reset_exchanges)
        start, store = self.start, self._source.checkpoints
        axis = compatibility.find_resized_axis(start.saved, start.current)
        if axis and self.schedule.may_resize:
            return restore(start, store, MergedPlace(place, axis))
        if start.changes:
            try:
                return restore(start, store, place)
            except SetupError as error:
                if axis is None or isinstance(error, UnavailableError):
                    raise
                advice = f"for another number of replicas over `{axis}`, add --resize"
                raise SetupError(f"{error}\n{advice}") from error
        # The checkpoint's shards can be planned only if its scheme gives the model's
        # blocks the layout that they have now.
        is_separate = start.saved.get(BLOCKS_KEY) == SEPARATE
        if not is_separate and not store.moves_blocks(step, abstract):
            try:
                if plans := self.engine.plan_resharding(start.saved, start.current):
                    return store.restore_resharded(step, abstract, *plans)
                return restore(start, store, place)
            except ReshardError:
                if find_pipeline(start.saved["fields"]) is None:
                    raise
        place.restart = self._restart_from_mean
        return restore(start, store, place, is_recut=True)

    def _restart_from_mean(self, state: Any, paths: set[str]) -> Any:
        """Restarts the exchanges whose state belongs to another pipeline."""
        self.store.warn(
            f"resetting {format_names(sorted(paths))}, since the state of rules "
            "and codecs depends on the stages of the old pipeline; replicas that "
            "differ go on from their mean"
        )
        # Under a delayed rule, the replicas are never equal.
        return self.engine.reset_exchanges(state, paths, may_average=True)
