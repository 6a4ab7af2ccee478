"""`diamondc replay`."""

import math
import sys
from collections import Counter
from pathlib import Path

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.failures import RunError

# Those of docs/fidelity.md.
TOLERANCES = {"fp64": 1e-10, "fp32": 1e-5, "bf16": 2e-3}


@click.command(
    epilog=options.format_examples(
        "diamondc replay runs/sites", "diamondc replay runs/sites --engine reference"
    ),
)
@click.argument("run", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option(
    "--engine",
    type=click.Choice(["actors", "reference", "both"]),
    default="both",
    show_default=True,
    help="actors takes the same compiled steps again; reference follows the equations "
    "in NumPy.",
)
@plugins
def replay(run: Path, engine: str) -> int:
    """Train again as the members of an earlier run did.

    A run of launch --engine actors depends on who was late or lost, and when. Its log
    has that, and this command follows it in one process, with all losses and newcomers.
    The run must not have gone on from a checkpoint.

    It exits with 3 if the compiled steps do not end at the same bits, or if the
    reference engine differs in fp64. In lower precisions two correct runs drift apart,
    so it says up to which step they agree.
    """
    from diamond.dsl.load import load_text
    from diamond.runtime.bar import open_progress
    from diamond.runtime.devices import prepare_devices
    from diamond.runtime.islands import replay as replays
    from diamond.runtime.islands.job import Job
    from diamond.runtime.islands.journal import read_events
    from diamond.runtime.islands.roles import compile_member
    from diamond.runtime.training.run_folder import RunFolder
    from diamond.runtime.training.session import open_session

    events = replays.select_last_start(read_events(RunFolder(run)))
    scheme, _ = load_text(events[0]["scheme"], f"{run}/scheme")
    precision = scheme.train.precision
    num_devices = math.prod(axis.size for axis in scheme.mesh[1:])
    devices = prepare_devices(
        1 if engine == "reference" else num_devices, precision=precision
    )
    job = Job(
        open_session(scheme, Path(events[0]["root"]), engine=None), RunFolder(run)
    )
    job.find_start()  # refuses data that has changed since
    counts, progress = Counter(e["event"] for e in events), open_progress(sys.stderr)
    unit = "updates" if job.has_server else "meetings"
    click.echo(
        f"{scheme.name}: {counts['met']:,} {unit}, "
        f"{counts['lost']} lost, {counts['joined']} joined"
    )
    if engine != "reference":
        with progress.busy("taking the compiled steps again"):
            differing = replays.replay_compiled(
                job, events, compile_member(job, devices)
            )
        if differing:
            raise RunError(
                f"{len(differing)} arrays of the last checkpoint differ, such as "
                f"{differing[0]}; bits are equal on like devices and versions only"
            )
        click.echo("  actors     the last checkpoint is equal bit for bit")
    if engine != "actors":
        with progress.busy("following in the reference engine"):
            losses, params = replays.replay_reference(job, events)
        bound = TOLERANCES[precision]
        beyond = [step for step, error in losses if not error <= bound]
        until = f"before step {beyond[0]:,}" if beyond else "at every step"
        click.echo(
            f"  reference  losses agree within {bound:g} {until}; the last parameters "
            f"differ by {params:.1e}"
        )
        has_drifted = precision == "fp64" and (beyond or params > bound)
        if has_drifted or math.isnan(params):
            raise RunError("the run is not what the reference engine computes")
    return 0
