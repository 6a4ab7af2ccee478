"""Sums up a run whose members train in processes of their own, from its journal."""

import math
from collections.abc import Iterable
from typing import NamedTuple

from diamond.dsl.vocabulary import Train
from diamond.runtime.actors.journal import Journal
from diamond.runtime.base.storage.run_layout import RunDirectory, format_step_name
from diamond.runtime.core.training.evaluation.evaluations import find_best_step
from diamond.runtime.core.training.result import TrainingResult


class IslandCounts(NamedTuple):
    """What has happened since the launch. The names are keys of `--format json`."""

    meetings: int  # rounds, or updates of a parameter server
    lost_members: int
    dropped_gradients: int


def collect_result(
    journal: Journal,
    run: RunDirectory,
    train: Train,
    saved_steps: Iterable[int] | None = None,
) -> tuple[TrainingResult, IslandCounts]:
    """Sums up a finished run. `saved_steps` defaults to the checkpoints in `run`."""
    evaluations = journal.metrics_log.evaluations
    among = set(run.list_saved_steps() if saved_steps is None else saved_steps)
    best_step = find_best_step(evaluations, train.keep, among) if train.keep else None
    best = {} if best_step is None else evaluations[best_step]
    result = TrainingResult(
        steps=journal.saved_step,
        loss=journal.metrics_log.last_loss,
        metrics=journal.held_out_metrics,
        steps_per_second=journal.steps_per_second,
        checkpoint=run.checkpoints / format_step_name(journal.saved_step),
        best_step=best_step,
        # Metrics read back from the JSON log have None for non-finite values.
        best_metrics={k: math.nan if v is None else v for k, v in best.items()},
        sites=tuple(journal.site_metrics),
    )
    counts = journal.event_counts
    return result, IslandCounts(counts["met"], counts["gone"], counts["dropped"])
