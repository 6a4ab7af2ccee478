"""Collects the ways in which a user's own code would give a wrong result in silence.

Such a *hazard* is found while the task is built, deep inside a trace, where neither the
scheme nor the run is known. `assembly/models.py` collects them and warns, and
`assembly/preflight.py` refuses a new run. The scheme's `train.allow` accepts a kind.
"""

import contextlib
import contextvars
from collections.abc import Iterator
from typing import NamedTuple

from diamond.dsl.vocabulary.training import HazardKind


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
