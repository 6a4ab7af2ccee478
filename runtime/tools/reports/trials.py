"""Builds the reports of `diamondc sweep` and `diamondc compare`.

`diamondc sweep` searches for hyperparameters, and `diamondc compare` trains several
configurations to one quality or for equal steps. Each training is a *trial*. Both
commands record their trials in a *journal*, a file that lets them resume, and the
reports are made from what they have recorded.
"""

import contextlib
from functools import partial
from pathlib import Path

from diamond.runtime.failures import SetupError
from diamond.runtime.tools.comparison.journal import open_result
from diamond.runtime.tools.monitoring.comparison_chart import plot_comparison
from diamond.runtime.tools.reports.run import describe_origin
from diamond.runtime.tools.reports.sections import Report, Section
from diamond.runtime.tools.sweeps.chart import plot_search
from diamond.runtime.tools.sweeps.report import describe_edges, tabulate_trials
from diamond.runtime.tools.sweeps.standings import read_standings


def report_sweep(directory: Path) -> Report:
    """Reports the trials that a sweep has recorded in `directory`, even as it runs."""
    search, meta = read_standings(directory)
    paused = (trial.number for trial in search.trials if trial.status == "paused")
    warnings = [f"Trial {number} has not finished." for number in paused]
    if not search.sign:
        warnings.append("This sweep has not stored its metric, so trials are unranked.")
    has_values = any(trial.value is not None for trial in search.trials)
    trials = Section(
        f"Trials and their held-out {search.metric}",
        tabulate_trials(search),
        describe_edges(search, search.best) if search.best else [],
        draw=partial(plot_search, search) if has_values and search.sign else None,
    )
    return Report(f"Sweep of {search.name}", warnings, [trials, *describe_origin(meta)])


def report_comparison(journal: Path) -> Report:
    """Reports the latest comparison that has finished with this journal.

    Raises:
        SetupError: If no result is stored beside the journal, or the result is damaged.
    """
    with contextlib.suppress(TypeError, KeyError):
        result = open_result(journal, print).get(("result",))
        draw = partial(plot_comparison, result["picture"])
        if result["ratios"]:
            sections = [
                Section("Cost of reaching the target", result["totals"], draw=draw),
                Section("Efficiency", result["ratios"], result["notes"]),
            ]
        else:
            title = "Quality after equal steps"
            sections = [Section(title, result["totals"], result["notes"], draw=draw)]
        sections += describe_origin(result)
        return Report(f"Comparison {result['title']}", [], sections)
    raise SetupError(
        f"{journal} has no result of a comparison: pass a run's or a sweep's "
        "directory, or repeat `diamondc compare --to`, which trains nothing twice"
    )
