"""`diamondc doctor`: tests Diamond on the devices at hand.

The command joins other processes as `diamondc run` does, or starts them through the
supervisor of `diamondc launch`. The checks themselves are in `runtime.tools.doctor`.
"""

import math
import os
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary import Axis
from diamond.runtime.cli import options
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.guard import exit_with_failure
from diamond.runtime.cli.output import print_json
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.cli.process import ProcessOptions, process_options
from diamond.runtime.cli.project import find_scheme
from diamond.runtime.cli.scheme import load_scheme
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.gpus import claim_gpu_memory, count_local_gpus


@click.command(
    epilog=options.format_examples(
        "diamondc doctor > report.txt",
        "diamondc doctor --hosts 2",
        "srun --nodes 2 --ntasks-per-node 1 --gpus-per-node 8 diamondc doctor",
        "diamondc doctor my.diamond --only collectives",
    )
)
@click.argument("file", type=click.Path(), required=False)
@click.option(
    "--hosts",
    "num_hosts",
    type=click.IntRange(min=1),
    metavar="N",
    help="Processes to start on this machine, as launch does.",
)
@click.option(
    "--devices",
    "num_devices",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of devices in all processes together; by default, all of them. A CPU "
    "has four virtual ones, or two in each of several processes.",
)
@click.option(
    "--only",
    "names",
    metavar="CHECK",
    multiple=True,
    help="Run only this check, such as collectives or attention. May be repeated.",
)
@click.option(
    "--out",
    type=options.LocalPath(file_okay=False),
    default=".",
    metavar="DIR",
    help="A directory that all hosts share, for a checkpoint that is deleted again; by "
    "default, the current one.",
)
@click.option(
    "--patience",
    type=click.FloatRange(min=1),
    default=300,
    show_default=True,
    metavar="SECONDS",
    help="Time after which a check counts as hung, and the remaining ones are skipped.",
)
@plugins
@options.output_format
@process_options
def doctor(
    file: str | None,
    num_hosts: int | None,
    num_devices: int | None,
    names: tuple[str, ...],
    out: Path,
    patience: float,
    output_format: str,
    **process_values: Any,
) -> None:
    """Test this machine's or cluster's devices, and time them.

    The command lists versions and devices. It tests and times matrix products, also in
    eight bits, and five kinds of collectives, both inside hosts and between them. With
    FILE, it takes the axes of that scheme's mesh instead. The times become a `hardware`
    block to paste into a scheme, so the machines should be idle.

    It then trains tiny schemes for four steps, and compares each with the reference
    engine on the CPU. They cover replicas, sharding, stages, codecs, LoRA, attention
    and checkpoints. The exit code is 3 if a check fails. If one hangs on several
    consumer GPUs, try it again with `NCCL_P2P_DISABLE=1`.

    The report goes to stdout, and can be attached to a bug report. Secrets from the
    environment, names of the user and the hosts, paths and addresses are replaced in
    it, also within error messages. That does not hold for what goes to stderr.

    Under a scheduler, the processes find each other as those of `diamondc run` do.
    """
    process = ProcessOptions(**process_values)
    is_quiet = bool(process.process_id) or process.supervisor_pid is not None
    axes = _read_mesh(find_scheme(file), is_quiet) if file else ()
    if axes:
        if num_devices not in (None, size := math.prod(axis.size for axis in axes)):
            raise SetupError(f"the mesh of {file} has {size} devices: omit --devices")
        num_devices = size
    if num_hosts and process.supervisor_pid is None:
        share = max((num_devices or count_local_gpus()) // num_hosts, 1)
        # The supervisor's record of a crash is not kept, since it also prints it.
        with tempfile.TemporaryDirectory(prefix="diamondc-") as folder:
            process.start_copies(num_hosts, share, Path(folder), max_restarts=0)
        return

    with process.report_to_supervisor() as heartbeat:
        claim_gpu_memory()
        # This is asked first, since joining leads descriptor 2 to a log.
        has_one_output = os.path.sameopenfile(1, 2)
        peers = process.join("the doctor", heartbeat)
        with freeze_imports():
            from diamond.runtime.base.console.progress import NoProgress
            from diamond.runtime.base.console.progress_bar import open_progress
            from diamond.runtime.tools.doctor.examination import CHECKS, Examination

        if unknown := set(names) - set(CHECKS):
            raise SetupError(
                f"there is no check `{min(unknown)}`: use {join_words(CHECKS)}"
            )
        if num_devices and num_devices % peers.num_processes:
            raise SetupError(
                f"{peers.num_processes} processes cannot have equal parts of "
                f"{num_devices} devices: change one of the numbers"
            )
        writes_text = peers.rank == 0 and output_format != "json"
        # In one place with the report, the progress would cut into its unfinished line.
        is_silent = peers.rank or (writes_text and has_one_output)
        progress = NoProgress() if is_silent else open_progress(sys.stderr)

        def write(text: str) -> None:
            if writes_text:
                click.echo(text, nl=False)  # This also flushes.

        examination = Examination(peers, progress, patience, write)
        try:
            report = examination.run(names or CHECKS, num_devices, axes, out)
        finally:
            progress.stop()
        skipped = [f"{name} (skipped)" for name in names if report.has_skipped(name)]
        failures = [*report.failures, *skipped]
        if peers.rank == 0 and output_format == "json":
            print_json({"passed": not failures, **asdict(report)})
        # A supervisor would kill process 0 as soon as another has exited with an error.
        peers.all_gather(None)
        if not failures:
            return
        failure = RunError(f"these checks have failed: {', '.join(failures)}")
        has_hung = any(each.verdict == "hung" for each in report.checks.values())
        if has_hung and peers.num_processes == 1:
            # At a normal exit, JAX would wait for the devices. Several processes never
            # exit in that way after a failure.
            exit_with_failure(failure)
        raise failure


def _read_mesh(file: str, is_quiet: bool) -> tuple[Axis, ...]:
    """Returns a scheme's mesh, even if the scheme still has an `auto` for `plan`."""
    from diamond.dsl import holes
    from diamond.dsl.check.checker import read_unchecked
    from diamond.dsl.load import parse_with_overrides
    from diamond.dsl.syntax.source_file import read_source

    source = read_source(file)
    if not holes.find_holes(source):
        return load_scheme(file, (), quiet=is_quiet)[0].mesh
    # `plan` needs the links that this command measures, so it comes second.
    holes.check_fillable(source)
    return read_unchecked(parse_with_overrides(source, ()).file)[0].mesh
