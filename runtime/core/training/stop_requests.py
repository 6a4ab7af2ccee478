"""Decides whether a run must end before its last step, alike in every process.

One process may get a signal, lose its data, use up its quota of traffic, or fail to
save. If it stopped alone, the others would wait for it forever. So it passes its reason
to a `StopConsensus`, through which all processes agree on the step after which they
stop.
"""

import enum
from dataclasses import dataclass

from diamond.runtime.base.processes.stop_consensus import StopConsensus
from diamond.runtime.core.training.evaluation.evaluations import LoggedMetrics
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.core.training.signals import SignalListener
from diamond.runtime.core.training.skipped_batches import SkippedBatches
from diamond.runtime.failures import RunError


class PausedError(RunError):
    """The run has saved and stopped because `TrainingSchedule.pauses` asked it to.

    `metrics` are the held-out metrics at that `step`.
    """

    def __init__(self, step: int, metrics: LoggedMetrics) -> None:
        super().__init__(f"the run pauses after step {step}")
        self.step, self.metrics = step, metrics


class _StopReason(enum.IntEnum):
    """Why a process asks all to stop. Positive values are left to signal numbers."""

    DATA_FAILED = 0
    QUOTA_EXCEEDED = -1
    SAVE_FAILED = -2


# This reason is no failure: the schedule has asked the run to pause.
PAUSE = -3
_PEER_STOP_MESSAGES: dict[int, str] = {
    _StopReason.DATA_FAILED: "another process can no longer read its data",
    _StopReason.QUOTA_EXCEEDED: "another site has reached its daily traffic limit",
    _StopReason.SAVE_FAILED: "another process could not write its checkpoint",
}


@dataclass(frozen=True, slots=True)
class StopRequests:
    """Collects this process's reasons to stop, and agrees on a step with its peers."""

    schedule: TrainingSchedule
    signals: SignalListener
    consensus: StopConsensus
    skipped: SkippedBatches
    num_processes: int

    def poll(
        self, step: int, data_error: BaseException | None, *, has_save_failed: bool
    ) -> int | str | None:
        """Returns why all processes stop after `step`. Must be called after every step.

        Returns:
            The number of a signal, the text of a failure, `PAUSE`, or None to go on.
        """
        quota_error = self.schedule.reserve_bytes(step)
        reason = self.signals.signal_number
        # Request the stop while prefetched batches remain. Peers may be ahead, and this
        # rank has to catch up with them.
        if reason is None and data_error and self.num_processes > 1:
            reason = _StopReason.DATA_FAILED
        if reason is None and quota_error:
            reason = _StopReason.QUOTA_EXCEEDED
        if reason is None and has_save_failed:
            reason = _StopReason.SAVE_FAILED
        if reason is None and self.schedule.pauses and self.schedule.pauses(step):
            reason = PAUSE
        reason = self._decide(step, reason)
        if reason is not None and reason in _PEER_STOP_MESSAGES:
            return str(data_error or quota_error or _PEER_STOP_MESSAGES[reason])
        return reason

    def stop_without_data(self, step: int) -> bool:
        """Asks to stop for lack of a batch, and returns whether all stop at `step`."""
        return self._decide(step, _StopReason.DATA_FAILED) is not None

    def _decide(self, step: int, reason: int | None) -> int | None:
        # The consensus counts steps taken, including those that a rollback undid.
        steps_taken = step + self.skipped.num_discarded_steps
        return self.consensus.decide_stop(steps_taken, reason)
