"""Tracks which checkpointed steps the user of `diamondc serve` has agreed to discard.

`--give-up` names the steps themselves. `--change` names none, and is mostly meant for
other settings or data. It therefore counts only if it changes nothing else, and only
for steps that an earlier `serve` without it has shown.
"""

import contextlib
import json
from collections.abc import Collection
from pathlib import Path

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.sites import VERSION
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.base.storage.untrusted_json import parse_json

SHOWN_FILE = "sites/shown.json"
_MAX_SHOWN_BYTES = 2**16


class AcceptedLosses:
    """The losses that one command accepts.

    Args:
        run_dir: The coordinator's run directory.
        given_up: The values of `--give-up`.
        may_change: Whether the command has `--change`.
    """

    def __init__(
        self,
        run_dir: Path,
        given_up: Collection[StepRange] = (),
        *,
        may_change: bool = False,
    ) -> None:
        self._path = run_dir / SHOWN_FILE
        self._given_up = list(given_up)
        self._may_change = may_change
        self._shown = self._read_shown()
        self._by_change = list(self._shown) if may_change else []

    def covers(self, steps: StepRange, *, counts_change: bool = True) -> bool:
        """Returns whether the user has accepted the loss of `steps`."""
        accepted = self._given_up + (self._by_change if counts_change else [])
        # People repeat a command with all its options. Another last step shows that the
        # run has saved since, so that this is another loss.
        return any(x.covers(steps) and x.last == steps.last for x in accepted)

    def ask(self, steps: StepRange) -> str:
        """Returns the option that accepts a loss, which the caller has to show."""
        if not self._may_change and steps not in self._shown:
            self._shown.append(steps)
            content = json.dumps({"version": VERSION, "steps": self._shown})
            # Without this file, `--give-up` still works.
            with contextlib.suppress(OSError):
                files.write_atomic(self._path.parent, self._path.name, content.encode())
        return f"--give-up {steps}"

    def note_other_change(self) -> None:
        """Notes that `--change` is needed for other settings or data."""
        self._by_change = []

    def expire(self) -> None:
        """Accepts nothing more, since the run now has other steps than were shown."""
        self._given_up = []
        self._by_change = []
        if self._shown:
            self._shown = []
            with contextlib.suppress(OSError):
                self._path.unlink()

    def _read_shown(self) -> list[StepRange]:
        with contextlib.suppress(OSError, ValueError, TypeError, KeyError):
            path = self._path
            stored = parse_json(
                files.read_regular(path.parent, path.name, _MAX_SHOWN_BYTES)
            )
            return [StepRange(int(first), int(last)) for first, last in stored["steps"]]
        return []
