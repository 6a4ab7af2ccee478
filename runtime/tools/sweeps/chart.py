"""Draws the result of a hyperparameter search.

The first panel has the held-out curve of each trial. Each further panel plots the
trials' results against one of the settings that were varied.

Import this module lazily, since matplotlib is an optional dependency.
"""

import math
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes

from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.vocabulary.vary import Choice, Domain
from diamond.runtime.tools.monitoring.plot import BEST_MARK, COLOURS, open_figure
from diamond.runtime.tools.sweeps.report import name_paths
from diamond.runtime.tools.sweeps.standings import Standings

NUM_COLUMNS = 3
GREY = "#999999"
# Trials without a value to plot are marked at this multiple of a panel's height.
ABOVE = 1.04
MARKS: dict[str, dict[str, Any]] = {
    "finished": {"marker": "o", "color": COLOURS[0]},
    "pruned": {"marker": "o", "color": GREY, "markerfacecolor": "none"},
    "paused": {"marker": "s", "color": GREY},
    "off the scale": {"marker": "^", "color": GREY},
    "diverged": {"marker": "x", "color": "black"},
}


def plot_search(search: Standings, path: Path) -> None:
    """Saves the picture of a search in which a trial has a value."""
    domains = search.domains
    num_panels = 1 + len(domains)
    num_rows = math.ceil(num_panels / NUM_COLUMNS)
    shape = num_rows, math.ceil(num_panels / num_rows)
    with open_figure(path, 4.2 * shape[1], 3.6 * shape[0] + 0.4, dpi=150) as figure:
        axes = figure.subplots(*shape, sharey=True, squeeze=False).flatten()
        _draw_curves(axes[0], search)
        names = name_paths([domain.path for domain in domains])
        for ax, domain, name in zip(axes[1:], domains, names, strict=False):
            _draw_values(ax, search, domain)
            ax.set_xlabel(name)
            ax.set_ylabel("at the end of a trial")
        for ax in axes[num_panels:]:
            ax.remove()
        if domains:
            handles, labels = axes[1].get_legend_handles_labels()
            figure.legend(
                handles, labels, loc="outside upper center", ncols=6, frameon=False
            )


def _draw_curves(ax: Axes, search: Standings) -> None:
    for trial in search.trials:
        points = {**trial.points, trial.step: trial.value}
        pairs = [pair for pair in sorted(points.items()) if pair[1] is not None]
        colour = COLOURS[0] if trial.status == "finished" else GREY
        style: dict[str, Any] = {"color": colour, "linewidth": 0.8, "alpha": 0.6}
        if trial is search.best:
            style = {"color": COLOURS[1], "linewidth": 2, "zorder": 3}
        if pairs:
            ax.plot(*zip(*pairs, strict=True), marker=".", markersize=3, **style)
    ax.set_xlabel("step")
    ax.set_ylabel(f"held-out {search.metric}")
    # One trial that has blown up would press all others into a line.
    values = [search.sign * x for t in search.trials for x in t.points.values()]
    if len(values) > 1:
        least, most = min(values), float(np.quantile(values, 0.85, method="lower"))
        if most > least and search.sign > 0:
            ax.set_ylim(least - (most - least) / 20, most + (most - least) / 10)


def _draw_values(ax: Axes, search: Standings, domain: Domain) -> None:
    top = ax.get_ylim()[1]

    def place(text: str) -> float:
        if isinstance(domain, Choice):
            return domain.values.index(text)
        return float(text.split()[0])

    marked: dict[str, list[tuple[float, float]]] = {name: [] for name in MARKS}
    for trial in search.trials:
        x = place(trial.values[domain.path])
        if trial.status == "finished" and trial.value is not None:
            is_shown = trial.value <= top
            kind, y = (
                ("finished", trial.value) if is_shown else ("off the scale", ABOVE)
            )
            marked[kind].append((x, y))
        elif trial.status in MARKS:
            # Its value is that of an earlier step, so only its place is marked.
            marked[trial.status].append((x, ABOVE))
    for name, points in marked.items():
        if points:
            style = {"linestyle": "", "scaley": False, "clip_on": False, **MARKS[name]}
            if name != "finished":
                style["transform"] = ax.get_xaxis_transform()
            ax.plot(*zip(*points, strict=True), label=name, **style)
    if (best := search.best) and best.value is not None:
        x = place(best.values[domain.path])
        ax.plot([x], [best.value], color=COLOURS[1], label="best", **BEST_MARK)
    if isinstance(domain, Choice):
        labels = [shorten(text, 24) for text in domain.values]
        ax.set_xticks(
            range(len(labels)), labels, rotation=30, ha="right", parse_math=False
        )
        ax.set_xlim(-0.5, len(labels) - 0.5)
    elif domain.is_log:
        ax.set_xscale("log")
    else:
        ax.locator_params("x", nbins=5, integer=domain.is_whole)
