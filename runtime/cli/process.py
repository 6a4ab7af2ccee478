"""The options of one of several processes, and how it joins the others."""

import functools
import os
from collections.abc import Callable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.garbage import freeze_imports
from diamond.runtime.cli.guard import exit_with_failure
from diamond.runtime.cli.output import print_note
from diamond.runtime.failures import PeerLostError, PortInUseError, SetupError
from diamond.runtime.processes import ALONE, Peers
from diamond.runtime.processes.cluster import find_cluster
from diamond.runtime.processes.heartbeat import Heartbeat
from diamond.runtime.processes.peer_failure import report_aborts


@dataclass(frozen=True, slots=True)
class ProcessOptions:
    """The options of one of several processes, one attribute per option."""

    coordinator: str | None
    num_processes: int | None
    process_id: int | None
    interface: str | None
    heartbeat: int
    start_timeout: int
    heartbeat_file: Path | None
    parent: int | None

    def join(self, run: str, heartbeat: Heartbeat) -> Peers:
        """Joins the other processes, if there are any.

        Args:
            run: Identifies the run, equal in all processes; it separates two runs that
                use the same port by mistake.
            heartbeat: Gets the reason if this process ends.

        Raises:
            SetupError: If they cannot connect.
            PeerLostError: If one does not connect in time.
        """
        cluster = find_cluster(
            self.coordinator, self.num_processes, self.process_id, os.environ
        )
        if cluster is None:
            if self.interface is not None:
                raise SetupError("--interface is only for runs with several processes")
            return ALONE
        with freeze_imports():
            from diamond.runtime.processes.join import join_cluster

        report_aborts(heartbeat.set_exit_reason, exit_with_failure)
        try:
            return join_cluster(
                cluster,
                heartbeat=self.heartbeat,
                interface=self.interface,
                run=run,
                start_timeout=self.start_timeout,
                note=print_note,
            )
        except PortInUseError as error:
            if self.parent is None:
                raise
            # The port was free when `launch` chose it. Reported as a loss, so that
            # `launch` restarts with another port.
            raise PeerLostError(str(error).partition(":")[0]) from error


OPTIONS = (
    click.option(
        "--coordinator",
        metavar="HOST:PORT",
        help="Address of the first process, at which the others connect.",
    ),
    click.option(
        "--num-processes",
        type=click.IntRange(min=1),
        metavar="N",
        help="Number of processes, each with an equal part of the mesh; by default, "
        "from SLURM, Open MPI or Kubernetes. 1 is a separate run.",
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
        "default, the one that the host's name resolves to.",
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
        help="A file for the current step, for the supervisor.",
    ),
    click.option("--parent", type=int, hidden=True, help="The process to end with."),
)


def process_options(command: Callable[..., int]) -> Callable[..., int]:
    """Adds the options to a command, which gets them as `process`."""

    @functools.wraps(command)
    def call(**values: Any) -> int:
        process = {each.name: values.pop(each.name) for each in fields(ProcessOptions)}
        return command(process=ProcessOptions(**process), **values)

    for option in reversed(OPTIONS):
        call = option(call)
    return call
