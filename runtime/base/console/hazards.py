"""Collects the ways in which a user's code or data would give a wrong result.

Such a *hazard* is found deep inside a trace or a reader, where neither the scheme nor
the run is known. A trace notes it for `collect_hazards`, and a reader logs it as a
warning that a `HazardLog` recognizes. `assembly/preflight.py` then refuses a new run,
unless the scheme's `train.allow` has the hazard's kind.
"""

import contextlib
import contextvars
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from diamond.dsl.vocabulary.training import HazardKind
from diamond.runtime.base.system.notes import NoteFn, WarningNote, as_warning
from diamond.runtime.failures import InvalidSchemeError


class Hazard(NamedTuple):
    """A likely wrong result.

    Attributes:
        kind: The word of `train.allow` that accepts it.
        message: What goes wrong, and how to mend it.
        is_sure: False if correct programs often look the same, so that no run is
            refused for it.
    """

    kind: HazardKind
    message: str
    is_sure: bool = True

    def describe(self) -> str:
        """Returns the message, with the setting that accepts the hazard."""
        return f"{self.message}. `allow = [{self.kind}]` in `train` accepts it as it is"


def refuse_hazards(hazards: Iterable[Hazard]) -> None:
    """Raises `InvalidSchemeError` with all hazards that are sure, if there are any."""
    if lines := [hazard.describe() for hazard in hazards if hazard.is_sure]:
        raise InvalidSchemeError("\n".join(lines))


class _HazardNote(WarningNote):
    hazard: Hazard


def as_hazard(kind: HazardKind, message: str) -> WarningNote:
    """Returns a warning that also refuses a new run, if it reaches a `HazardLog`."""
    hazard = Hazard(kind, message)
    note = _HazardNote(as_warning(hazard.describe()))
    note.hazard = hazard
    return note


class HazardLog:
    """Passes notes on, except for allowed hazards, and keeps the others in `found`.

    Example:
        >>> log = HazardLog(print, allowed=["cut_texts"])
        >>> log(as_hazard("cut_texts", "most texts are cut"))
        >>> log.found
        []
    """

    def __init__(self, note: NoteFn, allowed: Collection[str]) -> None:
        self._note, self._allowed = note, allowed
        self.found: list[Hazard] = []

    def __call__(self, text: str) -> None:
        """Takes a note."""
        if isinstance(text, _HazardNote):
            if text.hazard.kind in self._allowed or text.hazard in self.found:
                return
            self.found.append(text.hazard)
        self._note(text)


_hazards = contextvars.ContextVar[list[Hazard] | None]("hazards", default=None)


@contextlib.contextmanager
def collect_hazards() -> Iterator[list[Hazard]]:
    """Yields a list that gets each distinct hazard that is noted within."""
    hazards: list[Hazard] = []
    token = _hazards.set(hazards)
    try:
        yield hazards
    finally:
        _hazards.reset(token)


def note_hazard(kind: HazardKind, message: str, *, is_sure: bool = True) -> None:
    """Notes a hazard, unless nothing collects, as when code is merely traced again."""
    hazard, hazards = Hazard(kind, message, is_sure), _hazards.get()
    if hazards is not None and hazard not in hazards:
        hazards.append(hazard)
