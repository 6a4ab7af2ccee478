"""Keeps the best step of a served run through a change of the data or the loss.

The coordinator notes that step in its record, with the settings that the change has
replaced. The sites find it in their record backups. Whoever then writes a checkpoint
lists the step in its metadata, which exempts it from rotation.
"""

from pathlib import Path

from diamond.runtime.base.storage.run_layout import (
    FORMER_BEST,
    RunDirectory,
    list_former_best,
)
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.core.checkpoints.identity import Meta
from diamond.runtime.core.training.evaluation.evaluations import find_best_step
from diamond.runtime.core.training.metrics import read_evaluations
from diamond.runtime.core.training.saving.start import FORMER_BEST_NOTE, Start
from diamond.runtime.federation.state.record import FormerSettings, Record
from diamond.runtime.federation.state.record_backup import read_backup


def record_former_best(record: Record, start: Start, note: NoteFn) -> None:
    """Has the best checkpoint so far kept for good, if later ones cannot be compared.

    `plan_served_start` must have recorded the change that `start` makes.
    """
    keep = start.saved_scheme.train.keep if start.restarts_comparison else None
    # The best step from before a branch stays with the run that it came from.
    if keep is None or record.is_new_branch:
        return
    run = RunDirectory(start.run_dir)
    # A copy at the coordinator may be all that is left of the best step.
    copied = [step for step in run.list_saved_steps() if step < record.saved_step]
    steps = sorted({*copied, *(x.step for x in record.saved)})
    if (best := find_best_step(read_evaluations(run.metrics, steps), keep)) is None:
        return
    last_step, meta = record.former[-1]
    kept = {FORMER_BEST: sorted({*list_former_best(meta), best})}
    record.former[-1] = FormerSettings(last_step, meta | kept)
    at_sites = (x for x in record.saved if x.step == best)
    record.archived = sorted({*record.archived, *at_sites})
    note(FORMER_BEST_NOTE.format(step=best))


def describe_former_best(record: Record) -> Meta:
    """Returns the metadata with which the coordinator keeps those steps."""
    return _merge([settings.meta for settings in record.former])


def read_former_best(site_dir: Path) -> Meta:
    """Returns the same for a site, from its untrusted record backup."""
    try:
        former = read_backup(site_dir).get("former", ())
        return _merge([dict(meta) for _, meta in former])
    except TypeError, ValueError:
        return {}


def _merge(metas: list[Meta]) -> Meta:
    steps = sorted({step for meta in metas for step in list_former_best(meta)})
    return {FORMER_BEST: steps} if steps else {}
