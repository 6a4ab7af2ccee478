"""Plots each candidate scheme's time to a target loss against link bandwidth.

Import this module lazily, since matplotlib is an optional dependency.
"""

import textwrap
from collections.abc import Mapping
from pathlib import Path

import numpy as np
from matplotlib.ticker import EngFormatter, FixedLocator, FuncFormatter, NullLocator

from diamond.compiler.plan import MeshAxis
from diamond.dsl.diagnostics.wording import format_seconds, format_si
from diamond.runtime.tools.autoconfig.candidates import Candidate
from diamond.runtime.tools.autoconfig.decisions import describe_values
from diamond.runtime.tools.autoconfig.search import Search
from diamond.runtime.tools.monitoring.plot import COLOURS, open_figure

# From a hundredth of the declared bandwidth to a thousand times as much.
FACTORS = np.logspace(-2, 3, 41)
# Round times, about a factor of three apart.
TICKS = (
    *(n * 10.0**power for power in range(-3, 2) for n in (1, 3)),
    *(minutes * 60 for minutes in (2, 5, 15, 40, 120, 360, 1080)),
    *(n * 10.0**power * 86400 for power in range(5) for n in (2, 6)),
)


def plot_bandwidths(
    search: Search, candidates: Mapping[str, Candidate], axis: MeshAxis, path: Path
) -> None:
    """Saves a curve for each named candidate, over an axis that declares a link.

    Raises:
        SetupError: If saving fails.
    """
    assert axis.bandwidth
    bandwidths = axis.bandwidth * FACTORS
    # A size by which `cli.chart_files` knows a chart that it may replace.
    with open_figure(path, 12.6, 4) as figure:
        ax = figure.subplots()
        for (name, candidate), colour in zip(candidates.items(), COLOURS, strict=False):
            moved = (
                search.pricer.price_at(candidate, axis.name, x) for x in bandwidths
            )
            what = "; ".join(describe_values(search.decisions, candidate.values))
            label = textwrap.fill(f"{name}: {what or 'as written'}", 70)
            seconds = [search.get_run(each).seconds for each in moved]
            ax.loglog(bandwidths, seconds, color=colour, label=label)
        label = f"declared: {format_si(axis.bandwidth, 'bit/s')}"
        label += f", {format_seconds(axis.latency or 0)}"
        ax.axvline(axis.bandwidth, color="#888888", linestyle=":", label=label)
        ax.xaxis.set_major_formatter(EngFormatter("bit/s"))
        ax.yaxis.set_major_formatter(FuncFormatter(lambda x, _: format_seconds(x)))
        ax.yaxis.set_major_locator(FixedLocator(TICKS))
        ax.yaxis.set_minor_locator(NullLocator())
        ax.set_xlabel(f"bandwidth of the link of {axis.name}", parse_math=False)
        ax.set_ylabel("time to the loss, estimated")
        figure.legend(loc="outside right upper", frameon=False, fontsize=8)
