"""The restart loop behind `diamondc launch`.

The supervisor starts one local worker process per "host", each with its own devices. A
`jax.distributed` job cannot survive the loss of a process, so when one fails, the
supervisor kills the rest and starts a new attempt, which resumes from the latest
checkpoint. The supervisor never starts JAX's backend, so it holds no device.
"""

import contextlib
import itertools
import math
import os
import signal
import socket
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from diamond.dsl.diagnostics.wording import format_count
from diamond.runtime.base.storage.lock import RESTART_LOCK, hold_lock
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.supervisor import report
from diamond.runtime.base.supervisor.blame import PAUSED, Cause
from diamond.runtime.base.supervisor.hosts import (
    ElasticConfig,
    ElasticHosts,
    FixedHosts,
)
from diamond.runtime.base.supervisor.watch import WorkerMonitor
from diamond.runtime.base.supervisor.workers import Worker, kill_process
from diamond.runtime.base.system.stop_signals import record_stop_signals
from diamond.runtime.devices import check_tpus_unshared
from diamond.runtime.failures import (
    ChildExitError,
    RunError,
    RunInterruptedError,
    SetupError,
)
from diamond.runtime.gpus import assign_gpus, check_gpus_unshared

MAX_BACKOFF_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class LaunchConfig:
    """The settings of a supervised run.

    Attributes:
        command: Worker command line. The rank and coordinator options are appended.
        num_hosts: Number of worker processes when none is lost.
        devices_per_host: Number of devices that each worker uses.
        run_dir: The run directory.
        interface: Network interface for CPU collectives, or None for loopback.
        heartbeat_timeout: Seconds of silence after which a worker counts as frozen.
        stall_timeout: Seconds without a step before the run counts as stuck, or None
            for no limit.
        max_restarts: Maximum number of restarts after failures.
        elastic: Settings for continuing on fewer hosts, or None to require all.
        origin: Where a restart goes on if `run_dir` has no checkpoint.
    """

    command: Sequence[str]
    num_hosts: int
    devices_per_host: int
    run_dir: Path
    interface: str | None
    heartbeat_timeout: int
    stall_timeout: float | None
    max_restarts: int
    elastic: ElasticConfig | None = None
    origin: str = "the beginning, since there is no checkpoint"


def supervise(config: LaunchConfig) -> None:
    """Runs the workers to completion, restarting them with backoff after failures.

    An elastic run restarts without the failed host and periodically tries all hosts
    again. Must be called on the main thread, since it installs signal handlers.

    Raises:
        SetupError: If the workers would have to share TPUs or GPUs.
        RunInterruptedError: If the supervisor receives a stop signal.
        RunError: If a worker fails and no restart is left.
        ChildExitError: If a worker exits for a reason that a restart would not fix.
            Carries the worker's exit code.
    """
    check_tpus_unshared(config.num_hosts)
    check_gpus_unshared(config.num_hosts, config.devices_per_host)
    hosts: FixedHosts | ElasticHosts = FixedHosts(config.num_hosts)
    if config.elastic is not None:
        hosts = ElasticHosts(config.num_hosts, config.elastic)
    run_dir, restarts_left = config.run_dir, config.max_restarts
    backoff = Backoff()
    with record_stop_signals() as signals, contextlib.ExitStack() as stack:
        for attempt_index in itertools.count():
            # Readmitting a host may fail, so only try while a restart is in reserve.
            pause_after = hosts.rejoin_seconds if restarts_left else math.inf
            with _start_workers(config, hosts) as workers:
                monitor = WorkerMonitor(
                    workers, signals, config.heartbeat_timeout, config.stall_timeout
                )
                cause = monitor.watch(pause_after)
            if cause is None:
                return
            cause = replace(cause, follows_host_change=hosts.has_changed)
            # After a stop signal, attribute any exit to that signal, except for a
            # training failure such as a NaN loss, which the user needs to see.
            if not (cause.is_crash and cause.is_final):
                _raise_if_signalled(signals)
            if cause.kind != PAUSED:
                _report_failure(run_dir, cause, attempt_index, restarts_left)

            old_hosts = hosts.active
            hosts.update(cause)
            if hosts.active != old_hosts:
                report.write_host_change(run_dir, old_hosts, hosts.active, cause)
            summary = report.describe_cause(cause)
            # A planned stop to readmit hosts does not count as a restart.
            if cause.kind == PAUSED:
                report.print_note(f"{summary}; continuing with {hosts}")
                continue

            if restarts_left == config.max_restarts:
                # Optional: this lock only lets `diamondc status` show "restarting".
                with contextlib.suppress(OSError, SetupError):
                    stack.enter_context(hold_lock(run_dir, RESTART_LOCK))
            delay_seconds = backoff.record_failure(cause.step)
            is_saved = RunDirectory(run_dir).list_saved_steps()
            origin = "the last checkpoint" if is_saved else config.origin
            report.print_note(
                f"{summary}; restarting {hosts} in {delay_seconds:.0f} s from {origin} "
                f"({format_count(restarts_left, 'restart')} left)"
            )
            _sleep_unless_signalled(delay_seconds, signals)
            restarts_left -= 1


