"""The messages that any member sends, whether it trains in rounds or with a server.

`rounds/protocol.py` and `server/protocol.py` add the messages of their way to train.
The kinds are stored in event logs, so a change would break the replay of existing runs.
"""

from dataclasses import field
from typing import Any

from diamond.runtime.actors.messages import Message, index_kinds


class Running(Message, kind="running"):
    """The member's process has started, and is about to compile its steps."""

    host: str
    pid: int


class Ready(Message, kind="sit"):
    """The member is idle, and asks for work."""


class Saved(Message, kind="saved"):
    """The member has written the checkpoint of `step`."""

    step: int


class Measured(Message, kind="measured"):
    """The member reports the held-out metrics of `step`, also by site if it has any."""

    step: int
    metrics: dict[str, Any]
    sites: list[dict[str, Any]] | None = None


class NonFinite(Message, kind="non_finite"):
    """The member has met a NaN or an infinity, and asks for a rollback.

    Attributes:
        step: The step that has the value.
        reason: The text of the error. A site of a served run keeps it to itself.
        is_state: Whether the value is in the training state, as opposed to a loss.
    """

    step: int
    reason: str | None = None
    is_state: bool = field(kw_only=True)


class End(Message, kind="end"):
    """The member has done the last work of the run."""


class Failed(Message, kind="fail"):
    """The member exits with an error, whose text is `reason`, and the exit `code`."""

    reason: str
    code: int


REPORTS = index_kinds(Running, Ready, Saved, Measured, NonFinite, End, Failed)
