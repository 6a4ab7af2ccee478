"""Logs metrics for TensorBoard, which needs no TensorFlow for it."""

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from diamond.runtime.failures import SetupError
from diamond.runtime.training.metrics import Log


def tensorboard(folder: str | Path) -> Log:
    """Returns a logger for `diamond.run` whose files `tensorboard --logdir` shows.

    Args:
        folder: The folder to write to, one for each run.

    Raises:
        diamond.runtime.failures.Failure: If TensorBoard is missing.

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
    try:
        from tensorboard.compat.proto import event_pb2
        from tensorboard.compat.proto.summary_pb2 import Summary
        from tensorboard.summary.writer.event_file_writer import EventFileWriter
    except ImportError as error:
        raise SetupError(
            "TensorBoard is missing: install it with "
            "`pip install 'diamondc[tensorboard]'`"
        ) from error
    writer: Any = None
    last_step = 0

    def log(metrics: Mapping[str, float], step: int) -> None:
        nonlocal writer, last_step
        if writer is None:
            writer = EventFileWriter(str(folder))
            last_step = step + 1  # an earlier start may have logged more steps
        events = []
        if step < last_step:
            # Hides what was logged of steps that are taken again.
            start = event_pb2.SessionLog(status=event_pb2.SessionLog.START)
            events.append(event_pb2.Event(session_log=start))
        values = [Summary.Value(tag=n, simple_value=v) for n, v in metrics.items()]
        events.append(event_pb2.Event(summary=Summary(value=values)))
        for event in events:
            event.step, event.wall_time = step, time.time()
            writer.add_event(event)
        writer.flush()
        last_step = step

    return log
