"""Finds the checkpointed steps that a run would lose if a site lost its disk.

`invite`, `revoke`, `serve` and `status` all show this, and an invitation accepts no
more than was shown. `federation/state/saved_work.py` has the rule.
"""

import contextlib
from pathlib import Path
from typing import Any, NamedTuple

from diamond.runtime.base.storage.masks import read_masks
from diamond.runtime.base.storage.run_layout import COPIED_REPLICA, RunDirectory
from diamond.runtime.base.storage.sites import (
    BLOCKS_FIELD,
    RECORD_FILE,
    peek_at_record,
    read_record_fields,
)
from diamond.runtime.base.storage.untrusted_json import check_type
from diamond.runtime.failures import wrap_os_errors


class StepRange(NamedTuple):
    """The steps that a start gives up, with both ends.

    Example:
        >>> steps = StepRange(6, 40)
        >>> str(steps), steps.covers(StepRange(36, 40)), steps.covers(StepRange(6, 45))
        ('6-40', True, False)
    """

    first: int
    last: int

    def __str__(self) -> str:
        return f"{self.first}-{self.last}"

    def covers(self, other: StepRange) -> bool:
        """Returns whether all steps of `other` are among these."""
        return self.first <= other.first and other.last <= self.last


class Risk(NamedTuple):
    """What a site costs if it joins without its run directory.

    Attributes:
        steps: The most that is then given up.
        cost: Says so, as a clause.
        is_single_pipeline: Whether each site is the only one with its stage.
    """

    steps: StepRange
    cost: str
    is_single_pipeline: bool

    def describe(self, subject: str) -> str:
        """Returns a warning about `subject`, such as "site 1"."""
        return f"if {subject} joins without its run directory, {self.cost}"


def find_copied_step(run: RunDirectory) -> int | None:
    """Returns the newest step of a coordinator's copies. A final model is not one."""
    steps = []
    for folder in (run, run.last_copy):
        for step in folder.list_saved_steps():
            with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
                if COPIED_REPLICA in folder.peek_at_meta(step):
                    steps.append(step)
    return max(steps, default=None)


def read_last_step(run_dir: Path) -> int:
    """Returns the newest step that a coordinator's sites may have saved, or 0."""
    return _get_last_step(peek_at_record(run_dir))


def _get_last_step(record: dict[str, Any]) -> int:
    with contextlib.suppress(LookupError, TypeError, ValueError):
        steps = [step for step, _ in record["saved"]]
        steps.append(record.get("ordered_step", 0))
        return max(check_type(int, step) for step in steps)
    return 0


def _is_single_pipeline(record: dict[str, Any]) -> bool:
    with contextlib.suppress(LookupError, TypeError):
        # Only a pipeline that has replicas records its `hosts`.
        return BLOCKS_FIELD in record["meta"]["fields"] and not record.get("hosts")
    return False


def find_risk(run_dir: Path) -> Risk | None:
    """Returns what a site of a coordinator's run may cost, or None if nothing.

    Raises:
        SetupError: If the record cannot be read, since silence would mean no risk.
    """
    path = run_dir / RECORD_FILE
    with wrap_os_errors(f"the steps at risk are unknown, as {path} cannot be read"):
        record = read_record_fields(run_dir)
    last = _get_last_step(record)
    copied = find_copied_step(RunDirectory(run_dir)) or 0
    if not record.get("saved") or copied >= last:
        return None
    if is_single_pipeline := _is_single_pipeline(record):
        # A later copy may still be arriving, and may have this site's part already.
        cost = f"all may go back to the copy of step {copied:,}"
        if not copied:
            cost = (
                "the run cannot go on unless a first copy, which may still be "
                "arriving, has that stage"
            )
        cost = f"the coordinator has no whole copy of step {last:,}, so {cost}"
    elif read_masks(run_dir).is_masked:
        cost = (
            f"all go back from step {last:,} to step 0, since masked sums need each "
            "site's own checkpoint"
        )
    else:
        cost = (
            f"the run goes on from step {last:,} if another replica has it, and "
            "otherwise gives it up for the newest step that one has"
        )
    return Risk(StepRange(copied + 1, last), cost, is_single_pipeline)
