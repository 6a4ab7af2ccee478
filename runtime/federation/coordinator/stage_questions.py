"""Receives the sites of a pipeline, of which only site 0 has data to describe.

The other sites send a summary without a value. The answer, which is the same for all,
has the description of site 0 and None for each other site.
"""

from typing import Any

from diamond.runtime.federation import changes
from diamond.runtime.federation.coordinator.guest import Guest
from diamond.runtime.federation.coordinator.questions import Questions
from diamond.runtime.federation.stages.batches import check_description


class StageQuestions(Questions):
    """`Questions` that are answered as soon as site 0 has described its data."""

    def _take_value(
        self, guest: Guest, kind: str, value: Any, mark: str, port: int
    ) -> None:
        if guest.site > 0:
            if value is not None:
                raise ValueError("described data, which only site 0 has")
            return
        check_description(value)
        if self._answers.get(kind, [value])[0] == value:
            return
        if self._record.saved:
            raise ValueError(
                "has other data than the run began with: restore it, or have the "
                "coordinator start anew in another directory with --out"
            )
        self._record.restart()
        self._save_record()
        cause = f"site {self._label(0)} {changes.CHANGED}"
        raise changes.RestartError(cause, port)

    def _note_missing(self, kind: str) -> None:
        # Only the first site to answer causes the note, so that it stands once.
        answered = self._values[kind]
        if kind not in self._answers and len(answered) == 1 and 0 not in answered:
            self._note(f"waiting for site {self._label(0)}, which has the data")

    def _close_question(self, kind: str) -> bool:
        if 0 not in self._values[kind]:
            return False
        self._answers[kind] = [self._values[kind][0], *[None] * (self._num_sites - 1)]
        self._record.gathered = self._answers
        self._save_record()
        return True
