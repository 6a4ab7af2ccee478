"""What a coordinator remembers across restarts, in `sites/record.json`.

The checkpoints are at the sites. After a rollback, a site that was away may hold a
step that the others have since trained again. Each start of training therefore has a
random *history*, and a checkpoint counts only with the history that is recorded here.
"""

import secrets
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from diamond.runtime.federation.state_files import read_state, write_state
from diamond.runtime.storage.run_layout import MAX_TO_KEEP

RECORD_FILE = "sites/record.json"
MAX_BYTES = 2**28


@dataclass
class Record:
    """The state of a served run.

    Attributes:
        run: Random name, by which a site tells this run's checkpoints from others.
        scheme: Text of the scheme that was last served.
        gathered: The answers to SCAN and SUMMARY, with one value per site.
        meta: Result of `describe_run`, once the run is planned.
        saved: `[step, history]` of the checkpoints at the sites, oldest first.
        result: The run's result as JSON, once `scheme` is trained to its end.
        has_model: Whether the coordinator has the model of `result`.
        served: The sites that have the model of `result`.
    """

    run: str = field(default_factory=lambda: secrets.token_hex(8))
    scheme: str = ""
    gathered: dict[str, list[Any]] = field(default_factory=dict)
    meta: dict[str, Any] = field(default_factory=dict)
    saved: list[list[Any]] = field(default_factory=list)
    result: dict[str, Any] | None = None
    has_model: bool = False
    served: list[int] = field(default_factory=list)

    def add_saved(self, step: int, history: str, best_step: int | None) -> None:
        """Records a checkpoint, and forgets those that the sites delete for it."""
        saved = [*(entry for entry in self.saved if entry[0] < step), [step, history]]
        best = [entry for entry in saved[:-MAX_TO_KEEP] if entry[0] == best_step]
        self.saved = best + saved[-MAX_TO_KEEP:]

    def find_history(self, step: int) -> str | None:
        """Returns the history of the checkpoint that counts for `step`, if any."""
        return next((history for s, history in self.saved if s == step), None)

    def write(self, run_dir: Path) -> None:
        """Saves the record, or raises `SetupError`."""
        write_state(run_dir, RECORD_FILE, self)


def read_record(run_dir: Path) -> Record:
    """Returns a run's record, or a new one if it has none.

    Raises:
        SetupError: If the file is damaged.
    """
    remedy = "restore it from a backup, or start anew in another directory with --out"
    return read_state(run_dir, RECORD_FILE, Record, max_bytes=MAX_BYTES, remedy=remedy)
