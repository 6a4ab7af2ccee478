"""`diamondc status`."""

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.output import print_json

if TYPE_CHECKING:
    from diamond.runtime.training.status import RunStatus

COLUMN_HEADERS = [
    "run",
    "state",
    "step",
    "loss",
    "held out",
    "examples/s",
    "left",
    "saved",
]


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
def status(runs: tuple[Path, ...], output_format: str) -> int:
    """Show how far runs are.

    Each RUN is a run folder; by default, all in runs/. A row has the step, the loss,
    the last evaluation, the rate, the time left and the newest checkpoint. A run is
    `training` while a process trains in its folder, on this host or another.
    """
    from diamond.dsl.diagnostics.wording import format_table
    from diamond.runtime.training.run_folder import list_runs
    from diamond.runtime.training.status import read_status

    statuses = [read_status(folder) for folder in runs or list_runs(Path("runs"))]
    if output_format == "json":
        print_json([asdict(each) for each in statuses])
    else:
        click.echo(
            "\n".join(format_table([COLUMN_HEADERS, *map(_format_row, statuses)]))
        )
    return 0


def _format_row(run: "RunStatus") -> list[str]:
    from diamond.runtime.progress import format_duration

    of_all = "" if run.steps is None else f"/{run.steps:,}"
    metrics = (f"{name} {_format(value)}" for name, value in run.evaluation.items())
    left = run.seconds_left
    return [
        run.run,
        run.state,
        f"{run.step:,}{of_all}",
        _format(run.loss),
        "  ".join(metrics) or "-",
        _format(run.examples_per_second, ",.0f"),
        "-" if left is None else format_duration(left),
        _format(run.checkpoint, ","),
    ]


def _format(value: float | None, form: str = ".4g") -> str:
    return "-" if value is None else format(value, form)
