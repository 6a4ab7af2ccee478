"""Draws the losses of runs, and the costs of schemes; needs matplotlib."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, FuncFormatter

from diamond.dsl.diagnostics.wording import join_words
from diamond.runtime.failures import SetupError, format_reason
from diamond.runtime.progress import format_duration
from diamond.runtime.training.metrics import is_number, read_records
from diamond.runtime.training.run_folder import RunFolder
from diamond.runtime.training.status import read_mark

# From this ratio of its largest value to its smallest on, an axis is logarithmic.
WIDE = 10.0
# Okabe and Ito's colours, which can be told apart with any colour vision.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
DASHES = ("-", "--", ":", "-.")  # for more runs than there are colours
STYLE = {
    "axes.axisbelow": True,
    "axes.edgecolor": "#888888",
    "axes.grid": True,
    "axes.labelcolor": "#333333",
    "axes.spines.right": False,
    "axes.spines.top": False,
    "font.size": 10.0,
    "grid.color": "#E8E8E8",
    "svg.fonttype": "none",
    "xtick.color": "#555555",
    "ytick.color": "#555555",
}


@dataclass(frozen=True, slots=True)
class Point:
    """A loss, and the cost at which it was reached.

    `sent` has the bytes that a device had sent over each mesh axis.
    """

    loss: float
    step: int
    seconds: float
    sent: dict[str, float]


@dataclass(frozen=True, slots=True)
class Curve:
    """The losses of a run: those of training, and of held-out examples."""

    name: str
    training: list[Point]
    held_out: list[Point]

    def find_sending_axis(self) -> str | None:
        """Returns the outermost mesh axis over which something was sent, or None."""
        sent = self.training[-1].sent
        return next((axis for axis, num_bytes in sent.items() if num_bytes), None)


def plot_runs(folders: Sequence[Path], to: Path, axis: str | None = None) -> None:
    """Draws the losses of runs in one picture.

    Args:
        folders: The run folders.
        to: The file to write, whose suffix says the format, such as `.png` or `.pdf`.
        axis: The mesh axis whose bytes count; by default the outermost one over which
            a run has sent something.

    Raises:
        SetupError: If a folder has no losses, or nothing was sent over the
            axis, or the file cannot be written.
    """
    curves = [read_curve(folder) for folder in folders]
    axes = {curve.name: axis or curve.find_sending_axis() for curve in curves}
    senders = [c for c in curves if c.training[-1].sent.get(axes[c.name] or "")]
    if axis and not senders:
        known = dict.fromkeys(name for c in curves for name in c.training[-1].sent)
        raise SetupError(
            f"no run has sent anything over `{axis}`: their axes are "
            f"{join_words(known, 'and') or 'none'}"
        )
    names = {axes[curve.name] for curve in senders}
    over = f"`{names.pop()}`" if len(names) == 1 else "the outermost axis"
    panels: list[tuple[str, Callable[[Curve, Point], float], Any, list[Curve]]] = [
        ("steps", lambda curve, point: point.step, EngFormatter(sep=""), curves),
        (
            "time of training",
            lambda curve, point: point.seconds,
            FuncFormatter(lambda seconds, _: format_duration(seconds)),
            curves,
        ),
        (
            f"sent by a device over {over}",
            lambda curve, point: point.sent.get(axes[curve.name] or "", 0.0),
            EngFormatter("B"),
            senders,
        ),
    ]
    panels = [panel for panel in panels if panel[3]]
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(4.2 * len(panels), 4), dpi=200, layout="constrained")
        plots = figure.subplots(1, len(panels), sharey=True)
        for plot, (label, measure, formatter, shown) in zip(plots, panels, strict=True):
            for curve in shown:
                _draw_curve(plot, curve, curves.index(curve), measure)
            reached = [measure(curve, curve.training[-1]) for curve in shown]
            if max(reached) >= WIDE * min(reached):
                plot.set_xscale("log")
            else:
                plot.set_xlim(left=0)
                plot.locator_params(axis="x", nbins=5)  # units make labels wide
            plot.xaxis.set_major_formatter(formatter)
            plot.set_xlabel(label)
        losses = [p.loss for curve in curves for p in curve.training + curve.held_out]
        if min(losses) > 0 and max(losses) >= WIDE * min(losses):
            plots[0].set_yscale("log")
            plots[0].yaxis.set_major_formatter(FuncFormatter(lambda y, _: f"{y:g}"))
        plots[0].set_ylabel("loss (line: training, dot: held out)")
        figure.legend(
            *plots[0].get_legend_handles_labels(),
            loc="outside upper left",
            ncols=4,
            frameon=False,
        )
        _save(figure, to)


def plot_bars(bars: Mapping[str, float], label: str, unit: str, to: Path) -> None:
    """Draws a number for each name, the first on top.

    Args:
        bars: The numbers.
        label: What they are.
        unit: Their unit, such as `s`.
        to: As for `plot_runs`.

    Raises:
        SetupError: If the file cannot be written.
    """
    with mpl.rc_context(STYLE):
        height = 1 + 0.4 * len(bars)
        figure = Figure(figsize=(8, height), dpi=200, layout="constrained")
        plot = figure.subplots()
        drawn = plot.barh(list(bars), list(bars.values()), color=COLOURS[0])
        plot.bar_label(drawn, fmt=EngFormatter(unit, places=1), padding=4)
        plot.invert_yaxis()
        plot.grid(visible=False, axis="y")
        plot.margins(x=0.12)  # for the numbers beside the bars
        plot.xaxis.set_major_formatter(EngFormatter(unit))
        plot.set_xlabel(label)
        _save(figure, to)


def _save(figure: Figure, to: Path) -> None:
    try:
        figure.savefig(to)
    except (OSError, ValueError) as error:  # ValueError: an unknown suffix
        raise SetupError(f"{to} cannot be written: {format_reason(error)}") from error


def read_curve(folder: Path) -> Curve:
    """Reads the losses of a run.

    Raises:
        SetupError: If the folder holds no run, or no loss yet.
    """
    read_mark(folder)
    training: list[Point] = []
    held_out: list[Point] = []
    sent: dict[str, float] = {}
    for record in read_records(RunFolder(folder).metrics).values():
        evaluation = record.get("evaluation")
        if isinstance(evaluation, dict):
            points, loss = held_out, evaluation.get("loss")
        else:
            points, loss = training, record.get("loss")
            sent = record.get("sent_bytes", sent)
        if is_number(loss) and is_number(record.get("seconds")):
            points.append(Point(loss, record["step"], record["seconds"], sent))
    if not training:
        raise SetupError(f"{folder} has no loss yet: wait for its first steps")
    return Curve(str(folder), training, held_out)


def _draw_curve(
    plot: Any, curve: Curve, index: int, measure: Callable[[Curve, Point], float]
) -> None:
    look = {
        "color": COLOURS[index % len(COLOURS)],
        "linestyle": DASHES[index // len(COLOURS) % len(DASHES)],
    }
    xs = [measure(curve, point) for point in curve.training]
    plot.plot(xs, [p.loss for p in curve.training], lw=1.6, label=curve.name, **look)
    plot.plot(
        [measure(curve, point) for point in curve.held_out],
        [point.loss for point in curve.held_out],
        "o",
        color=look["color"],
        markeredgecolor="white",
        markersize=7,
    )
