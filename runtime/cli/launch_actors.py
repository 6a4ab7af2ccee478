"""Implements `diamondc launch --engine actors`.

Each replica along the outermost mesh axis, a *member*, trains in a separate process
with a separate JAX program (an *island*). This process coordinates their exchanges, so
training continues if a member is lost. The stages of a pipeline can be members too. A
*transport* starts the members and carries their messages, using either local
subprocesses or a Ray cluster.
"""

import importlib.util
import os
import sys
from contextlib import AbstractContextManager
from pathlib import Path

from diamond.dsl.emit import emit_scheme
from diamond.dsl.needs import Option
from diamond.dsl.support import check_option_support, choose_replica_runner
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline, find_hosted_pipeline
from diamond.dsl.vocabulary.queries.members import count_member_devices
from diamond.dsl.vocabulary.queries.selection import keep_best_of_stop
from diamond.runtime.actors.check import check_host_count
from diamond.runtime.actors.launch import launch_islands
from diamond.runtime.actors.transports.interface import Transport
from diamond.runtime.actors.transports.processes import ProcessTransport
from diamond.runtime.assembly.run_storage import open_root
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.console.progress_bar import open_progress
from diamond.runtime.base.run_storage import find_run_storage
from diamond.runtime.base.storage import lock
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.base.system.plugin_errors import is_module_name
from diamond.runtime.cli.launch_options import DIAMONDC_ARGS, LaunchOptions
from diamond.runtime.cli.options import list_given_options
from diamond.runtime.cli.result import print_result
from diamond.runtime.core.training.saving import fresh_start
from diamond.runtime.devices import check_tpus_unshared
from diamond.runtime.failures import SetupError
from diamond.runtime.gpus import check_member_fits
from diamond.runtime.tools.monitoring.tensorboard import tensorboard
from diamond.runtime.upgrade.runs import Origin, read_origin


def launch_actors(scheme: Scheme, run_dir: Path, args: LaunchOptions) -> None:
    """Trains until the run completes, then prints a summary to stdout.

    Args:
        scheme: Validated training configuration, with `--set` overrides applied.
        run_dir: Run directory for checkpoints and logs.
        args: Parsed command line.

    Raises:
        SetupError: If `--hosts` counts neither replicas nor stages, an option is
            unsupported, or `--ray` is given but Ray is not installed.
    """
    hosted = _find_stages(scheme, args.hosts.maximum)
    runner = "stages" if hosted else choose_replica_runner(scheme)
    check_option_support(_list_options(run_dir, args), runner, SetupError)
    progress = open_progress(sys.stderr)
    # Stages are planned from this scheme, and not from that of a session.
    find_run_storage(run_dir).refresh()
    origin = Origin() if args.fresh else read_origin(run_dir)
    scheme = keep_best_of_stop(origin.restate(scheme, progress.note))
    hosted = hosted and find_hosted_pipeline(scheme)
    root = open_root(args.data_root or Path(args.file).parent, scheme, progress.note)
    transport = _make_transport(scheme, hosted, root, run_dir, args, progress)
    has_tls = os.environ.get("RAY_USE_TLS", "").lower() in ("1", "true")
    if args.fresh:
        fresh_start.set_run_aside(run_dir, progress.note, branch_from=args.branch_from)
    with fresh_start.advise_on_fresh_start(run_dir, is_fresh=args.fresh):
        result, counts, wire_bytes = launch_islands(
            scheme,
            transport,
            progress,
            root=root,
            run_dir=run_dir,
            min_members=args.hosts.minimum or 1,
            num_spares=args.num_spares or 0,
            max_restarts=args.max_restarts,
            log=tensorboard(run_dir / "tensorboard") if args.tensorboard else None,
            hosted=hosted,
            may_change=args.change,
            branch_from=args.branch_from,
            is_unencrypted=args.ray_address is not None and not has_tls,
        )
    print_result(scheme.name, result, wire_bytes, args.output_format, counts)


def _list_options(run_dir: Path, args: LaunchOptions) -> list[Option]:
    """Returns what the command line asks for that not every engine may support."""
    is_in_bucket = bool(find_run_storage(run_dir).url)
    is_wanted = {
        Option.ELASTIC: args.is_elastic,
        Option.BUCKET: is_in_bucket,
        Option.RAY_BUCKET: is_in_bucket and args.ray_address is not None,
    }
    return [*list_given_options(), *filter(is_wanted.get, is_wanted)]


def _find_stages(scheme: Scheme, num_hosts: int) -> HostedPipeline | None:
    """Returns the pipeline whose stages `--hosts` counts, or None for replicas.

    Raises:
        SetupError: If it counts neither.
    """
    hosted = find_hosted_pipeline(scheme)
    if hosted is not None and num_hosts == hosted.num_hosts:
        return hosted
    check_host_count(scheme, num_hosts, "with --engine actors ")
    return None


def _make_transport(
    scheme: Scheme,
    hosted: HostedPipeline | None,
    root: Path,
    run_dir: Path,
    args: LaunchOptions,
    progress: Progress,
) -> AbstractContextManager[Transport]:
    """Returns a transport that starts `diamondc member`, locally or on Ray."""
    num_devices = hosted.num_host_devices if hosted else count_member_devices(scheme)
    # A member takes only the directory of this file, which need not exist.
    file = str(root / Path(args.file).name)
    arguments = [*DIAMONDC_ARGS, "member", file, "--out", str(run_dir)]
    # Pass the scheme as text, with overrides applied. The file might be edited before a
    # replacement member starts.
    arguments += [
        *args.to_arguments("--plugin", "--patience", "--profile"),
        "--scheme",
        emit_scheme(scheme),
        *(["--stage"] if hosted else []),
    ]
    if args.ray_address is None:
        count = args.hosts.maximum + (args.num_spares or 0)
        check_tpus_unshared(count)
        check_member_fits(num_devices)
        return ProcessTransport(arguments, num_devices, args.heartbeat_timeout, count)
    if importlib.util.find_spec("ray") is None:
        raise SetupError(
            f"--ray needs Ray: install it with `{format_extra_command('ray')}`"
        )
    from diamond.runtime.actors.transports.ray_actors import RayTransport

    plugin_files = [x for x in args.plugin_files if not is_module_name(x)]
    return RayTransport(
        arguments,
        num_devices,
        args.heartbeat_timeout,
        address=args.ray_address,
        resources=args.resources or {},
        # Every node must see these files. The lock file identifies this process,
        # which distinguishes a shared directory from a mere copy.
        shared=[*map(Path, (args.file, *plugin_files)), run_dir / lock.RUN_LOCK],
        note=progress.note,
    )
