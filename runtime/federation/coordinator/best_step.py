"""Tracks the best checkpoint (`keep`) across sites, and warns if it is lost.

The result of a run is the best of the checkpoints that still exist. If one stage of the
best is lost, the other sites keep theirs, in case that disk comes back. The next best
step is then kept among the coordinator's copies.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from diamond.dsl.vocabulary.evaluation import Best
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.evaluation.evaluations import find_best_step
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import MAX_SAVED_STEPS
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.spec.run_spec import RunSpec
from diamond.runtime.federation.state.results import get_model_step


class BestStepWatch:
    """Knows which of the recorded checkpoints each site has said that it lacks."""

    def __init__(
        self, spec: RunSpec, gateway: SiteGateway, controller: RunController
    ) -> None:
        self._spec = spec
        self._gateway = gateway
        self._record = gateway.record
        self._controller = controller
        self._lacking: dict[int, list[CheckpointId]] = {}  # by site
        self._reported_step: int | None = None

    def find_checkpoint(self) -> CheckpointId | None:
        """Returns the best of the recorded checkpoints, if the run keeps one."""
        step = self._controller.best_step
        return next(
            (
                checkpoint
                for checkpoint in self._record.saved
                if checkpoint.step == step
            ),
            None,
        )

    def choose(self, steps: Iterable[int]) -> int | None:
        """Returns the best of some steps, if the run keeps one."""
        if (keep := self._controller.schedule.keep) is None:
            return None
        return find_best_step(self._controller.evaluations, keep, among=steps)

    def recall_copies(self, copies: Iterable[CheckpointId]) -> None:
        """Records an old copy again, if a rollback or a loss has made it the best."""
        if self._controller.schedule.keep is None:
            return
        record = self._record
        recorded = {x.step for x in record.saved}
        last_step = max(recorded, default=0)
        earlier = {x.step: x for x in copies if x.step < last_step}
        best = self.choose([*self.list_remaining_steps(), *earlier])
        if best is not None and best not in recorded:
            record.saved = sorted([*record.saved, earlier[best]])
            self._gateway.save_record()
        self._controller.saved_steps = {x.step for x in record.saved}

    def note_ready(self, connection: SiteConnection) -> None:
        """Notes what a site lacks, which has just listed its checkpoints."""
        saved = connection.saved or []
        is_cut_short = len(saved) == MAX_SAVED_STEPS
        # A final model that a whole replica has received has no history.
        self._lacking[connection.site] = [
            x
            for x in self._record.saved
            if not (is_cut_short or x in saved or CheckpointId(x.step, None) in saved)
        ]

    def note_saved(self, site: int, step: int) -> None:
        """Notes that a site has written or received a checkpoint since it was ready."""
        self._lacking[site] = [x for x in self._lacking.get(site, ()) if x.step != step]

    def list_remaining_steps(self) -> list[int]:
        """Returns the recorded steps, without those that are known to be lost."""
        return [
            checkpoint.step
            for checkpoint in self._record.saved
            if not self._is_lost(checkpoint)
        ]

    def _is_lost(self, checkpoint: CheckpointId) -> bool:
        lacking = {
            site
            for site, checkpoints in self._lacking.items()
            if checkpoint in checkpoints
        }
        run = RunDirectory(self._gateway.run_dir)
        if not lacking or checkpoint.step in run.list_saved_steps():
            return False
        # A site that is away may come back with its disk, unless it has been revoked.
        holders = self._gateway.server.list_sites() - lacking
        return not self._spec.grid.covers_stages(holders)

    def check(self) -> None:
        """Warns, once for each step, if the best evaluation has no checkpoint left."""
        controller = self._controller
        if controller.schedule.keep is None:
            return
        recorded = {x.step for x in self._record.saved}
        lost = recorded.difference(self.list_remaining_steps())
        if self._spec.num_stages == 1:
            # No part of these is left anywhere, so the sites keep the next best step.
            controller.saved_steps -= lost
        # The controller also knows of the checkpoints that are still being written.
        remaining = (recorded | controller.saved_steps) - lost
        best = self.choose(controller.evaluations.keys() - {0})
        if best not in (None, self._reported_step, *remaining):
            self._reported_step = best
            warning = (
                f"the checkpoint of step {best:,}, the best so far, is lost; the "
                "result will be the best of those that remain at the end"
            )
            self._gateway.note(as_warning(warning))


def warn_of_worse_result(
    result: Mapping[str, Any], keep: Best | None, note: NoteFn
) -> None:
    """Warns if the model of a run's `result` is not that of its best evaluation."""
    if keep is None:
        return
    evaluations = dict(result["evaluations"])
    best = find_best_step(evaluations, keep, among=evaluations.keys() - {0})
    step = get_model_step(result)
    if best is not None and best != step:
        warning = (
            f"step {best:,} had the best {keep.metric} "
            f"({evaluations[best][keep.metric]:.4g}), but its checkpoint is lost, so "
            f"the result is the model of step {step:,}"
        )
        note(as_warning(warning))
