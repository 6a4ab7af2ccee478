"""Starts the processes of a run, and restarts them when one is lost.

Nothing here imports jax, so this process is small and uses no device.
"""

import contextlib
import itertools
import os
import socket
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from diamond.runtime.devices import LOCAL_DEVICES
from diamond.runtime.failures import (
    ChildExitError,
    RunError,
    RunInterruptedError,
    SetupError,
)
from diamond.runtime.lock import RESTARTS, hold_lock
from diamond.runtime.supervisor import report
from diamond.runtime.supervisor.blame import PAUSED, Cause
from diamond.runtime.supervisor.hosts import ActiveHosts, ElasticConfig
from diamond.runtime.supervisor.watch import SignalCounter, watch
from diamond.runtime.supervisor.workers import Worker, kill_all, start_worker

# Matches the complete steps of a run folder. `checkpoints.store` would import jax.
COMPLETE_STEPS = "checkpoints/step-*/MANIFEST.json"
MAX_BACKOFF = 60.0  # seconds


@dataclass(frozen=True, slots=True)
class LaunchConfig:
    """The settings of a supervised run.

    Attributes:
        command: The command of a process, without its rank and the coordinator's
            address.
        num_hosts: The number of hosts, with one process each.
        devices_per_host: Devices of each process.
        folder: The run folder.
        interface: The network interface over which CPUs exchange arrays.
        heartbeat: Seconds without a heartbeat after which a process counts as lost.
        patience: Seconds without a step after which the run counts as stuck, or None.
        restarts: The maximum number of restarts.
        membership: How the number of hosts may change; None if it may not.
    """

    command: Sequence[str]
    num_hosts: int
    devices_per_host: int
    folder: Path
    interface: str
    heartbeat: int
    patience: float | None
    restarts: int
    membership: ElasticConfig | None = None


def supervise(launch: LaunchConfig) -> None:
    """Runs the processes to the end, and restarts them when one is lost.

    With a `membership` they continue without the lost host. All hosts are tried again
    later, unless there would be no restart left if that failed.

    Raises:
        RunInterruptedError: If a signal ended the run.
        RunError: If a process was lost and no restart is left.
        ChildExitError: If a process ended for a reason that a restart would not
            change; with its exit code.
    """
    active = ActiveHosts(launch.num_hosts, launch.membership)
    backoff, losses = Backoff(), 0
    with SignalCounter().listen() as signals, contextlib.ExitStack() as stack:
        for start in itertools.count():
            can_grow = losses < launch.restarts  # if that fails, it needs a restart
            cause = _run_once(launch, active, signals, can_grow=can_grow)
            if cause is None:
                return
            cause = replace(cause, after_change=active.has_changed)
            text, before = report.describe_cause(cause), active.hosts
            if cause.kind == PAUSED:
                _raise_if_signalled(signals)
                active.readmit_all()
                report.write_host_change(launch.folder, before, active.hosts, cause)
                report.print_note(f"{text}; continuing with {active}")
                continue
            # After a signal every end is due to it, except one due to invalid numbers
            # or data.
            if not (cause.is_crash and cause.is_final):
                _raise_if_signalled(signals)
            restarts_left = 0 if cause.is_final else launch.restarts - losses
            if cause.is_crash:
                report.write_crash(launch.folder, cause, start, restarts_left)
            if cause.is_final:
                raise ChildExitError(text, cause.code or 0)
            if not restarts_left:
                raise RunError(f"{text}; no restart is left")
            if not losses:
                # For `diamondc status` alone, so the run goes on without it.
                with contextlib.suppress(OSError, SetupError):
                    stack.enter_context(hold_lock(launch.folder, RESTARTS))
            active.drop_host_of(cause.rank)
            if active.hosts != before:
                report.write_host_change(launch.folder, before, active.hosts, cause)
            seconds = backoff.seconds_after(cause.step)
            origin = "the beginning, since there is no checkpoint"
            if any(launch.folder.glob(COMPLETE_STEPS)):
                origin = "the last checkpoint"
            noun = "restart" if restarts_left == 1 else "restarts"
            report.print_note(
                f"{text}; restarting {active} in {seconds:.0f} s from {origin} "
                f"({restarts_left} {noun} left)"
            )
            start_at = time.monotonic() + seconds
            while time.monotonic() < start_at and signals.signal_number is None:
                time.sleep(0.1)
            _raise_if_signalled(signals)
            losses += 1


def _raise_if_signalled(signals: SignalCounter) -> None:
    if signals.signal_number is not None:
        raise RunInterruptedError("stopped", signals.signal_number)


def _run_once(
    launch: LaunchConfig, active: ActiveHosts, signals: SignalCounter, *, can_grow: bool
) -> Cause | None:
    """Runs the processes once, and returns why they ended; None if they succeeded."""
    pause = None
    if launch.membership is not None and active.is_reduced and can_grow:
        pause = launch.membership.rejoin
    num_processes = len(active.hosts)
    command = [*launch.command, *active.options, "--num-processes", str(num_processes)]
    if num_processes > 1:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            # Another program may take the port before the processes do. They then count
            # as lost, and are restarted with another port.
            port = listener.getsockname()[1]
        command += ["--coordinator", f"127.0.0.1:{port}"]
        command += ["--interface", launch.interface]
        command += ["--heartbeat", str(launch.heartbeat)]
    workers: list[Worker] = []
    with tempfile.TemporaryDirectory(prefix="diamondc-") as folder:
        try:
            for rank, host in enumerate(active.hosts):
                options = ["--process-id", str(rank)] if num_processes > 1 else []
                # Based on the number of the host, so that it keeps its accelerators.
                first = host * launch.devices_per_host
                numbers = range(first, first + launch.devices_per_host)
                environment = {**os.environ, LOCAL_DEVICES: ",".join(map(str, numbers))}
                file = Path(folder, f"rank-{rank}.json")
                worker = start_worker(rank, [*command, *options], environment, file)
                workers.append(worker)
            return watch(workers, signals, launch.heartbeat, launch.patience, pause)
        finally:
            kill_all(workers)


class Backoff:
    """Doubles the wait after each loss, until a run gets further than all before.

    Example:
        >>> backoff = Backoff()
        >>> [backoff.seconds_after(step) for step in (None, None, 40, 40, 30, 50)]
        [1.0, 2.0, 1.0, 2.0, 4.0, 1.0]
    """

    def __init__(self) -> None:
        self._furthest_step = 0
        self._num_losses = 0  # since that step was reached

    def seconds_after(self, step: int | None) -> float:
        """Returns the seconds to wait after a loss; None means before any step."""
        if step is not None and step > self._furthest_step:
            self._furthest_step, self._num_losses = step, 0
        self._num_losses += 1
        return min(2.0 ** (self._num_losses - 1), MAX_BACKOFF)
