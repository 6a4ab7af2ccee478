"""`diamondc launch`."""

import json
import math
import socket
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import click
from click.core import ParameterSource

from diamond.dsl.vocabulary import Scheme
from diamond.runtime.cli import options
from diamond.runtime.cli.output import print_json
from diamond.runtime.cli.plugin import FILES, plugins
from diamond.runtime.cli.scheme import load_policy, load_scheme
from diamond.runtime.failures import EnvironmentProblem
from diamond.runtime.processes.elastic import find_elastic_mesh
from diamond.runtime.processes.layout import devices_per_process

SCHEDULERS = ("slurm", "mpi", "k8s")
REJOIN = 300.0


def _parse_hosts(
    context: click.Context, parameter: click.Parameter, value: str
) -> tuple[int, int]:
    """Parses `N` or `MIN:MAX` as the smallest and the largest number of hosts."""
    least, colon, most = value.partition(":")
    if not (least.isdecimal() and (most.isdecimal() or not colon)):
        raise click.BadParameter(f"{value!r} is not of the form N or MIN:MAX")
    min_hosts, max_hosts = int(least), int(most or least)
    if min_hosts > max_hosts:
        raise click.BadParameter(f"in {value!r}, MIN is larger than MAX")
    if min_hosts < 1:
        raise click.BadParameter(f"{value!r} must be at least 1")
    return min_hosts, max_hosts


