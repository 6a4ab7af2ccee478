"""Draws the plots of a statistical analysis: forest plots and survival curves.

A forest plot shows each coefficient of a regression as a point with its confidence
interval. matplotlib is optional, and is imported only inside the functions, because
this module is also imported to print tables on a terminal, which must work without
matplotlib.
"""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.diagnostics.wording import shorten
from diamond.runtime.core.tasks.sums_contract import Records
from diamond.runtime.tools.reports.sections import format_cell

MAX_ESTIMATES = 100
# The axis of ratios never extends beyond these limits, so a wider interval is cut off
# at the edge of the plot.
RATIO_LIMITS = 1e-6, 1e6


class Estimate(NamedTuple):
    """One line of a forest plot.

    Attributes:
        label: The coefficient's name, which stands on the left.
        text: The estimate and its interval as text, which stands on the right.
        value: The estimate, or None if there is none.
        low: The lower end of the confidence interval, or None without an interval.
        high: Its upper end.
    """

    label: str
    text: str
    value: float | None
    low: float | None
    high: float | None


def plot_forest(
    estimates: Sequence[Estimate], heading: str, is_ratio: bool, path: Path
) -> None:
    """Saves a forest plot of the estimates.

    Nothing is saved if no estimate has an interval, or if there are more estimates than
    `MAX_ESTIMATES`. With `is_ratio`, the estimates are odds, rate or hazard ratios. The
    axis is then logarithmic, and the line of no effect stands at 1 instead of 0.
    """
    from matplotlib.ticker import LogLocator

    from diamond.runtime.tools.monitoring.plot import COLOURS, open_figure

    if len(estimates) > MAX_ESTIMATES or all(x.low is None for x in estimates):
        return
    labels, texts, *numbers = zip(*estimates, strict=True)
    values, lows, highs = ends = np.array(numbers, float)
    lines = range(len(estimates))
    with open_figure(path, 8, 0.8 + 0.27 * len(lines)) as figure:
        ax = figure.subplots()
        if is_ratio:
            shown = np.append(ends[np.isfinite(ends)], 1).clip(*RATIO_LIMITS)
            span = shown.max() / shown.min()
            limits = shown.min() / span**0.05, shown.max() * span**0.05
            ax.set(xscale="log", xlim=limits)
            subs = (
                (1,) if span > 300 else (1, 2, 5) if span > 8 else (1, 1.5, 2, 3, 5, 7)
            )
            ax.xaxis.set_major_locator(LogLocator(subs=subs, numticks=7))
            ax.xaxis.set_major_formatter("{x:g}")
            ax.minorticks_off()
        ax.axvline(1 if is_ratio else 0, color="#555555", linewidth=0.8)
        ax.hlines(lines, lows, highs, color=COLOURS[0])
        fills = ["white" if math.isnan(low) else COLOURS[0] for low in lows]
        ax.scatter(values, lines, c=fills, marker="s", edgecolors=COLOURS[0], zorder=3)
        ax.set_yticks(lines, [shorten(x, 44) for x in labels], parse_math=False)
        ax.secondary_yaxis("right").set_yticks(lines, texts)
        ax.set_ylim(len(lines) - 0.5, -0.5)
        ax.set_xlabel(heading + ", on a log scale" * is_ratio)
        ax.grid(visible=False, axis="y")


def plot_survival(
    curves: Mapping[str, Records], times: Sequence[float], time_name: str, path: Path
) -> None:
    """Saves a Kaplan-Meier curve for each group, with its confidence band.

    `curves` has the rows of the survival table by the name of their group. A panel
    below shows how many subjects of each group are *at risk* at each of `times`, which
    means that they are still observed and have not had the event, such as death.
    """
    from diamond.runtime.tools.monitoring.plot import (
        COLOURS,
        LINE_STYLES,
        add_legend,
        open_figure,
    )

    heights = 3.2, 0.25 * len(curves)
    labels = [shorten(name, 24) for name in curves]
    with open_figure(path, 8, sum(heights) + 1.1) as figure:
        ax, below = figure.subplots(2, sharex=True, height_ratios=heights)
        for index, rows in enumerate(curves.values()):
            keys = "time", "survival", "lower", "upper"
            points = [[0, 1, 1, 1], *([row[key] for key in keys] for row in rows)]
            x, survival, lower, upper = np.array(points, float).T
            colour: dict[str, Any] = {"color": COLOURS[index % len(COLOURS)]}
            # Dashes tell the curves apart on a page that is printed in grey.
            dashes = LINE_STYLES[index % len(LINE_STYLES)]
            # If events fall between the times of the grid, steps would hold the curve
            # too high until the next of these times. Straight lines join them instead.
            has_steps = not any(row.get("events_in_gap") for row in rows)
            style = "steps-post" if has_steps else "default"
            ax.plot(x, survival, drawstyle=style, linestyle=dashes, **colour)
            step: Any = "post" if has_steps else None
            ax.fill_between(x, lower, upper, step=step, alpha=0.15, lw=0, **colour)
            at_risk = {row["time"]: row["at_risk"] for row in rows}
            # `beyond` is the number at risk to show for times after the curve's end. It
            # is 0 if every subject has had the event or has been censored (is no longer
            # observed) by then. Otherwise it is unknown, as when a site's policy has
            # cut the curve short to hide small counts.
            num_gone = sum(row["events"] + row["censored"] for row in rows)
            beyond = 0 if num_gone == rows[0]["at_risk"] else None
            for time in times:
                count = format_cell(at_risk.get(time, beyond))
                below.text(time, index, count, ha="center", va="center")
        ax.set(xticks=times, ylim=(0, 1.02), ylabel="survival (95% CI)")
        ax.set_xlabel(time_name, parse_math=False)
        ax.tick_params(labelbottom=True)
        add_legend(figure, ax.lines, labels)
        below.set_title("number at risk", loc="left", fontsize=10)
        below.set_yticks(range(len(curves)), labels, parse_math=False)
        below.set(ylim=(len(curves) - 0.5, -0.5), frame_on=False)
        below.tick_params(length=0, labelbottom=False, pad=12)
        below.grid(visible=False)
