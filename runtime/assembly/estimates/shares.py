"""Says how much of a served run may go into evaluations, checkpoints and copies.

`federation/` keeps to these rules, and `whole_run.py` predicts a run's time by them.
"""

from dataclasses import fields
from typing import Any, NamedTuple

# By default, the evaluations of a pipeline get this share of what its sites upload.
MAX_SHARE = 0.05
# If the steps fill the link, a copy still gets this share of the bytes, and so ends.
COPY_SHARE = 0.02
# Beyond that share, a copy may delay a step's message by this long.
COPY_DELAY_SECONDS = 0.02
# The sites train for at least this long between two timed checkpoints.
SAVE_SECONDS = 60.0
# The sites train this many times as long as a checkpoint has taken before they write
# the next one.
TRAINING_PER_SAVE = 10


class Uploads(NamedTuple):
    """The bytes that all sites send in an undisturbed run, before the final model.

    Attributes:
        training: Those of the steps and the exchanges.
        parameters: Those with which all evaluations average the replicas.
        microbatch: What each microbatch of held-out examples adds to all evaluations.
        rows: The examples in such a microbatch.
    """

    training: float
    parameters: float
    microbatch: float
    rows: int

    def count_affordable(self) -> int:
        """Returns how many held-out examples fit `MAX_SHARE`, in whole microbatches."""
        room = self.training * MAX_SHARE / (1 - MAX_SHARE)
        # If the parameters alone exceed the share, too few examples would only spoil
        # the metrics. `serve` then warns.
        room = room - self.parameters if self.parameters < room else room / 2
        return max(int(room // self.microbatch), 1) * self.rows


def may_evaluate_fewer(data: Any) -> bool:
    """Returns whether a scheme's `data` leaves `held_out` at its default."""
    return any(
        x.name == "held_out" and x.default == data.held_out for x in fields(data)
    )