@click.command(
    epilog=options.examples(
        "diamondc launch my.diamond --hosts 2 --set train.checkpoint=50",
        "diamondc launch my.diamond --hosts 2:4 --restarts 10 --out runs/long",
        "diamondc launch my.diamond --hosts 4 --print slurm > job.sh",
        "diamondc launch train.py --hosts 2 -- --learning-rate 0.1",
    )
)
@options.scheme_file
@click.argument("script_arguments", metavar="[-- ARGUMENTS]", nargs=-1)
@click.option(
    "--hosts",
    callback=_parse_hosts,
    required=True,
    metavar="N | MIN:MAX",
    help="Processes to start, each with an equal part of the mesh. MIN:MAX starts "
    "MAX, continues with fewer if one is lost, and tries it again later.",
)
@options.out
@options.devices
@options.overrides
@options.policy
@plugins
@options.output_format
@click.option(
    "--interface",
    metavar="NAME",
    help="The network interface over which CPUs exchange arrays; by default, loopback.",
)
@options.heartbeat
@options.overlap
@options.resize
@options.change
@options.tensorboard
@click.option(
    "--patience",
    type=click.FloatRange(min=1),
    metavar="SECONDS",
    help="Restart if no process finishes a step for this long, including compilation. "
    "By default, there is no limit.",
)
@click.option(
    "--restarts",
    type=click.IntRange(min=0),
    default=3,
    show_default=True,
    metavar="N",
    help="Restart all processes from the last checkpoint when one is lost, at most N "
    "times.",
)
@click.option(
    "--rejoin",
    type=click.FloatRange(min=1),
    metavar="SECONDS",
    help="With --hosts MIN:MAX, how long to run with fewer hosts before trying all "
    f"again; by default, {REJOIN:.0f}.",
)
@click.option(
    "--engine",
    type=click.Choice(["mesh", "actors"]),
    default="mesh",
    show_default=True,
    help="mesh runs one program over all processes, which are started again together; "
    "with actors each copy of the outermost axis trains by itself between exchanges, "
    "and goes on if others are lost.",
)
@click.option(
    "--spares",
    type=click.IntRange(min=0),
    metavar="N",
    help="With --engine actors, processes that have compiled already and take the "
    "place of one that is lost.",
)
@click.option(
    "--print",
    "scheduler",
    type=click.Choice(SCHEDULERS),
    help="Start nothing, and print a job file for a scheduler.",
)
def launch(
    file: str,
    script_arguments: tuple[str, ...],
    hosts: tuple[int, int],
    out: Path | None,
    devices: int | None,
    overrides: tuple[str, ...],
    policy: str | None,
    output_format: str,
    interface: str | None,
    heartbeat: int,
    overlap: bool | None,
    resize: bool,
    change: bool,
    tensorboard: bool,
    patience: float | None,
    restarts: int,
    rejoin: float | None,
    engine: str,
    spares: int | None,
    scheduler: str | None,
) -> int:
    """Train in several supervised processes on this machine.

    Each process runs diamondc run on an equal part of the mesh, outermost axes first,
    like a separate host. If one ends, freezes or loses its heartbeat, all are stopped,
    crash.json in the run folder names it, and all restart from the last checkpoint. So
    train.checkpoint limits how many steps are lost: without it, all are. Ctrl-C,
    SIGTERM and SIGHUP save and stop, as with run.

    FILE is a scheme, or a Python script that calls diamond.run, whose own arguments
    follow after --. With a script, --out is the folder of crash.json.
    """
    min_hosts, max_hosts = hosts
    if rejoin is not None and min_hosts == max_hosts:
        raise EnvironmentProblem(
            "--rejoin needs a variable number of hosts: add --hosts MIN:MAX, or leave "
            "it out"
        )
    if spares is not None and engine == "mesh":
        raise EnvironmentProblem("--spares needs --engine actors")
    elastic = None
    if Path(file).suffix == ".py":
        _refuse_for_scripts(
            {
                "--hosts MIN:MAX": min_hosts < max_hosts,
                "--set": overrides,
                "--policy": policy,
                "--format": output_format != "text",
                "--overlap": overlap is not None,
                "--resize": resize,
                "--change": change,
                "--tensorboard": tensorboard,
                "--engine": engine != "mesh",
                "--print": scheduler,
            }
        )
        folder = Path("runs") / Path(file).stem if out is None else out
        devices_per_host = (devices or max_hosts) // max_hosts
        command = ["script", file, "--arguments", json.dumps(script_arguments)]
    else:
        if script_arguments:
            raise EnvironmentProblem(f"{file} is a scheme, which takes no arguments")
        site_policy = load_policy(policy)
        scheme, _ = load_scheme(file, overrides, policy=site_policy)
        if engine == "actors":
            for name, value in {
                "--devices": devices,
                "--interface": interface,
                "--overlap": overlap is not None,
                "--policy": policy,
                "--resize": resize,
                "--change": change,
                "--tensorboard": tensorboard,
                "--patience": patience,
                "--rejoin": rejoin,
                "--print": scheduler,
            }.items():
                if value:
                    raise EnvironmentProblem(f"{name} needs the mesh engine")
            folder = Path("runs") / scheme.name if out is None else out
            command = ["member", file, "--out", str(folder)]
            command += _pass_on(overrides, None)
            numbers = spares or 0, heartbeat, restarts
            return _launch_members(
                scheme, command, folder, hosts, numbers, output_format
            )
        devices_per_host = devices_per_process(scheme.mesh, max_hosts)
        if min_hosts < max_hosts:
            # These options only work with one size of the mesh.
            fixed = {"--print": scheduler, "--devices": devices, "--overlap": overlap}
            for name, value in fixed.items():
                if value:
                    raise EnvironmentProblem(
                        f"{name} needs a fixed number of --hosts, not "
                        f"{min_hosts}:{max_hosts}"
                    )
            elastic = find_elastic_mesh(scheme, min_hosts, max_hosts)

        folder = Path("runs") / scheme.name if out is None else out
        command = ["run", file, "--out", str(folder)]
        if devices is not None:
            command += ["--devices", str(devices)]
        command += _pass_on(overrides, policy)
        if output_format != "text":
            command += ["--format", output_format]
        if overlap is not None:
            command.append("--overlap" if overlap else "--no-overlap")
        if resize:
            command.append("--resize")
        if change:
            command.append("--change")
        if tensorboard:
            command.append("--tensorboard")
        if scheduler is not None:
            _refuse_watching()
            if interface is not None:
                command += ["--interface", interface]
            if heartbeat != options.HEARTBEAT:
                command += ["--heartbeat", str(heartbeat)]

            from diamond.runtime.supervisor.templates import Job, print_job

            job = Job(scheme.name, tuple(command[1:]), max_hosts, devices_per_host)
            click.echo(print_job(scheduler, job), nl=False)
            return 0

    from diamond.runtime.supervisor import Launch, Membership, supervise

    if interface is None:
        names = [name for _, name in socket.if_nameindex()]
        loopbacks = [name for name in names if name.startswith("lo")]
        interface = (loopbacks or names)[0]
    supervise(
        Launch(
            command=[sys.executable, "-m", "diamond.runtime.cli", *command],
            num_hosts=max_hosts,
            devices_per_host=devices_per_host,
            folder=folder,
            interface=interface,
            heartbeat=heartbeat,
            patience=patience,
            restarts=restarts,
            membership=Membership(elastic, rejoin or REJOIN) if elastic else None,
        )
    )
    return 0


