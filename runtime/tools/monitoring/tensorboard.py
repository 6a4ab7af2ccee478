"""A metrics callback that writes TensorBoard event files.

It is exported as `diamond.tensorboard` and used by `diamondc run --tensorboard`. Only
the optional `tensorboard` package is required, not TensorFlow.
"""

import time
from collections.abc import Mapping
from pathlib import Path

from diamond.runtime.base.storage.files import to_local_path
from diamond.runtime.base.system.extras import explain_missing_extra
from diamond.runtime.core.training.metrics import MetricsCallback


def tensorboard(folder: str | Path) -> MetricsCallback:
    """Creates a callback for the `log` argument of `diamond.run`.

    If the run resumes or rolls back, TensorBoard hides the earlier values of the steps
    that are repeated.

    Args:
        folder: Directory for the event files, to be passed to `tensorboard --logdir`.
            Use a separate one for each run.

    Returns:
        A function `(metrics, step)` that writes each metric as a scalar and flushes.

    Raises:
        diamond.runtime.failures.Failure: If the `tensorboard` package is not installed.

    Example:
        >>> import tempfile, diamond
        >>> scheme = diamond.Scheme(
        ...     "tiny", diamond.Mlp(width=8), diamond.Digits(), diamond.Train(steps=2)
        ... )
        >>> run = tempfile.mkdtemp() + "/run"
        >>> log = diamond.tensorboard(run + "/tensorboard")
        >>> diamond.run(scheme, run, log=log).steps
        2
    """
    folder = to_local_path(folder)
    with explain_missing_extra("tensorboard", "TensorBoard is missing"):
        from tensorboard.compat.proto.event_pb2 import Event, SessionLog
        from tensorboard.compat.proto.summary_pb2 import Summary
        from tensorboard.summary.writer.event_file_writer import EventFileWriter
    writer: EventFileWriter | None = None
    last_step = 0
    last_names: set[str] = set()  # Those that have a value at `last_step`.

    def log(metrics: Mapping[str, float], step: int) -> None:
        nonlocal writer, last_step
        # The first call may belong to a resumed run.
        is_repeated = step == last_step and not last_names.isdisjoint(metrics)
        may_repeat_steps = writer is None or step < last_step or is_repeated
        if may_repeat_steps or step > last_step:
            last_names.clear()
        last_names.update(metrics)
        if writer is None:
            # Open lazily: only rank 0 logs, and a new run directory must stay empty
            # until the run has claimed it.
            writer = EventFileWriter(str(folder))
        now = time.time()
        if may_repeat_steps:
            # A START event makes TensorBoard purge older events from this step onwards.
            start = SessionLog(status=SessionLog.START)
            writer.add_event(Event(step=step, wall_time=now, session_log=start))
        values = [Summary.Value(tag=n, simple_value=v) for n, v in metrics.items()]
        writer.add_event(Event(step=step, wall_time=now, summary=Summary(value=values)))
        writer.flush()
        last_step = step

    return log
