"""The messages that any member sends, whether it trains in rounds or with a server.

`rounds/protocol.py` adds the messages of training in rounds, and `server/protocol.py`
those of training with a parameter server. Each `kind` is stored in the event logs from
which runs are replayed, so renaming one would break the replay of existing runs.
"""

from dataclasses import field
from typing import Any

from diamond.runtime.actors.messages import Message, index_kinds
from diamond.runtime.base.storage.untrusted_json import Count


class Running(Message, kind="running"):
    """The member's process has started, and is about to compile its steps."""

    host: str
    pid: Count


class Ready(Message, kind="sit"):
    """The member is idle, and asks for work."""


class Saved(Message, kind="saved"):
    """The member has written the checkpoint of `step`."""

    step: Count


class Measured(Message, kind="measured"):
    """The member reports the held-out metrics of `step`.

    If the data is divided among sites, `sites` has the metrics of each site.
    """

    step: Count
    metrics: dict[str, Any]
    sites: list[dict[str, Any]] | None = None


class NonFinite(Message, kind="non_finite"):
    """The member has met a NaN or an infinity, and asks for a rollback.

    Attributes:
        step: The step in which the NaN or infinity appeared.
        reason: The text of the error. A site that runs `diamondc join` sends None,
            because the text could reveal something about its data.
        is_state: Whether the value is in the training state, as opposed to a loss.
    """

    step: Count
    reason: str | None = None
    is_state: bool = field(kw_only=True)


class Repeat(NonFinite, kind="repeat"):
    """The member asks for a rollback that skips no batch; see `rounds/faults.py`.

    Attributes:
        is_damaged: Whether its frozen weights have changed in memory, in which case
            all values may be finite.
    """

    is_damaged: bool = field(kw_only=True)


class End(Message, kind="end"):
    """The member has finished the run, with any final checkpoint and evaluation."""


class Failed(Message, kind="fail"):
    """The member exits with an error, whose text is `reason`, and the exit `code`."""

    reason: str
    code: Count


REPORTS = index_kinds(Running, Ready, Saved, Measured, NonFinite, Repeat, End, Failed)
