"""`diamondc launch`: trains in several supervised worker processes.

The input is a `.diamond` file (a *scheme*) or a Python script. This module validates
the options and builds the workers' command line. With the default *mesh* engine, all
workers run one SPMD program and `runtime.base.supervisor` restarts them together after
a failure. With the *actors* engine (see `launch_actors`), workers run independent
programs and are replaced individually.
"""

import json
import math
import os
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.needs import Option
from diamond.dsl.support import check_option_support
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.base.processes.elastic import ElasticMesh, find_elastic_mesh
from diamond.runtime.base.processes.layout import count_local_devices
from diamond.runtime.base.storage.bucket_paths import show_urls
from diamond.runtime.cli import options
from diamond.runtime.cli.launch_options import DIAMONDC_ARGS, HostRange, LaunchOptions
from diamond.runtime.cli.output import print_note
from diamond.runtime.cli.plugin import PLUGIN_FILES_KEY, plugins
from diamond.runtime.cli.scheme import load_policy, load_scheme
from diamond.runtime.core.training.options import check_options
from diamond.runtime.core.training.saving import fresh_start
from diamond.runtime.failures import SetupError

TRAINING_FLAGS = (
    "--overlap",
    "--resize",
    "--change",
    "--branch-from",
    "--tensorboard",
    "--profile",
)
SCHEDULERS = ("slurm", "mpi", "k8s")
DEFAULT_REJOIN_SECONDS = 300.0


def _parse_hosts(
    context: click.Context, parameter: click.Parameter, value: str
) -> HostRange:
    """Click callback that parses `N` or `MIN:MAX`."""
    min_text, colon, max_text = value.partition(":")
    if not colon:
        max_text = min_text
    if not (min_text.isdecimal() and max_text.isdecimal()):
        raise click.BadParameter(f"{value!r} is not of the form N or MIN:MAX")
    min_hosts, max_hosts = int(min_text), int(max_text)
    if min_hosts > max_hosts:
        raise click.BadParameter(f"in {value!r}, MIN is larger than MAX")
    if min_hosts < 1:
        raise click.BadParameter(f"{value!r} must be at least 1")
    return HostRange(min_hosts if colon else None, max_hosts)


