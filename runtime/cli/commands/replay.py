"""`diamondc replay`: reproduces a run of the actors engine from its event log.

With `launch --engine actors`, replicas (*members*) train in independent processes, so
the result depends on timing and failures. The event log records this ordering. Replay
follows it in a single process with the compiled steps, which must match bit for bit,
and with the *reference engine*, an independent NumPy implementation.
"""

import math
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.failures import RunError

# Allowed deviation from the reference engine (see docs/explanation/fidelity.md).
TOLERANCES = {"fp64": 1e-10, "fp32": 1e-5, "bf16": 2e-3}


@click.command(
    epilog=options.format_examples(
        "diamondc replay runs/sites", "diamondc replay runs/sites --engine reference"
    )
)
@options.one_run(options.LocalPath(exists=True, file_okay=False))
@click.option(
    "--engine",
    type=click.Choice(["actors", "reference", "both"]),
    default="both",
    show_default=True,
    help="actors reruns the compiled steps; reference evaluates the equations in "
    "NumPy.",
)
@plugins
def replay(run: Path, engine: str) -> None:
    """Reproduce an earlier run of the actor engine.

    A run of `launch --engine actors` depends on when workers were late, lost or
    replaced. This command repeats the logged events in one process. The run must not
    have been resumed from a checkpoint. On CPUs, the replay needs as many cores as the
    run had. On GPUs, both need XLA's flag for deterministic kernels.

    Exits with 3 if the compiled steps do not reproduce the last checkpoint exactly, or
    if the reference engine disagrees in fp64. In lower precisions, even correct runs
    drift apart, so the command only reports how long they agree.
    """
    from diamond.dsl.vocabulary.queries.members import count_member_devices
    from diamond.runtime.actors.job import Job
    from diamond.runtime.actors.journal import read_events
    from diamond.runtime.actors.replay import (
        replay_compiled,
        replay_reference,
        select_last_launch,
    )
    from diamond.runtime.actors.roles import compile_member
    from diamond.runtime.assembly.session import open_session
    from diamond.runtime.base.console.progress_bar import open_progress
    from diamond.runtime.base.storage.run_layout import EVENTS_FILE, RunDirectory
    from diamond.runtime.core.checkpoints.compatibility import check_identity
    from diamond.runtime.core.training.saving.run_store import WAY_OUT
    from diamond.runtime.devices import prepare_devices
    from diamond.runtime.upgrade.former_words import load_former

    # A run on a mesh has no events, which `select_last_launch` then says.
    is_on_mesh = RunDirectory(run).metrics.exists() and not (run / EVENTS_FILE).exists()
    events = select_last_launch([] if is_on_mesh else read_events(RunDirectory(run)))
    # The first event records the scheme's text and the directory of its data.
    scheme = load_former(events[0]["scheme"], f"{run}/scheme")
    precision = scheme.train.precision
    # All members share one set of devices, so the outermost axis needs none.
    num_devices = 1 if engine == "reference" else count_member_devices(scheme)
    devices = prepare_devices(num_devices, precision=precision)
    session = open_session(scheme, Path(events[0]["root"]), engine=None, run_dir=run)
    job = Job(session, RunDirectory(run))
    # The data may have changed since the run.
    if saved := job.store.read_meta(job.store.checkpoints.latest_step()):
        check_identity(saved, job.store.meta | {"way_out": WAY_OUT})
    event_counts = Counter(e["event"] for e in events)
    progress = open_progress(sys.stderr)
    unit = "updates" if job.has_server else "rounds"
    click.echo(
        f"{scheme.name}: {event_counts['met']:,} {unit}, "
        f"{event_counts['lost']} lost, {event_counts['joined']} joined"
    )
    if engine != "reference":
        with progress.show_activity("replaying the compiled steps"):
            mismatches = replay_compiled(job, events, compile_member(job, devices))
        if mismatches:
            raise RunError(
                f"{len(mismatches)} arrays of the last checkpoint differ, such as "
                f"{mismatches[0]}; exact replay requires the same device type and "
                "library versions, on CPUs the same number of cores, and on GPUs, for "
                "both the run and the replay, "
                "XLA_FLAGS=--xla_gpu_exclude_nondeterministic_ops=true"
            )
        click.echo("  actors     the last checkpoint is equal bit for bit")
    if engine != "actors":
        with progress.show_activity("replaying with the reference engine"):
            loss_errors, param_error = replay_reference(job, events)
        _report_drift(loss_errors, param_error, precision)


def _report_drift(
    loss_errors: Sequence[tuple[int, float]], param_error: float, precision: str
) -> None:
    """Prints how far the reference engine deviates, and raises if that is too far."""
    tolerance = TOLERANCES[precision]
    # Unlike `error > tolerance`, this comparison also catches NaN.
    bad_steps = [step for step, error in loss_errors if not error <= tolerance]
    extent = f"before step {bad_steps[0]:,}" if bad_steps else "at every step"
    click.echo(
        f"  reference  losses agree within {tolerance:g} {extent}; the last "
        f"parameters differ by {param_error:.1e}"
    )
    has_drifted = precision == "fp64" and (bad_steps or param_error > tolerance)
    if has_drifted or math.isnan(param_error):
        raise RunError("the run does not match the reference engine")
