"""`diamondc launch`."""

import json
import math
import socket
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import click
from click.core import ParameterSource

from diamond.runtime.cli import options
from diamond.runtime.cli.plugin import PLUGIN_FILES_KEY, plugins
from diamond.runtime.cli.scheme import load_policy, load_scheme
from diamond.runtime.failures import SetupError
from diamond.runtime.processes.elastic import find_elastic_mesh
from diamond.runtime.processes.layout import devices_per_process

SCHEDULERS = ("slurm", "mpi", "k8s")
DEFAULT_REJOIN_SECONDS = 300.0
DIAMONDC = ("-m", "diamond.runtime.cli")  # arguments of Python


def _parse_hosts(
    context: click.Context, parameter: click.Parameter, value: str
) -> tuple[int | None, int]:
    """Parses `N` or `MIN:MAX` as the fewest hosts, if that is said, and the most."""
    least, colon, most = value.partition(":")
    if not (least.isdecimal() and (most.isdecimal() or not colon)):
        raise click.BadParameter(f"{value!r} is not of the form N or MIN:MAX")
    min_hosts, max_hosts = int(least), int(most or least)
    if min_hosts > max_hosts:
        raise click.BadParameter(f"in {value!r}, MIN is larger than MAX")
    if min_hosts < 1:
        raise click.BadParameter(f"{value!r} must be at least 1")
    return (min_hosts if colon else None), max_hosts


def _parse_resources(
    context: click.Context, parameter: click.Parameter, value: str | None
) -> dict[str, float]:
    """Parses `CPU=8,GPU=2` as the amounts of Ray's resources."""
    resources = {}
    for part in value.split(",") if value else ():
        name, _, text = part.strip().partition("=")
        try:
            amount = float(text)
        except ValueError:
            amount = math.nan
        if not name or not 0 <= amount < math.inf:
            raise click.BadParameter(f"{part!r} is not of the form NAME=AMOUNT")
        if amount > 1 and not amount.is_integer():
            raise click.BadParameter(f"in {part!r}, an amount above 1 must be whole")
        resources[name.upper() if name in ("cpu", "gpu") else name] = amount
    return resources


