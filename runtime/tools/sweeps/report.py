"""Formats the result of a hyperparameter search, as text and as JSON.

The text ranks the *trials*, the training runs with different values, and gives the
command that repeats the best one.
"""

import shlex
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.wording import format_count, format_seconds, format_table
from diamond.dsl.vocabulary.vary import Range
from diamond.runtime.base.console.tables import fit_table
from diamond.runtime.tools.sweeps.privacy import count_spent, describe_choice
from diamond.runtime.tools.sweeps.search import Search
from diamond.runtime.tools.sweeps.standings import Standings
from diamond.runtime.tools.sweeps.trial import Trial

MAX_ROWS = 10
# If the best value is within this share of a range's end, a better one may lie beyond.
MARGIN = 0.05


def name_paths(paths: Sequence[str]) -> list[str]:
    """Returns the ends of paths, just long enough to tell what they are.

    Example:
        >>> name_paths(["train.optimizer.lr.peak", "mesh.site", "model.width"])
        ['lr.peak', 'mesh.site', 'model.width']
    """
    ends = [".".join(path.split(".")[-2:]).removeprefix("optimizer.") for path in paths]
    return [e if ends.count(e) == 1 else p for e, p in zip(ends, paths, strict=True)]


def format_command(search: Search, trial: Trial, plugins: Sequence[str]) -> str:
    """Returns the command that trains a trial alone."""
    words = ["diamondc", "run", search.subject.source.name]
    for plugin in plugins:
        words += ["--plugin", plugin]
    for override in _list_overrides(search, trial):
        words += ["--set", override]
    return shlex.join(words)


def _list_overrides(search: Search, trial: Trial) -> list[str]:
    own = (text for text in search.subject.overrides if not text.startswith("vary."))
    return [*own, *trial.overrides]


def describe_search(
    search: Search, plugins: Sequence[str], picture: Path | None
) -> str:
    """Returns a table of the best trials, and how to use the best."""
    counts = Counter(trial.status for trial in search.trials)
    parts = ", ".join(f"{count} {status}" for status, count in counts.most_common())
    trials = format_count(len(search.trials), "trial")
    title = f"{search.name}: {trials} in {format_seconds(search.seconds)}"
    if not search.trials:
        return title
    lines = fit_table(tabulate_trials(search)[: 1 + MAX_ROWS], "  ")
    if (hidden := len(search.trials) - MAX_ROWS) > 0:
        lines.append(f"  and {hidden} more, which --format json lists")

    notes = []
    if best := search.best:
        notes.append(["best", format_command(search, best, plugins)])
        notes.append(["its model", str(search.find_run(best))])
        if choice := describe_choice(search):
            notes.append(["privacy", choice])
        notes += [["note", text] for text in describe_edges(search, best)]
    if last := next((t for t in search.trials if t.status == "paused"), None):
        way_out = last.reason or "raise --for"
        notes.append(["paused", f"{search.find_run(last)}: {way_out} to go on"])
    if picture:
        notes.append(["picture", str(picture)])
    # Commands and paths stay whole, so that they can be copied.
    body = [*lines, "", *(f"  {line}" for line in format_table(notes))]
    return "\n".join(map(str.rstrip, [f"{title} ({parts})", *body])).rstrip()


def tabulate_trials(search: Standings) -> list[list[str]]:
    """Returns a header and a row for each trial, from the best on."""
    paths = [domain.path for domain in search.domains]
    rows = [["trial", search.metric, *name_paths(paths), "step", "status"]]
    for trial in sorted(search.trials, key=search.rank):
        value = "-" if trial.value is None else f"{trial.value:.4g}"
        status = ": ".join(filter(None, (trial.status, trial.reason)))
        values = (trial.values[path] for path in paths)
        rows.append([str(trial.number), value, *values, f"{trial.step:,}", status])
    return rows


def describe_edges(search: Standings, best: Trial) -> list[str]:
    """Returns advice for each value of the best trial near an end of its range."""
    texts = []
    for domain in search.domains:
        if isinstance(domain, Range) and len(search.trials) > MAX_ROWS:
            value = float(best.values[domain.path].split()[0])
            is_low = value <= domain.locate(MARGIN) and domain.low != 0
            if is_low or value >= domain.locate(1 - MARGIN):
                end = "lower" if is_low else "upper"
                texts.append(f"the best {domain.path} is at its {end} end: try beyond")
    return texts


def search_to_json(
    search: Search, plugins: Sequence[str], picture: Path | None
) -> dict[str, Any]:
    """Returns all trials of a search, and its best."""
    best = None
    if trial := search.best:
        best = {
            "number": trial.number,
            "value": trial.value,
            "values": trial.values,
            "numbers": trial.numbers,
            "overrides": _list_overrides(search, trial),
            "command": format_command(search, trial, plugins),
            "run": str(search.find_run(trial)),
        }
    return {
        "scheme": search.name,
        "file": search.subject.source.name,
        "metric": search.metric,
        "better": "lower" if search.sign > 0 else "higher",
        "seconds": search.seconds,
        "directory": str(search.directory),
        "picture": picture and str(picture),
        "best": best,
        "privacy": count_spent(search),
        "trials": [t.to_json() | {"numbers": t.numbers} for t in search.trials],
    }
