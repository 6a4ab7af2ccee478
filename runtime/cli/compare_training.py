"""`diamondc compare --steps` and `--to`: trains several schemes, and prints the result.

`runtime/tools/comparison/` trains and measures them. This module gives it the processes
and the journal.
"""

import functools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from diamond.compiler.cost.machine import Engine
from diamond.runtime.assembly.estimates.calibration import assume_machine
from diamond.runtime.base.storage.files import find_cache_directory
from diamond.runtime.cli.output import print_json, print_note
from diamond.runtime.cli.process import join_hosts
from diamond.runtime.core.data.dataset import no_log
from diamond.runtime.core.training.trial import check_trial_devices, prepare_trials
from diamond.runtime.inference.table_files import write_table
from diamond.runtime.tools.comparison.curves import Target
from diamond.runtime.tools.comparison.flat_table import list_evaluations
from diamond.runtime.tools.comparison.grid import Grid
from diamond.runtime.tools.comparison.identity import hash_plugins
from diamond.runtime.tools.comparison.journal import (
    Journal,
    open_evaluations,
    open_result,
)
from diamond.runtime.tools.comparison.summary import (
    format_summary,
    list_trained_stand_ins,
    summarize,
    to_json,
)
from diamond.runtime.tools.comparison.trials import Trainer
from diamond.runtime.tools.comparison.variants import Variant, VariantLoader

JOURNAL = Path("runs/compare.jsonl")


def compare_training(
    variants: Sequence[Variant],
    loader: VariantLoader,
    *,
    data_root: str | None,
    engine: Engine,
    target: Target,
    num_seeds: int,
    num_devices: int | None,
    tuning: list[list[str]],
    journal_path: Path | None,
    plugin_files: Sequence[str],
    process: dict[str, Any],
    output_format: str,
    plot_path: Path | None,
    over: Sequence[str],
    csv_path: Path | None,
) -> int:
    """Prints the comparison, keeps it for `report`, and returns the exit code."""
    grid = Grid(variants, loader, tuning, num_hosts=process["hosts"] or 1)
    # The second file serves if the working directory is read-only.
    default_paths = [JOURNAL, find_cache_directory() / JOURNAL.name]
    paths = [journal_path] if journal_path else default_paths
    goal = f"{loader.steps} steps, {target}"
    run_id = f"{len(variants)} schemes, {tuning}, {num_seeds} seeds, {goal}"
    size = grid.count_devices()
    check_trial_devices(size, num_devices)
    peers = join_hosts(process, run_id, paths[0].parent, num_devices or size)
    prepare_trials(size, peers, num_devices)
    journal = Journal([] if peers.rank else paths, print_note)
    # Data is opened for every candidate.
    note = no_log if peers.rank else functools.cache(print_note)
    trainer = Trainer(
        target,
        journal,
        note,
        hash_plugins(plugin_files),
        peers,
        num_devices=num_devices,
        num_seeds=num_seeds,
        evaluations=open_evaluations([] if peers.rank else paths, print_note),
        # The processes must agree on what they train, and only the first one writes.
        needs_evaluations=peers.run_on_first(lambda: csv_path is not None),
    )
    cells = grid.inspect(trainer, assume_machine, root=data_root, engine=engine)
    if path := journal.prepare():
        print_note(f"finished trials are kept in {path}: repeat the command to resume")
    train = grid.train_equal_steps if loader.steps else grid.train_to_target
    results = train(cells, trainer, num_seeds)

    def report() -> None:
        summary = summarize(results)
        if output_format == "json":
            print_json(to_json(results) | {"journal": path and str(path)})
            for text in list_trained_stand_ins(results):
                print_note(text)
        else:
            click.echo(format_summary(summary))
        if path:
            open_result(path, print_note).put(("result",), summary)
        if csv_path:
            write_table(list_evaluations(results), csv_path, "compare")
        if plot_path:
            from diamond.runtime.tools.monitoring.comparison_chart import (
                plot_comparison,
            )

            plot_comparison(summary["picture"], plot_path, over)

    # The others wait, since the first process that exits with an error ends them all.
    peers.run_on_first(report)
    return 1 if results.refusals else 0
