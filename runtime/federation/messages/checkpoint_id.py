"""Identifies a checkpoint by its step and a random id that changes at each restart.

After a rollback, a site that was away may hold a step that the others have since
trained again. So whenever training starts or resumes, the coordinator draws a random
name, the *history*, which tells the two apart.
"""

from collections.abc import Iterable
from typing import NamedTuple

from diamond.runtime.base.storage.untrusted_json import Count


class CheckpointId(NamedTuple):
    """One state of a run. In JSON, it is the list `[step, history]`.

    That list never equals this tuple, so JSON has to pass through `from_json`, as all
    messages and the coordinator's record do.

    Attributes:
        step: The number of steps that were taken.
        history: That of the start which has led to it. A final model that was received
            has None, and no training resumes from that.
    """

    step: Count
    history: str | None


INITIAL_STATE = CheckpointId(0, "")  # Each site can make this one by itself.


def have_histories(checkpoints: Iterable[CheckpointId]) -> bool:
    """Returns whether training could resume from each of some checkpoints."""
    return all(checkpoint.history is not None for checkpoint in checkpoints)
