"""Decides when the sites of a served run save and evaluate.

An instruction arrives here with what the scheme's schedule calls for, as in a launched
run (`actors/decisions.py`). Every further rule of a served run is in `SavePolicy`. The
main one is that the sites also save by the clock, since machines on the open internet
are lost too often to go without checkpoints. A long `checkpoint` thus risks nothing.

Metrics arrive only after their step has passed. A rule that keeps a state for its
metrics thus has to save every evaluated step, as `Decisions.plan` does for `keep`.

A new rule has to give all sites the same answer for a step, since a pipeline's
checkpoint needs each stage. The sites do not rely on this module: `site/guard.py`
refuses any evaluation that the scheme does not call for.
"""

import math

from diamond.runtime.actors.decisions import Due
from diamond.runtime.actors.rounds.protocol import Instruct, Instruction, Train
from diamond.runtime.assembly.estimates.shares import SAVE_SECONDS, TRAINING_PER_SAVE
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.extensions.privacy.spare_steps import choose_served_checkpoint
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.spec.run_spec import RunSpec
from diamond.runtime.federation.state.record import Record

# The settings with these words in their names decide what an evaluation measures. Those
# of the replicas also decide when one is due, and whether the sites then agree.
_MEASURING_FIELDS = "data", "train.loss", "train.average", "replicas over"


def find_first_save(given: Instruction, previous: Instruction) -> int | None:
    """Returns the first step that a stage may save, if it begins to train now."""
    if given.restores and not given.catches_up:
        return given.step
    # A team that has caught up does not save the step at which it joins the others.
    return given.step + 1 if previous.catches_up else None


class SavePolicy:
    """Says what a site does with its state. It neither saves nor sends anything.

    Args:
        spec: The planned run.
        record: Tells when the settings were last changed.
        controller: Has the evaluations so far.
        now: The present time. All times are monotonic seconds.
    """

    def __init__(
        self, spec: RunSpec, record: Record, controller: RunController, now: float
    ) -> None:
        self._spec = spec
        self._record = record
        self._controller = controller
        # Under `privacy`, a crash must not use up the spare steps of the budget.
        self._max_unsaved = choose_served_checkpoint(spec.session.scheme) or math.inf
        self.restart(0, now)

    def restart(self, step: int, now: float) -> None:
        """Counts from a step at which training starts or resumes."""
        self._highest_step = step
        self._saved_step = step
        self._due_step: int | None = None
        self._due_at = now + SAVE_SECONDS

    def suspend_clock(self) -> None:
        """Lets the clock order no save until `note_pause`, since one is under way."""
        # If a fast team saved again before a slow one had, its sites could delete the
        # only checkpoint that all have.
        self._due_at = math.inf

    def note_pause(self, seconds: float, now: float) -> None:
        """Puts off the next checkpoint, after one has held up training until now."""
        self._due_at = now + max(SAVE_SECONDS, TRAINING_PER_SAVE * seconds)

    def decide(
        self, message: Instruct, site: int, now: float, *, first_save: float = 0
    ) -> Due:
        """Returns what `site` saves and evaluates under an instruction.

        The site writes no checkpoint before the step `first_save`.
        """
        given = message.instruction
        if isinstance(self._spec, ReplicaSpec):
            is_ordered = given.saves
            evaluates = given.evaluates or self._makes_up_evaluation(message)
            best_step = given.best_step
        else:
            # A team that joins gets its state from a checkpoint of the others.
            is_ordered = given.saves or bool(given.newcomers and not given.restores)
            evaluates = given.evaluates and self._may_stage_evaluate(given, site)
            # An evaluation may have found a better step since the round was dealt.
            best_step = self._controller.best_step
        is_timed = self._is_timed(given.step, now, is_ordered=is_ordered)
        has_state = not (given.receives_state or given.catches_up)
        may_save = given.step > 0 and given.step >= first_save
        return Due(
            saves=may_save and (is_ordered or (is_timed and has_state)),
            # A site has agreed to no other evaluations than those of the scheme.
            evaluates=evaluates and self._spec.is_evaluated(given.step, given.ends_run),
            best_step=best_step,
            left_out=given.left_out,
        )

    def _is_timed(self, step: int, now: float, *, is_ordered: bool) -> bool:
        """Returns whether the wait for a save ends at `step`, and if so begins anew.

        `is_ordered` says that the sites save at this step anyway.
        """
        # The time is checked only once for each step, so that all sites save or none
        # does, even if a slow pipeline gets to that step after others have passed it.
        if step > self._highest_step:
            self._highest_step = step
            is_overdue = step - self._saved_step >= self._max_unsaved
            if is_ordered or is_overdue or now > self._due_at:
                self.restart(step, now)
                self._due_step = step
        return step == self._due_step

    def _may_stage_evaluate(self, given: Instruction, site: int) -> bool:
        """Returns whether a stage takes part in an evaluation that is due."""
        # An evaluation can take an hour, and is made up for when the run resumes.
        ends_early = given.ends_run and given.step < self._spec.num_steps
        if ends_early and not self._controller.stop_reason:
            return False
        if not self._spec.quorum:
            return True
        # Under a quorum, the first team that is up to date evaluates alone.
        first = min(set(given.group) - set(given.newcomers), default=None)
        return self._spec.grid.locate(site).replica == first

    def _makes_up_evaluation(self, message: Instruct) -> bool:
        """Returns whether replicas start with an evaluation that was cut short.

        For stages, `Decisions.plan` sees to that, since launched ones need it too.
        """
        assert isinstance(self._spec, ReplicaSpec)
        step = message.instruction.step
        is_start = isinstance(message, Train) and message.instruction.restores
        # Replicas that differ are evaluated by their mean, which a start does not have.
        return is_start and self.needs_metrics(step) and self._spec.sites_agree(step)

    def needs_metrics(self, step: int) -> bool:
        """Returns whether `keep` or `stop` still needs a step's metrics."""
        if isinstance(self._spec, ReplicaSpec) and not self._spec.is_round_end(step):
            return False
        return (
            self._controller.uses_evaluations
            and step > 0
            and self._controller.lacks_evaluation(step)
            and self._spec.is_evaluated(step)
            and self._may_evaluate_now(step)
        )

    def _may_evaluate_now(self, step: int) -> bool:
        """Returns whether the present settings measure a step as its own would have."""
        if step != self._record.changed_step:
            return step > self._record.changed_step
        saved = self._record.find_meta(step).get("fields", {})
        current = self._spec.meta["fields"]
        return all(
            saved.get(name) == current.get(name)
            for name in saved | current
            if any(word in name for word in _MEASURING_FIELDS)
        )
