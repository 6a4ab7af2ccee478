"""`diamondc run`: trains a `.diamond` file (a *scheme*) in the current process.

The command loads the scheme, joins the other processes if there are any, and hands over
to `runtime.assembly`. It is also the worker that `diamondc launch` starts. The order
matters: the scheme is checked before the slow JAX import, and the cluster is joined
before JAX initializes its devices.
"""

import contextlib
import json
import sys
from pathlib import Path
from typing import Any

import click

from diamond.dsl.support import check_option_support
from diamond.dsl.vocabulary.site_data import Descriptions
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.storage.visibility import is_listed
from diamond.runtime.cli import options
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.guard import exit_with_failure
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.cli.process import ProcessOptions, process_options
from diamond.runtime.cli.result import print_result
from diamond.runtime.cli.scheme import key_by_ledger, load_policy, load_scheme
from diamond.runtime.cli.site_data import site_data
from diamond.runtime.failures import SetupError
from diamond.runtime.gpus import claim_gpu_memory


class _EngineChoice(click.Choice):  # type: ignore[type-arg]  # Generic since click 8.2.
    """The type of `--engine`, which names the command for the third engine."""

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> Any:
        if value == "actors":
            self.fail("use `diamondc launch --engine actors`", param, ctx)
        return super().convert(value, param, ctx)


@click.command(
    epilog=options.format_examples(
        "diamondc new digits && diamondc run digits",
        "diamondc run --fresh",
        "diamondc run my.diamond --out runs/small --set train.steps=100",
        "diamondc run my.diamond --format json | jq .metrics",
    )
)
@options.scheme_file
@options.out_anywhere
@options.data_root
@click.option(
    "--engine",
    type=_EngineChoice(["mesh", "reference"]),
    default="mesh",
    show_default=True,
    help="mesh runs the compiled program; reference runs the equations in plain NumPy, "
    "on one device.",
)
@options.devices
@options.overrides
@options.policy
@site_data
@plugins
@options.output_format
@process_options
@click.option(
    "--patience",
    "patience_seconds",
    type=click.FloatRange(min=1),
    metavar="SECONDS",
    help="Exit with code 75 if no step finishes for this long, including compilation, "
    "evaluation and saving. A process that hangs in a collective still sends "
    "heartbeats, and would keep a scheduler's allocation. By default, there is no "
    "limit.",
)
@options.overlap
@options.resize
@options.change
@options.fresh
@options.branch_from
@options.tensorboard
@options.profile
# `launch` gives its workers the texts of the scheme and its bases as it has read them.
@click.option("--texts", "texts_file", type=click.Path(path_type=Path), hidden=True)
def run(
    file: str,
    out: Path | None,
    data_root: str | None,
    engine: str,
    num_devices: int | None,
    overrides: tuple[str, ...],
    policy_file: str | None,
    descriptions: Descriptions | None,
    output_format: str,
    patience_seconds: float | None,
    overlap: bool | None,
    resize: bool,
    change: bool,
    fresh: bool,
    branch_from: str | None,
    tensorboard: bool,
    profile: bool,
    texts_file: Path | None = None,
    **process_values: Any,
) -> None:
    """Train a scheme, or continue an earlier run.

    FILE is a scheme, or a folder with one scheme; by default, the current folder. The
    run first says what it trains, on which devices, and what it only simulates.

    The state is saved at the end, and every ten minutes or `train.checkpoint` steps.
    The same command continues from the last checkpoint, bit for bit on equally many CPU
    cores. Ctrl-C, SIGTERM, SIGHUP (a closed terminal) and SIGUSR1 save and stop, with
    an exit code of 128 plus the signal's number. Another signal exits immediately,
    unless it follows within a second.

    Several processes train one scheme if each has --coordinator, --num-processes and
    --process-id, or if a scheduler has started them. They share the run directory, and
    the first one reports the progress.

    To have processes started and restarted for you, use `diamondc launch`. For machines
    that share only the internet, use `diamondc serve`.
    """
    process = ProcessOptions(**process_values)
    with process.report_to_supervisor() as heartbeat, contextlib.ExitStack() as stack:
        check_option_support(options.list_given_options(), engine, SetupError)
        # The first process prints the warnings for all, unless `launch` already has.
        is_quiet = bool(process.process_id) or process.supervisor_pid is not None
        policy = load_policy(policy_file)
        policies = key_by_ledger(policy, policy_file)
        texts = json.loads(texts_file.read_bytes()) if texts_file else None
        scheme, source_map = load_scheme(
            file, overrides, quiet=is_quiet, policy=policy, texts=texts
        )
        run_dir = out or Path("runs") / scheme.name
        # Resolving a directory before rank 0 creates it would hide it from this host.
        real_dir = run_dir.resolve() if is_listed(run_dir) else run_dir
        claim_gpu_memory()
        peers = process.join(f"{scheme.name} in {real_dir.name}", heartbeat)
        if patience_seconds is not None:
            stack.enter_context(heartbeat.watch(patience_seconds, exit_with_failure))

        with freeze_imports():
            from diamond.runtime.assembly.overview import describe_run
            from diamond.runtime.assembly.run import run_session
            from diamond.runtime.assembly.run_storage import open_origin, open_root
            from diamond.runtime.assembly.session import open_session
            from diamond.runtime.base.console.progress import NoProgress
            from diamond.runtime.base.console.progress_bar import open_progress
            from diamond.runtime.base.processes.peers import fail_together
            from diamond.runtime.core.training.period_log import read_wire_bytes
            from diamond.runtime.core.training.saving import fresh_start
            from diamond.runtime.tools.monitoring.tensorboard import (
                tensorboard as open_tensorboard,
            )

        # Every process writes heartbeats, but only rank 0 shows a progress bar.
        heartbeat.progress = NoProgress() if peers.rank else open_progress(sys.stderr)
        if fresh:
            fresh_start.set_run_aside(
                run_dir,
                heartbeat.note,
                num_processes=peers.num_processes,
                branch_from=branch_from,
            )
        with fail_together(peers):
            root = open_root(data_root or Path(file).parent, scheme, heartbeat.note)
            checkpoint, origin = open_origin(branch_from, run_dir, heartbeat.note)
        advice = fresh_start.advise_on_fresh_start(run_dir, is_fresh=fresh)
        with source_map.locate_errors(), advice:
            session = open_session(
                scheme,
                root,
                engine=engine,
                num_devices=num_devices,
                peers=peers,
                overlap=overlap,
                note=heartbeat.note,
                run_dir=origin,
                resumes=(run_dir, checkpoint),
                policies=[*policies.values()],
                descriptions=descriptions,
            )
            for line in describe_run(session):
                heartbeat.note(line)
            log = open_tensorboard(run_dir / "tensorboard") if tensorboard else None
            result = run_session(
                session,
                run_dir,
                heartbeat,
                may_resize=resize,
                may_change=change,
                log=log,
                policies=policies,
                profile=profile,
                branch_from=checkpoint,
            )
        trained, run_dir = None, result.checkpoint.parent.parent
        if not session.regime.has_gradients:
            from diamond.runtime.inference.sums import read_fitted

            trained = read_fitted(session, result)
        if peers.rank != 0:
            return
        metrics = RunDirectory(run_dir).metrics
        wire_bytes = read_wire_bytes(session.plan, metrics)
        print_result(
            scheme.name,
            result,
            wire_bytes,
            output_format,
            trained=trained,
            uncounted=sorted(session.plan.partitioned_axes),
        )
