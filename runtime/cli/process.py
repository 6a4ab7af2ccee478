"""Command-line options and startup for one process of a multi-process run.

`diamondc run` and `diamondc script` use the `process_options` decorator to receive
the options defined here. A process may be started by hand, by a cluster scheduler,
or by the *supervisor* of `diamondc launch`, which monitors it through a heartbeat file.
"""

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click

from diamond.runtime.base.processes import ALONE, Peers
from diamond.runtime.base.processes.cluster import find_cluster
from diamond.runtime.base.processes.heartbeat import Heartbeat
from diamond.runtime.base.processes.peer_failure import die_with_parent, report_aborts
from diamond.runtime.cli import options
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.guard import exit_with_failure, report_reason
from diamond.runtime.cli.launch_options import DIAMONDC_ARGS
from diamond.runtime.cli.output import print_note
from diamond.runtime.devices import choose_heap
from diamond.runtime.failures import PeerLostError, PortInUseError, SetupError
from diamond.runtime.gpus import claim_gpu_memory


@dataclass(frozen=True, slots=True)
class ProcessOptions:
    """The parsed values of `OPTIONS`.

    Attributes:
        coordinator: `HOST:PORT` of process 0, or None to detect it.
        num_processes: Total number of processes, or None to detect it.
        process_id: Rank of this process, or None to detect it.
        interface: Network interface for CPU collectives, or None for the default.
        heartbeat_timeout: Seconds of silence after which a peer is considered lost.
        start_timeout: Seconds to wait for all peers to connect.
        heartbeat_file: Status file that the supervisor reads, if there is one.
        supervisor_pid: PID of the supervisor, if there is one.
    """

    coordinator: str | None
    num_processes: int | None
    process_id: int | None
    interface: str | None
    heartbeat_timeout: int
    start_timeout: int
    heartbeat_file: Path | None
    supervisor_pid: int | None

    @property
    def names_cluster(self) -> bool:
        """Whether any option tells this process how to join others."""
        return {self.coordinator, self.num_processes, self.process_id} != {None}

    def start_copies(
        self, count: int, devices_per_host: int, out: Path, max_restarts: int
    ) -> None:
        """Runs copies of the current command to their end, as `launch` runs workers.

        Args:
            count: Number of processes to start.
            devices_per_host: Number of GPUs that each of them gets.
            out: The directory for the record of a crash.
            max_restarts: How often all are restarted after one of them is lost.
        """
        if self.names_cluster:
            raise SetupError("--hosts starts its own processes: omit it to join others")
        from diamond.runtime.base.supervisor import LaunchConfig, supervise

        supervise(
            LaunchConfig(
                [sys.executable, *DIAMONDC_ARGS, *click.get_current_context().obj],
                count,
                devices_per_host,
                out,
                self.interface,
                self.heartbeat_timeout,
                stall_timeout=None,
                max_restarts=max_restarts,
                origin="the journal",
            )
        )

    @contextlib.contextmanager
    def report_to_supervisor(self) -> Iterator[Heartbeat]:
        """Ties this process to its supervisor and writes heartbeats during the block.

        An exception in the block is recorded in the heartbeat file and re-raised.
        Without a supervisor, the yielded `Heartbeat` only forwards progress.
        """
        if self.supervisor_pid is not None:
            die_with_parent(self.supervisor_pid)
        with (
            Heartbeat(self.heartbeat_file).keep_writing() as heartbeat,
            report_reason(heartbeat.set_exit_reason),
        ):
            yield heartbeat

    def join(self, run_id: str, heartbeat: Heartbeat) -> Peers:
        """Initializes `jax.distributed` if this process is part of a cluster.

        Must be called before any JAX computation.

        Args:
            run_id: String that is equal in all processes. It detects two different runs
                that accidentally use the same port.
            heartbeat: Records the reason if JAX aborts this process.

        Returns:
            A handle to the process group, or `ALONE` for a single process.

        Raises:
            SetupError: If the options are inconsistent or the connection fails.
            PeerLostError: If a peer does not connect within `start_timeout`.
        """
        cluster = find_cluster(
            self.coordinator, self.num_processes, self.process_id, os.environ
        )
        if cluster is None:
            if self.interface is not None:
                raise SetupError("--interface is only for runs with several processes")
            return ALONE
        with freeze_imports():
            from diamond.runtime.base.processes.join import join_cluster

        choose_heap()
        report_aborts(heartbeat.set_exit_reason, exit_with_failure)
        try:
            return join_cluster(
                cluster,
                heartbeat_timeout=self.heartbeat_timeout,
                interface=self.interface,
                run_id=run_id,
                start_timeout=self.start_timeout,
                note=print_note,
            )
        except PortInUseError as error:
            if self.supervisor_pid is None:
                raise
            # Another program took the port after `launch` chose it. Reporting a lost
            # peer makes `launch` retry with a new port.
            raise PeerLostError(f"address {self.coordinator} is in use") from error


OPTIONS = (
    click.option(
        "--coordinator",
        metavar="HOST:PORT",
        help="Address of the first process, which the others connect to.",
    ),
    click.option(
        "--num-processes",
        type=click.IntRange(min=1),
        metavar="N",
        help="Number of processes, each with an equal part of the mesh; by default, "
        "from SLURM, Open MPI, Kubernetes or a TPU pod. Pass 1 to run standalone.",
    ),
    click.option(
        "--process-id",
        type=click.IntRange(min=0),
        metavar="I",
        help="Index of this process, from 0.",
    ),
    click.option(
        "--interface",
        metavar="NAME",
        help="The network interface over which CPUs exchange arrays, such as eth0; by "
        "default, the one that the host's name resolves to, or else the one that leads "
        "to the coordinator.",
    ),
    options.heartbeat,
    click.option(
        "--wait",
        "start_timeout",
        type=click.IntRange(min=1),
        default=300,
        show_default=True,
        metavar="SECONDS",
        help="How long to wait for the other processes to start.",
    ),
    click.option(
        "--heartbeat-file",
        type=click.Path(dir_okay=False, path_type=Path),
        hidden=True,
        help="Status file that the supervisor reads.",
    ),
    click.option(
        "--parent",
        "supervisor_pid",
        type=int,
        hidden=True,
        help="Exit when this PID dies.",
    ),
)


def process_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Decorator that adds `OPTIONS`, which are the fields of `ProcessOptions`."""
    # Decorators apply bottom-up, so reversing preserves the order in the help.
    for option in reversed(OPTIONS):
        command = option(command)
    return command


hosts = click.option(
    "--hosts",
    type=click.IntRange(min=1),
    metavar="N",
    help="Processes to start, as launch does, each with an equal part of every mesh. "
    "The tasks of a scheduler work together only if you pass --coordinator instead.",
)


def join_hosts(values: dict[str, Any], run_id: str, out: Path, size: int) -> Peers:
    """Connects the processes of a command that has `--hosts`, and returns their group.

    With `--hosts`, this process instead starts that many copies of the command, which
    share `size` devices, supervises them and exits. `values` has the parsed options,
    and `out` is the directory for the record of a crash.
    """
    context, count = click.get_current_context(), values.pop("hosts")
    process = ProcessOptions(**values)
    if not process.names_cluster:  # The tasks of a scheduler may be separate searches.
        process = replace(process, num_processes=1)
    if count is None or process.supervisor_pid is not None:
        claim_gpu_memory()
        heartbeat = context.with_resource(process.report_to_supervisor())
        return process.join(run_id, heartbeat)
    share = max(size // count, 1)
    ProcessOptions(**values).start_copies(count, share, out, options.DEFAULT_RESTARTS)
    raise click.exceptions.Exit