def _parse_resources(
    context: click.Context, parameter: click.Parameter, value: str | None
) -> dict[str, float] | None:
    """Click callback that parses `CPU=8,GPU=2` to Ray resources, or None if empty."""
    if not value:
        return None
    resources = {}
    for assignment in value.split(","):
        name, _, text = assignment.strip().partition("=")
        try:
            amount = float(text)
        except ValueError:
            amount = math.nan
        # NaN fails the comparison, which also rejects unparsable amounts.
        if not name or not 0 <= amount < math.inf:
            raise click.BadParameter(f"{assignment!r} is not of the form NAME=AMOUNT")
        # Ray only supports fractional amounts below 1.
        if amount > 1 and not amount.is_integer():
            raise click.BadParameter(
                f"in {assignment!r}, an amount above 1 must be an integer"
            )
        resources[name.upper() if name in ("cpu", "gpu", "tpu") else name] = amount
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
    help="Processes to start, each with an equal part of the mesh. For a scheme, "
    "MIN:MAX starts MAX, continues with fewer if one is lost, and later retries with "
    "all.",
)
@options.out_anywhere
@options.data_root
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
@options.fresh
@options.branch_from
@options.tensorboard
@options.profile
@click.option(
    "--patience",
    "patience_seconds",
    type=click.FloatRange(min=1),
    metavar="SECONDS",
    help="Restart if no process finishes a step for this long, including compilation. "
    "With `--engine actors`, replace a worker that takes longer for a round. With "
    "--print, the job exits instead. By default, there is no limit.",
)
@click.option(
    "--restarts",
    "max_restarts",
    type=click.IntRange(min=0),
    default=options.DEFAULT_RESTARTS,
    show_default=True,
    metavar="N",
    help="Restart all processes from the last checkpoint when one is lost, at most N "
    "times. With `--engine actors`, limit consecutive replacements without progress to "
    "N per process.",
)
@click.option(
    "--rejoin",
    "rejoin_seconds",
    type=click.FloatRange(min=1),
    metavar="SECONDS",
    help="With --hosts MIN:MAX, how long to run with fewer processes before trying all "
    f"again; by default, {DEFAULT_REJOIN_SECONDS:.0f}.",
)
@click.option(
    "--engine",
    type=click.Choice(["mesh", "actors"]),
    default="mesh",
    show_default=True,
    help="`mesh` runs one program over all processes, which restart together. `actors` "
    "runs a separate program for each replica or pipeline stage of the outermost axis, "
    "so that replicas train on if one is lost.",
)
@click.option(
    "--spares",
    "num_spares",
    type=click.IntRange(min=0),
    metavar="N",
    help="With `--engine actors`, the number of standby processes that replace lost "
    "workers.",
)
@click.option(
    "--ray",
    "ray_address",
    metavar="ADDRESS",
    help="With `--engine actors`, run on this machine's Ray cluster: "
    "auto, or HOST:PORT of its head. It needs Ray's token, and the scheme, the data "
    "and the run directory on a file system that all nodes share.",
)
@click.option(
    "--resources",
    callback=_parse_resources,
    metavar="NAME=AMOUNT,...",
    help="With --ray, the resources to reserve for each process, such as CPU=8,GPU=2; "
    "by default, a CPU for each device, and a GPU or TPU too if the cluster has any.",
)
@click.option(
    "--print",
    "scheduler",
    type=click.Choice(SCHEDULERS),
    help="Print a job file for a scheduler instead of starting processes.",
)
def launch(**values: Any) -> None:
    """Train in several fault-tolerant processes, locally or on Ray.

    Each process does the work of `diamondc run` on an equal part of the mesh, outermost
    axes first, like a separate host. If one exits, hangs or misses its heartbeat, all
    restart from the last checkpoint, and crash.json in the run directory has the cause.
    Ctrl-C saves and stops, as with `run`.

    With `--engine actors`, only the lost process is replaced. If the processes are
    replicas, the others train on meanwhile. If --hosts counts the stages of a pipeline,
    in all its replicas, each process is one stage. All then wait for a lost one, and
    return to the last checkpoint.

    FILE is a scheme, or a Python script that calls `diamond.run`, whose own arguments
    follow after `--`. With a script, --out is the directory of crash.json.

    The processes share their files and trust their network. For machines that share
    only the internet, use `diamondc serve`.
    """
    plugin_files = click.get_current_context().meta[PLUGIN_FILES_KEY]
    args = LaunchOptions(plugin_files=plugin_files, **values)
    if not args.is_elastic:
        advice = "add --hosts MIN:MAX, or remove it"
        args.reject("--rejoin", reason=f"needs a variable number of hosts: {advice}")
    if args.ray_address is None:
        args.reject("--resources", reason="needs --ray")
    if Path(args.file).suffix == ".py":
        _launch_script(args)
        return
    if args.script_arguments:
        raise SetupError(f"{args.file} is a scheme, which takes no arguments")

    # Load the scheme here so that its errors appear once, before any worker starts.
    scheme, source_map = load_scheme(
        args.file, args.overrides, policy=load_policy(args.policy_file)
    )
    run_dir = args.out or Path("runs") / scheme.name
    if find_regime(scheme.model).is_on_host:
        # These workers compute on CPUs, so they need no GPU each.
        os.environ.setdefault("JAX_PLATFORMS", "cpu")
    if args.engine == "actors":
        from diamond.runtime.cli.launch_actors import launch_actors

        launch_actors(scheme, run_dir, args)
    else:
        _launch_mesh(scheme, (source_map.file, *source_map.bases), run_dir, args)


def _launch_script(args: LaunchOptions) -> None:
    """Supervises one `diamondc script` worker per host."""
    given = [Option.SCRIPT, *options.list_given_options()]
    check_option_support(given, args.engine, SetupError)
    if args.is_elastic:
        raise SetupError(
            "--hosts MIN:MAX is only for schemes, whose mesh it can resize: after a "
            "loss, launch the script again with fewer --hosts"
        )
    reason = "is only for schemes: pass it to diamond.run in the script"
    if args.output_format != "text":
        args.reject("--format", reason=reason)
    flags = ("--set", "--policy", "--data-root", *TRAINING_FLAGS, "--fresh", "--print")
    args.reject(*flags, reason=reason)
    args.reject("--plugin", reason="is only for schemes: import the file in the script")
    num_hosts = args.hosts.maximum
    run_dir = args.out or Path("runs") / Path(args.file).stem
    # JSON keeps the script's arguments apart from the worker's options.
    command = ["script", args.file, "--arguments", json.dumps(args.script_arguments)]
    _supervise_workers(
        command, run_dir, (args.num_devices or num_hosts) // num_hosts, args
    )


