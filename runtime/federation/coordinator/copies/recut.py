"""Lets a pipeline go on with other blocks in its stages, or another number of sites.

The sites' checkpoints do not fit their new stages, so all start from the copy.
"""

from diamond.dsl.diagnostics.wording import format_count
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.coordinator.copies.shelf import Shelf
from diamond.runtime.federation.cuts import is_recut
from diamond.runtime.federation.record import Record
from diamond.runtime.federation.stages.study import StageStudy
from diamond.runtime.system.notes import NoteFn, as_warning

_WAY_OUT = (
    "serve with the former mesh and `blocks` and with steps left to train, and stop "
    "that with one Ctrl-C, which completes the copy"
)


def plan_recut(
    study: StageStudy, record: Record, may_change: bool, note: NoteFn
) -> None:
    """Has the record start from the newest copy, if the study has another cut.

    Raises:
        SetupError: If there is no copy, or steps would be lost without `may_change`.
    """
    if not (record.saved and is_recut(record.meta, study.meta)):
        return
    shelf, (last, _) = Shelf(study), record.saved[-1]
    entry = next(filter(shelf.verify, reversed(shelf.entries)), None)
    problem = "other stages or sites have to start from the coordinator's copy"
    if entry is None:
        raise SetupError(f"{problem}, and it has none: {_WAY_OUT}")
    step = entry[0]
    if step < last:
        lost = f"{format_count(last - step, 'step')} after step {step:,}"
        if not may_change:
            raise SetupError(
                f"{problem}, which lacks the {lost}: {_WAY_OUT}; or pass --change to "
                "train them again"
            )
        note(as_warning(f"the copy lacks the {lost}, so the run goes back"))
    note(f"the model is cut anew, and all sites start from the copy of step {step:,}")
    record.saved = [*(x for x in record.saved if x[0] < step), entry]
    record.archived = []  # No branch could start from the former stages.
