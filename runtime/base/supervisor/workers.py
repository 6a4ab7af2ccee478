"""Starts, inspects and kills the supervisor's child processes.

Each child runs in its own process group, so that it can be killed together with its
descendants. It is also passed the supervisor's PID, so that it can arrange to die with
the supervisor. Training workers additionally report their progress through a heartbeat
file (see `processes/heartbeat.py`).
"""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

from diamond.runtime.base.processes.heartbeat import read_heartbeat
from diamond.runtime.base.supervisor.blame import WorkerStatus
from diamond.runtime.base.system.native_log import names_empty_log
from diamond.runtime.base.system.stop_signals import STOP_SIGNALS


class Worker:
    """Starts one training process, and reads its status.

    Rank 0 inherits stdout and stderr. Output from other ranks is relayed to stderr with
    a `[rank N]` prefix. `command` and `env` are passed to `start_process`.

    Attributes:
        rank: Index of the worker within the run.
        process: The child process, which leads its own process group.
        heartbeat_file: File that the worker periodically rewrites with its step.
    """

    def __init__(
        self, rank: int, command: list[str], env: dict[str, str], heartbeat_file: Path
    ) -> None:
        self.rank, self.heartbeat_file = rank, heartbeat_file
        command = [*command, "--heartbeat-file", str(heartbeat_file)]
        self.process = start_process(command, env, f"rank {rank}" if rank else None)
        self._start_time = time.monotonic()

    def read_status(self) -> WorkerStatus:
        """Returns a snapshot of the worker's exit code and heartbeat."""
        # Poll first: if the worker has exited, the heartbeat read below is its last.
        code = self.process.poll()
        if code is not None and -code in STOP_SIGNALS:
            # Signal N arrived before the worker installed its handlers. Report 128 + N,
            # as the handlers would, so that this counts as a stop rather than a crash.
            code = 128 - code
        step, reason, num_start_notes = read_heartbeat(self.heartbeat_file)
        if reason and names_empty_log(reason):
            reason = None
        seconds = time.monotonic() - self._start_time
        with contextlib.suppress(FileNotFoundError):
            # An mtime is wall-clock time, which can jump backwards.
            seconds = max(time.time() - self.heartbeat_file.stat().st_mtime, 0.0)
        return WorkerStatus(
            rank=self.rank,
            exit_code=code,
            seconds_silent=seconds,
            step=step,
            reason=reason,
            num_start_notes=num_start_notes,
            has_heartbeat=self.heartbeat_file.exists(),
        )

    def send_signal(self, signal_number: int) -> None:
        """Sends a signal to the worker, unless it has already exited."""
        self.process.send_signal(signal_number)


def start_process(
    command: Sequence[str],
    environment: Mapping[str, str],
    label: str | None,
    descriptors: Sequence[int] = (),
) -> subprocess.Popen[str]:
    """Starts a child process in a new process group.

    Args:
        command: Command line. `--parent PID` is appended, and the child is expected to
            exit when that process does.
        environment: The child's complete environment.
        label: Prefix with which the child's output lines are relayed to stderr, or None
            to let the child inherit stdout and stderr.
        descriptors: Additional file descriptors for the child to inherit.
    """
    process = subprocess.Popen(
        [*command, "--parent", str(os.getpid())],
        env=dict(environment),
        stdin=subprocess.DEVNULL,
        stdout=None if label is None else subprocess.PIPE,
        stderr=None if label is None else subprocess.STDOUT,
        pass_fds=descriptors,
        text=True,
        errors="replace",
        # Ctrl-C signals the terminal's entire foreground group. A separate group
        # ensures that the child gets the signal only once, forwarded by this process.
        process_group=0,
    )
    if process.stdout is not None:
        arguments = (process.stdout, label)
        threading.Thread(target=_relay_output, args=arguments, daemon=True).start()
    return process


def kill_process(process: subprocess.Popen[str]) -> None:
    """Sends SIGKILL to a child's process group, without waiting for it to exit."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)


def _relay_output(stream: IO[str], label: str) -> None:
    with stream:
        for line in stream:
            print(f"[{label}] {line}", end="", file=sys.stderr, flush=True)
