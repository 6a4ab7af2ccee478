"""Decides for a coordinator when its run saves, evaluates, rolls back or stops.

A `RunController` has the rules, as it does for the mesh engine. That engine saves a
state after it has seen its metrics, but a coordinator learns them from a member, when
training may have gone on. So with `keep` or `stop`, every evaluated state is saved
first, and an early stop returns to that checkpoint and ends there.

In a served run, `federation/coordinator/save_policy.py` has the last word on what each
site saves and evaluates.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

from diamond.runtime.actors.protocol import Measured, NonFinite, Repeat
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.skipped_batches import NonFiniteError


class Due(NamedTuple):
    """What is done with the state of a step, before training goes on.

    Attributes:
        saves: Whether it is written as a checkpoint.
        evaluates: Whether its held-out metrics are computed.
        best_step: A checkpoint that the save must not rotate out.
        left_out: The batches skipped after rollbacks, to be saved with the state.
    """

    saves: bool
    evaluates: bool
    best_step: int | None
    left_out: tuple[int, ...]


class Decisions:
    """What a coordinator decides about the run as a whole, rather than its members.

    Args:
        controller: Has the run's options and history.
        num_shards: Number of shards per global batch.
        shows_start: Whether to evaluate the model before the first step.

    Attributes:
        num_steps: The step at which the run ends, as of the last `begin`.
    """

    def __init__(
        self, controller: RunController, num_shards: int, shows_start: bool = False
    ) -> None:
        self._owes_start = shows_start
        self.controller = controller
        self._num_shards = num_shards
        self.num_steps = controller.schedule.total_steps
        self._failure: tuple[NonFiniteError, bool] | None = None
        self._repeat_reason: str | None = None
        self._start_step = 0

    def begin(self, step: int) -> dict[str, Any]:
        """Starts from the checkpoint of `step`, and returns the fields to log for it.

        Raises:
            RunError: If the run has returned to this checkpoint too often.
        """
        controller = self.controller
        controller.rewind(step)
        if step != self._start_step:
            self._start_step = step
            controller.skipped.num_rollbacks = 0
        fields: dict[str, Any] = {}
        # A checkpoint can be past the end if the user has since lowered `train.steps`.
        self.num_steps = max(controller.schedule.total_steps, step)
        if self._failure is not None:
            (failure, skip_all) = self._failure
            self._failure = None
            skipped = controller.roll_back(step, failure, skip_all=skip_all)
            fields = {"non_finite": str(failure), "left_out": skipped}
        if self._repeat_reason is not None:
            fields["repeats"] = self._repeat_reason
            self._repeat_reason = None
        if step < self.num_steps and (reason := controller.stop_reason):
            self.num_steps = step
            fields["stops_early"] = reason
        return {"step": step, "steps": self.num_steps, **fields}

    def converge(self, step: int) -> None:
        """Ends the run at `step`, after which a model that learns by sums is done."""
        self.num_steps = self.controller.converged_step = step

    def plan(
        self,
        before: int,
        after: int,
        *,
        ends_run: bool = False,
        makes_up_evaluation: bool = False,
    ) -> Due:
        """Returns what is due when the run advances from step `before` to `after`.

        With `makes_up_evaluation`, that includes one that `after` should have had.
        """
        controller = self.controller
        evaluates, saves = controller.find_due(before, after)
        if ends_run:
            # A signal stops a run at an arbitrary step, whose metrics must not count
            # towards `keep` or `stop`.
            evaluates |= after >= self.num_steps or not controller.uses_evaluations
        saves |= ends_run or (evaluates and controller.uses_evaluations)
        best_step = controller.best_step
        if saves:
            controller.record_save(after)
        if makes_up_evaluation:
            evaluates |= self._lacks_evaluation(after)
        return Due(
            saves=saves,
            evaluates=evaluates,
            best_step=best_step,
            left_out=controller.skipped.batches if saves else (),
        )

    def _lacks_evaluation(self, step: int) -> bool:
        """Returns whether the state from which a run starts is still to be evaluated.

        A state is saved first, so a loss may have cut its evaluation short.
        """
        is_due = self.controller.find_due(step - 1, step).evaluates
        is_missing = is_due and self.controller.lacks_evaluation(step)
        return is_missing if step else self._owes_start

    def must_return(self, report: Measured | NonFinite, step: int) -> bool:
        """Returns whether a report sends the run back from `step` to a checkpoint."""
        if isinstance(report, Repeat):
            self._repeat_reason = str(report.reason)
            return True
        if isinstance(report, NonFinite):
            failure = NonFiniteError(str(report.reason), report.step)
            # Any batch since the checkpoint may have spoilt a state with finite losses.
            self._failure = failure, report.is_state
            return True
        if report.step == 0:
            # These metrics are only shown, since `keep` and `stop` compare only steps
            # that have been trained.
            self._owes_start = False
        elif report.step <= step:  # Otherwise a rollback has overtaken the report.
            self.controller.record_evaluation(report.step, report.metrics)
        return report.step < self.num_steps and bool(self.controller.stop_reason)

    def skip_batches(self, shard_ids: Iterable[int]) -> tuple[int, ...]:
        """Maps a ledger's shard ids to those of the data, past the skipped batches."""
        skipped = self.controller.skipped
        size = self._num_shards
        return tuple(
            skipped.batch_index(shard_id // size) * size + shard_id % size
            for shard_id in shard_ids
        )
