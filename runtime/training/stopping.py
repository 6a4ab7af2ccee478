"""Why all processes of a run stop together: a signal, or what one of them finds.

Processes agree on a number; see `processes/stop_consensus.py`. It is that of a signal,
or one of these.
"""

from diamond.runtime.failures import Failure, RunError, RunInterruptedError

NO_DATA = 0
NO_BYTES = -1
_OF_OTHERS = {
    NO_DATA: "another process cannot read its data any more",
    NO_BYTES: "the policy of another site lets no more bytes leave it today",
}


def explain_stop(reason: int, finding: object, step: int, saved: str) -> Failure:
    """Returns the failure with which a run ends that was stopped and saved.

    Args:
        reason: What the processes have agreed on.
        finding: What this process has found; None or empty where another one has.
        step: The last step.
        saved: Says what was saved.

    Example:
        >>> explain_stop(NO_DATA, None, 3, "the checkpoint of step 3 is kept")
        RunError('another process cannot read its data any more; the checkpoint of ...
    """
    if reason in _OF_OTHERS:
        return RunError(f"{finding or _OF_OTHERS[reason]}; {saved}")
    return RunInterruptedError(
        f"stopped after step {step}; all is saved, and the same command goes on from "
        "here",
        signal_number=reason,
    )
