"""Decides when a run evaluates, saves, stops early and rolls back, on any engine.

The controller touches no file, clock or device. Its decisions follow from the steps and
metrics that it is given, so all processes of a run reach the same ones, and so does a
resumed run that reads the evaluations back from the metrics log.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from diamond.runtime.base.storage.run_layout import MAX_TO_KEEP
from diamond.runtime.core.training.evaluation.evaluations import (
    LoggedMetrics,
    Plateau,
    find_best_step,
)
from diamond.runtime.core.training.schedule import TrainingSchedule, crosses_multiple
from diamond.runtime.core.training.skipped_batches import NonFiniteError, SkippedBatches


class DueWork(NamedTuple):
    """The periodic work that follows a step."""

    evaluates: bool
    saves: bool


class RunController:
    """Applies the options `evaluate`, `checkpoint`, `keep`, `stop` and `non_finite`.

    Args:
        schedule: The run's options.
        evaluations: Held-out metrics from before the run was resumed, by step.
        saved_steps: The steps of the checkpoints that the run has found on resuming.
        skipped: The batches that the run has skipped so far.
        converged_step: The step at which a statistical model, such as a regression, has
            converged, if it has.
        restart_step: The step at which the loss or the data has last changed, if any.

    Example:
        >>> from diamond.dsl.vocabulary.evaluation import Best, Patience
        >>> schedule = TrainingSchedule(100, keep=Best(), stop=Patience(1))
        >>> controller = RunController(schedule)
        >>> controller.record_evaluation(10, {"loss": 0.2})  # the best, so save it
        True
        >>> controller.record_save(10)
        >>> controller.record_evaluation(20, {"loss": 0.3})
        False
        >>> controller.best_step, controller.stop_reason
        (10, 'no better loss in 1 evaluations')
    """

    def __init__(
        self,
        schedule: TrainingSchedule,
        evaluations: Mapping[int, LoggedMetrics] | None = None,
        saved_steps: Iterable[int] = (),
        skipped: SkippedBatches | None = None,
        converged_step: int | None = None,
        restart_step: int | None = None,
    ) -> None:
        self.restart_step = restart_step
        self.converged_step = converged_step
        self.schedule = schedule
        self.evaluations = dict(evaluations or {})
        self.saved_steps = set(saved_steps)
        self.skipped = skipped or SkippedBatches()
        # `stop_reason` counts this anew if it is None.
        self._plateau: Plateau | None = None
        self._highest_asked_step = 0
        self._requested_steps: list[int] = []

    @property
    def uses_evaluations(self) -> bool:
        """Whether evaluations decide anything."""
        return self.schedule.keep is not None or self.schedule.stop is not None

    @property
    def best_step(self) -> int | None:
        """The checkpoint to retain besides the latest ones, if there is a `keep`."""
        return self._find_best(self.saved_steps)

    @property
    def stop_reason(self) -> str | None:
        """Why the run ends at its latest evaluation, or None if it goes on."""
        if self.converged_step is not None:
            return "the model has converged"
        patience = self.schedule.stop
        if patience is None:
            return None
        self._plateau = self._plateau or Plateau(self.evaluations, patience)
        if self._plateau.length < patience.evaluations:
            return None
        return f"no better {patience.metric} in {patience.evaluations} evaluations"

    def find_due(self, before: int, after: int) -> DueWork:
        """Returns what is due once the run has advanced from `before` to `after`."""
        self._highest_asked_step = max(self._highest_asked_step, after)
        return DueWork(
            evaluates=crosses_multiple(before, after, self.schedule.evaluate_every),
            saves=crosses_multiple(before, after, self.schedule.checkpoint_every)
            or crosses_multiple(before, after, self.schedule.archive_every)
            or any(before < step <= after for step in self._requested_steps),
        )

    def request_save(self) -> None:
        """Makes a save due at the first step about which `find_due` has said nothing.

        A coordinator asks about a step several times, first to prepare its members, and
        must always get the same answer.
        """
        # The former request may still lie in a round that is under way.
        self._requested_steps = [
            *self._requested_steps[-1:],
            self._highest_asked_step + 1,
        ]

    def lacks_evaluation(self, step: int) -> bool:
        """Returns whether an evaluation that is due at `step` has yet to be made."""
        # A model that has not trained on the new loss or data must not win `keep`.
        return step not in self.evaluations and step != self.restart_step

    def record_evaluation(self, step: int, metrics: LoggedMetrics) -> bool:
        """Records held-out metrics, and returns whether `keep` wants this state."""
        if metrics:
            self.evaluations[step] = {**metrics, **self.evaluations.get(step, {})}
            if self._plateau and step > self._plateau.last_step:
                self._plateau.add(step, metrics)
            else:  # An evaluation that is late or repeated may change the best.
                self._plateau = None
        return self._find_best({*self.saved_steps, step}) == step

    def record_save(self, step: int) -> None:
        """Records a checkpoint, and forgets those that it rotates out."""
        steps = sorted({*self.saved_steps, step})
        best_step = self._find_best(steps)
        self.saved_steps = {x for x in steps if x in (best_step, *steps[-MAX_TO_KEEP:])}

    def rewind(self, step: int) -> None:
        """Forgets what came after `step`, from which training continues."""
        if (self.converged_step or 0) > step:
            self.converged_step = None
        self.evaluations = {k: v for k, v in self.evaluations.items() if k <= step}
        self._plateau = None
        self.saved_steps = {saved for saved in self.saved_steps if saved <= step}

    def roll_back(
        self, step: int, failure: NonFiniteError, *, skip_all: bool = False
    ) -> list[int]:
        """Returns to the checkpoint of `step`, and returns the batches to skip now.

        Args:
            step: The latest checkpoint, or 0.
            failure: The non-finite value.
            skip_all: Whether to skip every batch since `step`, whatever the option.

        Raises:
            RunError: If the run has returned to this checkpoint too often.
        """
        self.rewind(step)
        skip_all |= self.schedule.non_finite == "roll_back"
        return self.skipped.add(step, failure, skip_all=skip_all)

    def _find_best(self, steps: Iterable[int]) -> int | None:
        keep = self.schedule.keep
        return find_best_step(self.evaluations, keep, steps) if keep else None