def _launch_mesh(
    scheme: Scheme, sources: Sequence[Source], run_dir: Path, args: LaunchOptions
) -> None:
    """Supervises one `diamondc run` worker per host, or prints a job file for them."""
    check_option_support(options.list_given_options(), "mesh", SetupError)
    min_hosts, max_hosts = args.hosts
    devices_per_host = count_local_devices(scheme.mesh, max_hosts)
    elastic_mesh = None
    if min_hosts and args.is_elastic:
        reason = f"needs a fixed number of --hosts, not {min_hosts}:{max_hosts}"
        args.reject("--print", "--devices", reason=reason)
        if args.overlap:  # `--no-overlap` works with any number of hosts.
            args.reject("--overlap", reason=reason)
        # This imports JAX, which `--help` does without.
        from diamond.runtime.core.checkpoints.compatibility import list_reshardable_axes

        reshardable = list_reshardable_axes(scheme)
        elastic_mesh = find_elastic_mesh(scheme, min_hosts, max_hosts, reshardable)
    elif args.num_devices:
        check_options(scheme, None, args.num_devices, max_hosts)
        devices_per_host = args.num_devices // max_hosts

    forwarded = args.to_arguments(
        "--devices", "--set", "--policy", "--plugin", "--format", *TRAINING_FLAGS
    )
    forwarded += args.to_arguments("--data-root")
    arguments = [args.file, "--out", show_urls(run_dir), *forwarded]
    if args.scheduler is None:
        # The workers do not get --fresh, since they must resume when they restart.
        if args.fresh:
            fresh_start.set_run_aside(run_dir, print_note, branch_from=args.branch_from)
        with (
            fresh_start.advise_on_fresh_start(run_dir, is_fresh=args.fresh),
            tempfile.TemporaryDirectory(prefix="diamondc-") as folder,
        ):
            # A worker that restarts must not take up what was edited meanwhile.
            texts = {os.path.realpath(each.name): each.text for each in sources}
            texts_file = Path(folder, "texts.json")
            texts_file.write_text(json.dumps(texts), encoding="utf-8")
            arguments += ["--texts", str(texts_file)]
            _supervise_workers(
                ["run", *arguments], run_dir, devices_per_host, args, elastic_mesh
            )
        return

    from diamond.runtime.base.run_storage import find_run_storage
    from diamond.runtime.base.supervisor.templates import TEMPLATES, SchedulerJob

    reason = (
        "is only for processes that launch supervises: omit it with --print, and use "
        "the scheduler's options for restarts"
    )
    args.reject("--restarts", reason=reason)
    args.reject(
        "--fresh", reason="would undo the job's progress at each restart: omit it"
    )
    # The supervisor normally takes care of these, but a scheduled job runs without it.
    arguments += args.to_arguments("--interface", "--heartbeat", "--patience")
    job = SchedulerJob(scheme.name, tuple(arguments), max_hosts, devices_per_host)
    job = replace(job, needs_shared_disk=find_run_storage(run_dir).is_shared)
    click.echo(TEMPLATES[args.scheduler](job), nl=False)


def _supervise_workers(
    command: list[str],
    run_dir: Path,
    devices_per_host: int,
    args: LaunchOptions,
    elastic_mesh: ElasticMesh | None = None,
) -> None:
    """Runs `diamondc *command` in local workers, restarting them after failures."""
    from diamond.runtime.base.supervisor import ElasticConfig, LaunchConfig, supervise

    rejoin_seconds = args.rejoin_seconds or DEFAULT_REJOIN_SECONDS
    config = LaunchConfig(
        command=[sys.executable, *DIAMONDC_ARGS, *command],
        num_hosts=args.hosts.maximum,
        devices_per_host=devices_per_host,
        run_dir=run_dir,
        interface=args.interface,
        heartbeat_timeout=args.heartbeat_timeout,
        stall_timeout=args.patience_seconds,
        max_restarts=args.max_restarts,
        elastic=ElasticConfig(elastic_mesh, rejoin_seconds) if elastic_mesh else None,
    )
    supervise(config)
