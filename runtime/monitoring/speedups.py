"""Draws the result of `diamondc compare --to`, which trains to a target quality.

The upper panel shows the held-out metric against training time, for each compared
configuration and seed. That time is not measured, but computed from the estimated time
of a step. The lower panel shows each configuration's speed-up over the first, with its
confidence interval. A speed-up compares runs with the same seed. Intervals of the times
themselves are not drawn, since they can overlap even if one configuration is faster
with every seed.

Import this module lazily, since matplotlib is an optional dependency.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes
from matplotlib.ticker import FuncFormatter, LogLocator

from diamond.dsl.diagnostics.wording import format_seconds
from diamond.runtime.comparison.intervals import CONFIDENCE, MARGIN
from diamond.runtime.console.tables import wrap_text
from diamond.runtime.monitoring.plot import COLOURS, LOG_SCALE_RATIO, open_figure

GREY = "#888888"


def plot_speedups(picture: Mapping[str, Any], path: Path) -> None:
    """Saves the chart, or raises a `SetupError`.

    `picture` holds the title, the target, and each configuration's curves and speed-up.
    `runtime/cli/compare_report.py` builds it from plain JSON values, so that it can be
    stored and drawn again for a report.
    """
    rows = picture["rows"]
    names = [_fill(row["name"], 44) for row in rows]
    title = _fill(picture["title"], 90)
    # `runtime/cli/chart_files.py` overwrites only pictures that Diamond has drawn, and
    # recognizes them by their size. The height must therefore grow in the steps of 0.4
    # inches that it expects.
    below = 0.4 * (2 + len(rows) * max(2, *((x.count("\n") + 3) // 2 for x in names)))
    above = 3.4 + 0.4 * (title.count("\n") // 2)
    with open_figure(path, 8, above + below) as figure:
        figure.suptitle(title, fontsize=10, parse_math=False)
        grid = figure.add_gridspec(2, height_ratios=(above - 0.6, below))
        top, bottom = (figure.add_subfigure(grid[n]).subplots() for n in range(2))
        _draw_curves(top, picture)
        _draw_speedups(bottom, rows, names)


def _fill(text: str, width: int) -> str:
    return "\n".join(x for line in text.splitlines() for x in wrap_text(line, width))


def _draw_curves(ax: Axes, picture: Mapping[str, Any]) -> None:
    ends = []
    for index, row in enumerate(picture["rows"]):
        for curve in row["curves"]:
            colour = COLOURS[index % len(COLOURS)]
            ax.plot(*zip(*curve, strict=True), ".-", color=colour, lw=1, markersize=3)
            ends.append(curve[-1][0])
    target = ax.axhline(picture["target"], color=GREY, linestyle=":")
    ax.legend([target], [f"target: {picture['target']:g}"], frameon=False)
    if max(ends) >= LOG_SCALE_RATIO * min(ends):
        ax.set_xscale("log")
    ax.xaxis.set_major_formatter(FuncFormatter(lambda x, _: format_seconds(x)))
    ax.set_xlabel("estimated time, with a curve for each seed")
    ax.set_ylabel(f"held-out {picture['metric']}", parse_math=False)


def _draw_speedups(
    ax: Axes, rows: Sequence[Mapping[str, Any]], names: Sequence[str]
) -> None:
    """Draws each speed-up with its interval, on a logarithmic axis.

    The grey band covers the ratios from `1 / MARGIN` to `MARGIN`. The times are
    estimates, so a ratio that close to 1 is not reported as a difference.
    """
    ax.axvspan(1 / MARGIN, MARGIN, color=GREY, alpha=0.3, linewidth=0)
    ax.set_xscale("log")
    ax.set_yticks(range(len(rows)), names, parse_math=False, fontsize=9)
    shown = [1 / MARGIN, MARGIN]
    for y, (row, name) in enumerate(zip(rows, ax.get_yticklabels(), strict=True)):
        colour = COLOURS[y % len(COLOURS)]
        name.set_color(colour)
        value, low, high = row["speedup"] or (1, None, None)
        if row["speedup"]:
            ax.plot(value, y, "o", color=colour)
        if low and high:
            ax.hlines(y, low, high, color=colour)
        # An interval from two seeds may be very wide. The axis covers at most a factor
        # of 100 on each side of the estimate, and the rest is cut off.
        shown += [max(low or value, value / 100), min(high or value, value * 100)]
        above: dict[str, Any] = {"xytext": (0, 7), "textcoords": "offset points"}
        ax.annotate(row["text"], (value, y), ha="center", fontsize=9, **above)
    span = max(shown) / min(shown)
    ax.set_xlim(min(shown) / span**0.35, max(shown) * span**0.35)
    ax.set_ylim(len(rows) - 0.5, -0.7)
    ax.xaxis.set_major_locator(LogLocator(subs=(1,) if span > 50 else (1, 2, 5)))
    ax.xaxis.set_major_formatter("{x:g}x")
    ax.minorticks_off()
    ax.grid(visible=False, axis="y")
    ax.set_xlabel(
        f"speed-up over the first, with its {CONFIDENCE:.0%} interval\n"
        "(a difference must lie wholly outside the grey band)"
    )