def _report_failure(
    run_dir: Path, cause: Cause, attempt_index: int, restarts_left: int
) -> None:
    """Writes the crash report, and raises unless the run can restart."""
    if cause.is_crash:
        report.write_crash(
            run_dir, cause, attempt_index, 0 if cause.is_final else restarts_left
        )
    if cause.is_final:
        raise ChildExitError(report.describe_cause(cause), cause.code or 0)
    if restarts_left == 0:
        raise RunError(f"{report.describe_cause(cause)}; no restarts left")


def _sleep_unless_signalled(seconds: float, signals: Sequence[int]) -> None:
    """Sleeps, but raises `RunInterruptedError` as soon as a stop signal arrives."""
    deadline = time.monotonic() + seconds
    # Sleep in short slices, because `time.sleep` resumes after a signal handler.
    while time.monotonic() < deadline and not signals:
        time.sleep(0.1)
    _raise_if_signalled(signals)


def _raise_if_signalled(signals: Sequence[int]) -> None:
    if signals:
        name = signal.Signals(signals[0]).name
        raise RunInterruptedError(f"{name}: all processes have ended", signals[0])


@contextlib.contextmanager
def _start_workers(
    config: LaunchConfig, hosts: FixedHosts | ElasticHosts
) -> Iterator[list[Worker]]:
    """Starts a worker per active host, and kills all of them after the block."""
    num_processes = len(hosts.active)
    command = [*config.command, *hosts.resize_arguments]
    command += ["--num-processes", str(num_processes)]
    if num_processes > 1:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            # Let the OS pick a free port. If another program takes it before rank 0
            # does, the attempt fails and the next one gets a new port.
            _, port = listener.getsockname()
        command += ["--coordinator", f"127.0.0.1:{port}"]
        # The loopback interface is `lo` on Linux and `lo0` on macOS.
        names = [name for _, name in socket.if_nameindex()]
        loopback = next((name for name in names if name.startswith("lo")), names[0])
        command += ["--interface", config.interface or loopback]
        command += ["--heartbeat", str(config.heartbeat_timeout)]
    workers: list[Worker] = []
    with tempfile.TemporaryDirectory(prefix="diamondc-") as heartbeat_dir:
        try:
            for rank, host in enumerate(hosts.active):
                options = ["--process-id", str(rank)] if num_processes > 1 else []
                # Index by host, not by rank, so that a host keeps its accelerators.
                env = os.environ | assign_gpus(host, config.devices_per_host)
                heartbeat_file = Path(heartbeat_dir, f"rank-{rank}.json")
                workers.append(Worker(rank, [*command, *options], env, heartbeat_file))
            yield workers
        finally:
            for worker in workers:
                kill_process(worker.process)
            for worker in workers:
                worker.process.wait()


class Backoff:
    """Exponential backoff that resets whenever the run reaches a new highest step.

    Example:
        >>> backoff = Backoff()
        >>> [backoff.record_failure(step) for step in (None, None, 40, 40, 30, 50)]
        [1.0, 2.0, 1.0, 2.0, 4.0, 1.0]
    """

    def __init__(self) -> None:
        self._highest_step = 0
        self._num_failures = 0  # since that step was reached

    def record_failure(self, step: int | None) -> float:
        """Records a failure at `step` (None during startup) and returns the delay."""
        if step is not None and step > self._highest_step:
            self._highest_step = step
            self._num_failures = 0
        self._num_failures += 1
        return min(2.0 ** (self._num_failures - 1), MAX_BACKOFF_SECONDS)
