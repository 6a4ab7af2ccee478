"""The table and the plot of the frontier, from what was measured."""

import math
from collections.abc import Sequence
from pathlib import Path

from benchmarks.frontier.contenders import (
    CONTENDERS,
    PRESETS,
    RATES,
    SMALL,
    Contender,
)
from benchmarks.frontier.contest import SCHEMES, scheme_of
from benchmarks.frontier.results import FILE, Results, best
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.training.session import open_session

PLOT = FILE.with_suffix(".svg")
BASELINE = CONTENDERS[0]
MEGABITS = {"100mbit": 100, "10mbit": 10, "2mbit": 2}
# No limit, for a logarithmic axis: about what two cores pass on between namespaces.
UNSHAPED = 2000


def write(results: Results) -> str:
    """Draws the plot and returns the tables, in Markdown."""
    loss = target(results)
    lines = {
        _label(each, loss, results): times(each, loss, results) for each in CONTENDERS
    }
    draw(lines, PLOT)
    return f"{table(results)}\n\n{_presets(results)}"


def table(results: Results) -> str:
    """Returns the seconds to the lowest loss that the baseline reaches."""
    loss = target(results)
    rows = [_row(each, loss, results) for each in CONTENDERS if results.curves(each)]
    head = ["", "steps", *(rate or "no limit" for rate in RATES)]
    lines = [head, ["---"] * len(head), *rows]
    text = "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
    return f"Seconds to a held-out loss of {loss:.3f} nats a byte:\n\n{text}"


def target(results: Results) -> float:
    """Returns the lowest loss at the end of a training of the baseline."""
    return min(curve.points[-1][1] for curve in results.curves(BASELINE))


def times(
    contender: Contender, loss: float, results: Results
) -> dict[str | None, float]:
    """Returns the seconds to a loss by rate, or to the end of a run without it."""
    steps, _ = _steps(contender, loss, results)
    return {pace.rate: steps * pace.seconds for pace in results.paces(contender)}


def _steps(contender: Contender, loss: float, results: Results) -> tuple[float, bool]:
    """Returns the steps to a loss and True, or those of the longest run and False."""
    curves = results.curves(contender)
    steps = best(loss, curves)
    if steps is None:
        return max((curve.steps for curve in curves), default=0), False
    return steps, True


def _label(contender: Contender, loss: float, results: Results) -> str:
    _, is_reached = _steps(contender, loss, results)
    return contender.title if is_reached else f"{contender.title}, at least"


def _row(contender: Contender, loss: float, results: Results) -> Sequence[str]:
    found, base = times(contender, loss, results), times(BASELINE, loss, results)
    steps, is_reached = _steps(contender, loss, results)
    if not is_reached:
        least = {rate: f"> {math.floor(value):,}" for rate, value in found.items()}
        cells = [least.get(rate, "not measured") for rate in RATES]
        return [contender.title, f"> {steps}", *cells]
    cells = [
        f"{found[rate]:,.0f} ({base[rate] / found[rate]:.3g}x)"
        if rate in found
        else "not measured"
        for rate in RATES
    ]
    return [contender.title, f"{steps:.0f}", *cells]


def _presets(results: Results) -> str:
    """Returns what each preset has learned at the end of the baseline's steps."""
    lines = ["| preset | loss | bytes a step, full model |", "|---|---|---|"]
    for each in PRESETS:
        ends = [curve.points[-1][1] for curve in results.curves(each)]
        if ends:
            sent = format_bytes(_planned(each))
            lines.append(f"| {each.title} | {min(ends):.3f} | {sent} |")
    return f"After {BASELINE.steps} steps of the smaller model:\n\n" + "\n".join(lines)


def _planned(contender: Contender) -> float:
    """Returns what a host sends a step with the full model, on average over the run."""
    changed = [each for each in contender.settings if each not in SMALL]
    settings = [f"train.steps={contender.steps}", *changed]
    scheme = scheme_of(contender.form, settings)
    return open_session(scheme, SCHEMES, engine=None).plan.wire_bytes()["host"]


def draw(times: dict[str, dict[str | None, float]], path: Path) -> None:
    """Draws the seconds to the loss against the links' rate, both logarithmic."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    mpl.rcParams["svg.hashsalt"] = "frontier"  # the same figures, the same file
    figure = Figure(figsize=(7, 4.2), layout="constrained")
    axes = figure.subplots()
    for title, seconds in times.items():
        if not seconds:
            continue
        rates = [UNSHAPED if rate is None else MEGABITS[rate] for rate in seconds]
        form = "--" if title.startswith("PyTorch") else "-"
        axes.plot(
            rates,
            list(seconds.values()),
            form,
            marker="o",
            label=title.replace("`", ""),
        )
    axes.set(
        xscale="log", yscale="log", xlabel="each host's link, Mbit/s", ylabel="seconds"
    )
    axes.set_xticks(
        [*MEGABITS.values(), UNSHAPED], [*map(str, MEGABITS.values()), "no limit"]
    )
    axes.set_title("Time to one held-out loss, four hosts")
    axes.grid(alpha=0.3)
    axes.legend(frameon=False)
    figure.savefig(path, metadata={"Date": None})