@click.command(
    epilog=options.format_examples(
        "diamondc launch my.diamond --hosts 2 --set train.checkpoint=50",
        "diamondc launch my.diamond --hosts 2:4 --restarts 10 --out runs/long",
        "diamondc launch my.diamond --hosts 4 --print slurm > job.sh",
        "diamondc launch my.diamond --hosts 4 --engine actors --spares 1",
        "diamondc launch my.diamond --hosts 4 --engine actors --ray auto",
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
    "With --engine actors, replace a member that takes longer for a round. By default, "
    "there is no limit.",
)
@click.option(
    "--restarts",
    type=click.IntRange(min=0),
    default=3,
    show_default=True,
    metavar="N",
    help="Restart all processes from the last checkpoint when one is lost, at most N "
    "times. With --engine actors, replace all N times at most without progress.",
)
@click.option(
    "--rejoin",
    type=click.FloatRange(min=1),
    metavar="SECONDS",
    help="With --hosts MIN:MAX, how long to run with fewer hosts before trying all "
    f"again; by default, {DEFAULT_REJOIN_SECONDS:.0f}.",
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
    "--ray",
    "ray_address",
    metavar="ADDRESS",
    help="With --engine actors, run on the Ray cluster that this machine is a node of: "
    "auto, or HOST:PORT of its head. It needs Ray's token, and the scheme, the data "
    "and the run folder on a file system that all nodes share.",
)
@click.option(
    "--resources",
    callback=_parse_resources,
    metavar="NAME=AMOUNT,...",
    help="With --ray, what to reserve for each host, such as CPU=8,GPU=2; by default, "
    "a CPU for each device, and a GPU too if the cluster has any.",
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
    hosts: tuple[int | None, int],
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
    ray_address: str | None,
    resources: dict[str, float],
    scheduler: str | None,
) -> int:
    """Train in several supervised processes, here or on Ray.

    Each process runs diamondc run on an equal part of the mesh, outermost axes first,
    like a separate host. If one ends, freezes or loses its heartbeat, all are stopped,
    crash.json in the run folder names it, and all restart from the last checkpoint. So
    train.checkpoint limits how many steps are lost: without it, all are. Ctrl-C,
    SIGTERM and SIGHUP save and stop, as with run.

    With --engine actors only the lost process is replaced, while the others go on.

    FILE is a scheme, or a Python script that calls diamond.run, whose own arguments
    follow after --. With a script, --out is the folder of crash.json.
    """
    min_hosts, max_hosts = hosts[0] or hosts[1], hosts[1]
    if rejoin is not None and min_hosts == max_hosts:
        raise SetupError(
            "--rejoin needs a variable number of hosts: add --hosts MIN:MAX, or leave "
            "it out"
        )
    if engine == "mesh":
        given = {"--spares": spares is not None, "--ray": ray_address is not None}
        _refuse(given, "needs --engine actors")
    if ray_address is None:
        _refuse({"--resources": resources}, "needs --ray")
    elastic = None
    if Path(file).suffix == ".py":
        _refuse(
            {"--engine actors": engine == "actors"},
            "needs a .diamond file: bring your own model, loss and data by --plugin",
        )
        _refuse(
            {
                "--hosts MIN:MAX": min_hosts < max_hosts,
                "--set": overrides,
                "--policy": policy,
                "--format": output_format != "text",
                "--overlap": overlap is not None,
                "--resize": resize,
                "--change": change,
                "--tensorboard": tensorboard,
                "--print": scheduler,
            },
            "is only for schemes: pass it to diamond.run in the script",
        )
        folder = Path("runs") / Path(file).stem if out is None else out
        devices_per_host = (devices or max_hosts) // max_hosts
        command = ["script", file, "--arguments", json.dumps(script_arguments)]
    else:
        if script_arguments:
            raise SetupError(f"{file} is a scheme, which takes no arguments")
        site_policy = load_policy(policy)
        scheme, _ = load_scheme(file, overrides, policy=site_policy)
        folder = Path("runs") / scheme.name if out is None else out
        if engine == "actors":
            of_mesh = {
                "--devices": devices,
                "--interface": interface,
                "--overlap": overlap is not None,
                "--policy": policy,
                "--resize": resize,
                "--change": change,
                "--tensorboard": tensorboard,
                "--rejoin": rejoin,
                "--print": scheduler,
            }
            _refuse(of_mesh, "needs the mesh engine")

            from diamond.runtime.cli.launch_actors import launch_actors

            command = ["member", file, "--out", str(folder), *_pass_on((), None)]
            command += ["--patience", str(patience)] if patience else []
            launch_actors(
                scheme,
                [*DIAMONDC, *command],
                sources=[file, *click.get_current_context().meta[PLUGIN_FILES_KEY]],
                folder=folder,
                min_hosts=hosts[0] or 1,
                max_hosts=max_hosts,
                spares=spares or 0,
                heartbeat=heartbeat,
                restarts=restarts,
                ray_address=ray_address,
                resources=resources,
                output_format=output_format,
            )
            return 0
        devices_per_host = devices_per_process(scheme.mesh, max_hosts)
        if min_hosts < max_hosts:
            # These options only work with one size of the mesh.
            fixed = {"--print": scheduler, "--devices": devices, "--overlap": overlap}
            _refuse(
                fixed, f"needs a fixed number of --hosts, not {min_hosts}:{max_hosts}"
            )
            elastic = find_elastic_mesh(scheme, min_hosts, max_hosts)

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

            from diamond.runtime.supervisor.templates import (
                SchedulerJob,
                render_job_file,
            )

            job = SchedulerJob(
                scheme.name, tuple(command[1:]), max_hosts, devices_per_host
            )
            click.echo(render_job_file(scheduler, job), nl=False)
            return 0

    from diamond.runtime.supervisor import ElasticConfig, LaunchConfig, supervise

    if interface is None:
        names = [name for _, name in socket.if_nameindex()]
        loopbacks = [name for name in names if name.startswith("lo")]
        interface = (loopbacks or names)[0]
    supervise(
        LaunchConfig(
            command=[sys.executable, *DIAMONDC, *command],
            num_hosts=max_hosts,
            devices_per_host=devices_per_host,
            folder=folder,
            interface=interface,
            heartbeat=heartbeat,
            patience=patience,
            restarts=restarts,
            membership=ElasticConfig(elastic, rejoin or DEFAULT_REJOIN_SECONDS)
            if elastic
            else None,
        )
    )
    return 0


def _pass_on(overrides: Sequence[str], policy: str | None) -> list[str]:
    """Returns the options about the scheme, for the processes that are started."""
    passed = [part for override in overrides for part in ("--set", override)]
    if policy is not None:
        passed += ["--policy", policy]
    for plugin in click.get_current_context().meta[PLUGIN_FILES_KEY]:
        passed += ["--plugin", plugin]
    return passed


def _refuse(given: Mapping[str, object], reason: str) -> None:
    """Refuses the first option that has a value, for a reason that follows its name."""
    for name, value in given.items():
        if value:
            raise SetupError(f"{name} {reason}")


def _refuse_watching() -> None:
    """Refuses options of the supervisor, which a scheduler's job does not use."""
    context = click.get_current_context()
    for name in ("patience", "restarts"):
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise SetupError(
                f"--{name} is only for processes that launch supervises: leave it out "
                "with --print, and use the scheduler's options for restarts"
            )
