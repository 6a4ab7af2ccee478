"""`diamondc status`: prints the progress of training runs as a table or as JSON.

`runtime.tools.monitoring.status` reads everything from the run directories, without
contacting the training processes. The command therefore also works for finished runs
and for runs on other hosts that share the file system.
"""

from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from diamond.runtime.base.storage.steps_at_risk import find_risk, read_last_step
from diamond.runtime.cli import options
from diamond.runtime.cli.output import print_json
from diamond.runtime.failures import SetupError

if TYPE_CHECKING:
    from diamond.runtime.tools.monitoring.status import RunStatus

COLUMNS = ["run", "state", "step", "loss", "held out", "examples/s", "left", "saved"]


@click.command(
    epilog=options.format_examples(
        "diamondc status",
        "diamondc status runs/digits runs/two_sites",
        "watch diamondc status",
        "diamondc status runs/digits --format json | jq .[0].seconds_left",
    )
)
@options.runs
@options.output_format
def status(runs: tuple[Path, ...], output_format: str) -> None:
    """Show the progress of runs.

    Each RUN is a run directory; by default, all in runs/. A row shows the state, step,
    loss, latest evaluation, throughput, remaining time and latest checkpoint. A run of
    the actor engine or of `serve` also gets a line about its workers or sites, and a
    private run one about its privacy guarantee. Another line lists the checkpoints that
    `train.archive` keeps.

    At the coordinator of a served pipeline, the command shows each site's device, its
    shares of computing and waiting, and the rates of its link. It also says who limits
    the speed, and how many steps a lost stage would cost. At any coordinator or site,
    it says if packets are being lost, and what helps.
    """
    # Deferred because `diamondc --help` imports every subcommand's module.
    from diamond.dsl.diagnostics.wording import format_table
    from diamond.runtime.core.training.saving.run_directory import list_runs
    from diamond.runtime.extensions.privacy.promise import TITLE, format_promise
    from diamond.runtime.tools.monitoring.group_text import format_group
    from diamond.runtime.tools.monitoring.status import read_status

    run_dirs = runs or list_runs(Path("runs"))
    statuses = [read_status(run_dir) for run_dir in run_dirs]
    if output_format == "json":
        print_json([asdict(run_status) for run_status in statuses])
    else:
        rows = [COLUMNS, *map(_format_row, statuses)]
        if any(x.grad_norm is not None for x in statuses):
            norms = ["grad norm", *(_format_number(x.grad_norm) for x in statuses)]
            rows = [[*row, norm] for row, norm in zip(rows, norms, strict=True)]
        click.echo("\n".join(format_table(rows)))
        for run_status, run_dir in zip(statuses, run_dirs, strict=True):
            if group := run_status.group:
                click.echo(f"{run_status.run}: " + "\n  ".join(format_group(group)))
            elif run_status.members:
                click.echo(_describe_members(run_status))
            for remark in _iter_remarks(run_status, run_dir):
                click.echo(f"{run_status.run}: {remark}")
            if run_status.archived:
                click.echo(_describe_archive(run_status))
            if run_status.masked:
                click.echo(_describe_masks(run_status))
            if lines := format_promise(run_status.privacy or {}):
                click.echo("\n  ".join([f"{run_status.run}: {TITLE}", *lines]))


def _format_row(run_status: "RunStatus") -> list[str]:
    """Returns one cell per entry of `COLUMNS`, with "-" for unknown values."""
    from diamond.runtime.base.console.progress import format_duration, format_rate

    total = "" if run_status.steps is None else f"/{run_status.steps:,}"
    metrics = (
        f"{name} {_format_number(value)}"
        for name, value in run_status.evaluation.items()
    )
    seconds_left = run_status.seconds_left
    rate = run_status.examples_per_second
    return [
        run_status.run,
        run_status.state,
        f"{run_status.step:,}{total}",
        _format_number(run_status.loss),
        "  ".join(metrics) or "-",
        "-" if rate is None else format_rate(rate),
        "-" if seconds_left is None else format_duration(seconds_left),
        _format_number(run_status.checkpoint, ","),
    ]


def _iter_remarks(run_status: "RunStatus", run_dir: Path) -> Iterator[str]:
    """Yields lines on the work at risk, lost packets, skipped steps and changes."""
    from diamond.dsl.diagnostics.wording import format_count

    copy, group = run_status.copy, run_status.group
    last_step = read_last_step(run_dir)
    # The copy is not needed as long as another replica still has the stage.
    has_replicas = group and any(site.replica for site in group.sites)
    lost = "a stage that all replicas lose" if has_replicas else "a lost stage"
    if run_status.lacks_model:
        advice = "" if run_status.process else "; serve again to collect it"
        yield f"training has ended, but the model is still at the sites{advice}"
    elif copy is not None:
        cost = format_count(max(run_status.step, last_step) - copy, "step")
        yield f"the coordinator's copy is of step {copy:,}, so {lost} would cost {cost}"
    elif group and 0 < run_status.step != run_status.steps:
        yield f"the coordinator has no copy yet, so {lost} would cost all steps"
    elif run_status.state.startswith("finished"):
        try:
            if (risk := find_risk(run_dir)) and risk.is_single_pipeline:
                yield f"in another round, {risk.describe('a site')}"
        except SetupError as error:  # The other runs are still to be shown.
            yield str(error)
    if not run_status.process and last_step > (run_status.checkpoint or 0):
        yield f"the sites were told to save step {last_step:,}, and may have it too"
    for loss in run_status.packet_loss:
        yield loss.describe()
    if count := run_status.skipped_steps:
        yield f"`skip_spikes` has skipped {count:g} of the recent steps"
    for change in run_status.changes:
        text = change["text"] if change["text"].isprintable() else ascii(change["text"])
        yield f"changed at step {change['step']:,}: {text}"


def _describe_members(run_status: "RunStatus") -> str:
    """Returns a line that counts the members that are present, and names the others."""
    members = run_status.members
    absent = []
    for member in members:
        subject = f"{member.rank} ({member.name})" if member.name else member.rank
        if member.state == "lost":
            absent.append(f"{subject} was lost at step {member.since_step:,}")
        elif member.state == "connected":
            absent.append(f"{subject} is connected, and has yet to agree")
        elif member.state == "awaited":
            absent.append(f"{subject} is awaited")
    verb = "are" if run_status.process else "were last"
    count = f"{len(members) - len(absent)} of {len(members)} workers {verb} present"
    return f"{run_status.run}: " + "; ".join([count, *absent])


def _describe_archive(run_status: "RunStatus") -> str:
    """Returns a line with the steps that are kept for good, and the last one's path."""
    from diamond.runtime.base.storage.run_layout import format_step_name

    run, steps = run_status.run, run_status.archived
    return (
        f"{run}: archived steps {', '.join(map(str, steps))}; the last is "
        f"{run}/checkpoints/{format_step_name(steps[-1])}"
    )


def _describe_masks(run_status: "RunStatus") -> str:
    """Returns a line about a served run with masked sums."""
    code = f", among the sites with the code {run_status.roster}"
    return (
        f"{run_status.run}: exchanges, losses, metrics and moments are masked"
        f"{code if run_status.roster else ''}; numbers of rows and names are not"
    )


def _format_number(value: float | None, spec: str = ".4g") -> str:
    return "-" if value is None else format(value, spec)