def _pass_on(overrides: Sequence[str], policy: str | None) -> list[str]:
    """Returns the options about the scheme, for the processes that are started."""
    passed = [part for override in overrides for part in ("--set", override)]
    if policy is not None:
        passed += ["--policy", policy]
    for plugin in click.get_current_context().meta[FILES]:
        passed += ["--plugin", plugin]
    return passed


def _launch_members(
    scheme: Scheme,
    command: Sequence[str],
    folder: Path,
    hosts: tuple[int, int],
    numbers: tuple[int, int, int],
    output_format: str,
) -> int:
    """Runs each copy of the outermost axis as a member of its own.

    Args:
        scheme: The scheme.
        command: What a member runs.
        folder: The run folder.
        hosts: The fewest members that go on, and all.
        numbers: Spares, seconds of a heartbeat, and restarts.
        output_format: `text` or `json`.
    """
    from diamond.runtime.bar import open_progress
    from diamond.runtime.islands.launch import IslandLaunch, launch_islands
    from diamond.runtime.training.metrics import format_metrics

    (min_hosts, max_hosts), (spares, heartbeat, restarts) = hosts, numbers
    outermost, *inner = scheme.mesh or (None,)
    if outermost is None or outermost.size != max_hosts:
        size = (
            "no axis" if outermost is None else f"{outermost.name} = {outermost.size}"
        )
        raise EnvironmentProblem(
            f"--hosts {max_hosts}, but the mesh has {size}: with --engine actors each "
            "copy of the outermost axis is a host"
        )
    result = launch_islands(
        IslandLaunch(
            command=[sys.executable, "-m", "diamond.runtime.cli", *command],
            scheme=scheme,
            folder=folder,
            least=min_hosts if min_hosts < max_hosts else 1,
            spares=spares,
            devices_each=math.prod(axis.size for axis in inner),
            heartbeat=heartbeat,
            restarts=restarts,
        ),
        open_progress(sys.stderr),
    )
    if output_format == "json":
        print_json(result)
        return 0
    rows = {
        "steps": f"{result['steps']:,}",
        "held-out": format_metrics(result["metrics"]),
        "checkpoint": result["checkpoint"],
    }
    click.echo(scheme.name)
    for label, text in rows.items():
        click.echo(f"  {label:<10}  {text}")
    return 0


def _refuse_for_scripts(given: Mapping[str, object]) -> None:
    """Refuses options that change a scheme, if there is a script."""
    for name, value in given.items():
        if value:
            raise EnvironmentProblem(
                f"{name} is only for schemes: pass it to diamond.run in the script"
            )


def _refuse_watching() -> None:
    """Refuses options of the supervisor, which a scheduler's job does not use."""
    context = click.get_current_context()
    for name in ("patience", "restarts"):
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise EnvironmentProblem(
                f"--{name} is only for processes that launch supervises: leave it out "
                "with --print, and use the scheduler's options for restarts"
            )
