"""Starts the processes of a run, reads their state and kills them."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from diamond.runtime.failures import STOP_SIGNALS
from diamond.runtime.processes.heartbeat import read_heartbeat
from diamond.runtime.supervisor.blame import WorkerStatus


@dataclass(frozen=True, slots=True)
class Worker:
    """A process of a run.

    Attributes:
        rank: Its number, from 0.
        process: The process, in a process group of its own.
        heartbeat: The file to which it writes its step.
        started: The time of its start, by the monotonic clock.
    """

    rank: int
    process: "subprocess.Popen[str]"
    heartbeat: Path
    started: float

    def read_status(self) -> WorkerStatus:
        """Returns its state."""
        # The exit code is read first: if there is one, the last heartbeat is in the
        # file.
        code = self.process.poll()
        if code is not None and -code in STOP_SIGNALS:
            # A signal ended it before its run began. Later, the same signal gives this
            # exit code.
            code = 128 - code
        step, reason = read_heartbeat(self.heartbeat)
        seconds = time.monotonic() - self.started
        with contextlib.suppress(FileNotFoundError):
            seconds = max(time.time() - self.heartbeat.stat().st_mtime, 0.0)
        return WorkerStatus(
            rank=self.rank,
            exit_code=code,
            seconds_silent=seconds,
            step=step,
            reason=reason,
            has_begun=self.heartbeat.exists(),
        )

    def send(self, number: int) -> None:
        """Sends a signal to the process, if it is still there."""
        with contextlib.suppress(ProcessLookupError):
            self.process.send_signal(number)

    def kill(self) -> None:
        """Kills the process and its children."""
        kill_process(self.process)


def start_worker(
    rank: int, command: Sequence[str], environment: Mapping[str, str], heartbeat: Path
) -> Worker:
    """Starts a process that ends with this one.

    The first one inherits stdout and stderr. The output of the others is printed to
    stderr, with their rank.
    """
    process = start_process(
        [*command, "--heartbeat-file", str(heartbeat)],
        environment,
        f"rank {rank}" if rank else None,
    )
    return Worker(rank, process, heartbeat, time.monotonic())


def start_process(
    command: Sequence[str],
    environment: Mapping[str, str],
    label: str | None,
    descriptors: Sequence[int] = (),
) -> "subprocess.Popen[str]":
    """Starts a process that ends with this one, given its own number by `--parent`.

    Its output is printed to stderr, each line with the label; without one it inherits
    stdout and stderr. Of other open files it inherits only `descriptors`.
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
        # Ctrl-C goes to all processes of the terminal's group. In their own group they
        # only get it from this process, once.
        process_group=0,
    )
    if process.stdout is not None:
        arguments = (process.stdout, label)
        threading.Thread(target=_relay, args=arguments, daemon=True).start()
    return process


def kill_process(process: "subprocess.Popen[str]") -> None:
    """Kills a process and its children, and does not wait for their end."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)


def kill_all(workers: Sequence[Worker]) -> None:
    """Kills the processes and their children, and waits for their end."""
    for worker in workers:
        worker.kill()
    for worker in workers:
        worker.process.wait()


def _relay(stream: IO[str], label: str) -> None:
    with stream:
        for line in stream:
            print(f"[{label}] {line}", end="", file=sys.stderr, flush=True)
