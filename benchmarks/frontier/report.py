"""The tables and the picture of the frontier, from what was measured."""

import math
import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.frontier.contenders import (
    BATCHES,
    CONTENDERS,
    RATES,
    SEEDS,
    TARGET,
    Contender,
    Trial,
)
from benchmarks.frontier.results import FILE, Results
from benchmarks.frontier.tuning import find_winner, list_tuned

PLOT = FILE.with_suffix(".svg")
RATE_NAMES = dict(
    zip(RATES, ("no limit", "10 Mbit/s", "2 Mbit/s", "0.5 Mbit/s"), strict=True)
)
COLOURS = {"ddp": "C7", "torchft": "C2", "sparseloco": "C1", "demo": "C4", None: "C0"}
MISSING = "not measured"


class Steps(NamedTuple):
    """The steps of a trial's seeds. `is_bound` if one gave up before the target."""

    by_seed: tuple[float, ...]
    is_bound: bool

    @property
    def mean(self) -> float:
        """The mean over the seeds."""
        return statistics.mean(self.by_seed)


class Time(NamedTuple):
    """Seconds to the target. `is_bound` if it takes longer by an unknown amount."""

    seconds: float
    is_bound: bool


def format_summary(results: Results) -> str:
    """Returns the tables of the manual: the times, the leads and the clock."""
    rates = RATE_NAMES.values()
    tables = (
        _format_table(["batch", "contender", *rates], _list_times(results)),
        _format_table(
            ["batch", "lead of", *rates], _list_ratios(results, compute_lead, ".2f")
        ),
        _format_table(
            ["batch", "contender", "rate", "computed", "clock", "loss"],
            _list_clocks(results),
        ),
    )
    return "\n\n".join(tables)


def format_tables(results: Results) -> str:
    """Returns the summary, the shares of a free network, and the times' factors.

    The factors are the steps of each seed, the kB that a host sends in a step, headers
    included, and the seconds of a step at each rate.
    """
    rates = RATE_NAMES.values()
    shares = _format_table(
        ["batch", "share of a free network", *rates],
        _list_ratios(results, compute_share, ".0%"),
    )
    factors = _format_table(
        ["batch", "contender", "setting", "lr", "steps by seed", "kB", *rates],
        _list_factors(results),
    )
    return "\n\n".join((format_summary(results), shares, factors))


def collect_steps(trial: Trial, results: Results) -> Steps:
    """Returns the steps of the seeds that have run."""
    found = [results.get_outcome(trial._replace(seed=seed)) for seed in SEEDS]
    outcomes = [outcome for outcome in found if outcome is not None]
    steps = tuple(min(outcome.steps, outcome.last_step) for outcome in outcomes)
    return Steps(steps, any(math.isinf(outcome.steps) for outcome in outcomes))


def compute_time(
    contender: Contender, batch: int, rate: str | None, results: Results
) -> Time | None:
    """Returns the mean steps times the step time of the setting that wins at a rate."""
    trial = find_winner(contender, batch, rate, results)
    if trial is None:
        return None
    steps, pace = collect_steps(trial, results), results.get_pace(*trial[:3], rate)
    assert pace is not None
    return Time(steps.mean * pace[0], steps.is_bound)


def compute_lead(
    ours: Contender, batch: int, rate: str | None, results: Results
) -> float | None:
    """Returns how many times longer the best rival with the same optimizer takes.

    It is None unless all of them were measured, and a lower bound if the best gave up.
    """
    own = compute_time(ours, batch, rate, results)
    rivals = [c for c in CONTENDERS if c.method and c.optimizer == ours.optimizer]
    times = [t for c in rivals if (t := compute_time(c, batch, rate, results))]
    if own is None or own.is_bound or len(times) < len(rivals):
        return None
    return min(time.seconds for time in times) / own.seconds


def compute_share(
    ours: Contender, batch: int, rate: str | None, results: Results
) -> float | None:
    """Returns the speed as a share of synchronous training's on a free network.

    That takes DDP's steps, each as long as the shortest step that any contender with
    this optimizer has without a limit.
    """
    own = compute_time(ours, batch, rate, results)
    [ddp] = [
        c for c in CONTENDERS if (c.method, c.optimizer) == ("ddp", ours.optimizer)
    ]
    tuned = list_tuned(ddp, batch, results)
    paces = [
        results.get_pace(contender, batch, setting, None)
        for contender in CONTENDERS
        if contender.optimizer == ours.optimizer
        for setting in contender.settings[batch]
    ]
    if own is None or own.is_bound or not tuned or not any(paces):
        return None
    step = min(pace[0] for pace in paces if pace)
    return collect_steps(tuned[0][0], results).mean * step / own.seconds


def _iter_entries(results: Results) -> Iterator[tuple[Contender, int]]:
    entries = ((contender, batch) for batch in BATCHES for contender in CONTENDERS)
    return (entry for entry in entries if list_tuned(*entry, results))


def _list_times(results: Results) -> Iterator[list[object]]:
    for contender, batch in _iter_entries(results):
        times = [compute_time(contender, batch, rate, results) for rate in RATES]
        yield [
            batch,
            contender.title,
            *(_format_count(*t) if t else MISSING for t in times),
        ]


def _list_ratios(
    results: Results,
    compute: Callable[[Contender, int, str | None, Results], float | None],
    form: str,
) -> Iterator[list[object]]:
    for contender, batch in _iter_entries(results):
        if contender.method is None:
            ratios = [compute(contender, batch, rate, results) for rate in RATES]
            cells = [format(x, form) if x else MISSING for x in ratios]
            yield [batch, contender.title, *cells]


def _list_factors(results: Results) -> Iterator[list[object]]:
    for contender, batch in _iter_entries(results):
        for trial, _ in list_tuned(contender, batch, results):
            steps = collect_steps(trial, results)
            counts = ", ".join(f"{count:,.0f}" for count in steps.by_seed)
            pace = results.get_pace(*trial[:3], RATES[-1])
            yield [
                *(batch, contender.title, trial.setting.name, f"{trial.lr:g}"),
                f"> {counts}" if steps.is_bound else counts,
                f"{pace[1] / 1e3:,.1f}" if pace else "",
                *(_format_paces(results.list_paces(*trial[:3], r)) for r in RATES),
            ]


def _list_clocks(results: Results) -> Iterator[list[object]]:
    for contender, batch in _iter_entries(results):
        for trial, outcome in list_tuned(contender, batch, results):
            for rate, name in RATE_NAMES.items():
                run, pace = (
                    results.get_clock(trial, rate),
                    results.get_pace(*trial[:3], rate),
                )
                if run and pace:
                    computed = math.ceil(outcome.steps) * pace[0]
                    yield [batch, contender.title, name, f"{computed:.1f}", *run]


def _format_paces(paces: Sequence[Sequence[float]]) -> str:
    return ", ".join(f"{seconds:.3g}" for seconds, _ in paces)


def _format_count(value: float, is_bound: bool) -> str:
    return f"> {math.floor(value):,}" if is_bound else f"{value:,.0f}"


def _format_table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join(f"| {' | '.join(map(str, cells))} |" for cells in lines)


def draw(results: Results, path: Path) -> None:
    """Draws the seconds to the target against the rate, a panel for each batch."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    mpl.rcParams["svg.hashsalt"] = "frontier"  # the same figures, the same file
    mpl.rcParams["svg.fonttype"] = "none"
    entries = list(_iter_entries(results))
    batches = sorted({batch for _, batch in entries}) or [BATCHES[0]]
    figure = Figure(figsize=(4 + 3.5 * len(batches), 4.4), layout="constrained")
    axes = figure.subplots(1, len(batches), sharey=True, squeeze=False)[0]
    panels = dict(zip(batches, axes, strict=True))
    for contender, batch in entries:
        times = [compute_time(contender, batch, rate, results) for rate in RATES]
        panels[batch].plot(
            [time.seconds if time else math.nan for time in times],
            "--" if contender.optimizer == "muon" else "-",
            color=COLOURS[contender.method],
            linewidth=1.2 if contender.method else 2.5,
            marker=".",
            label=contender.title,
        )
        for index, time in enumerate(times):
            if time and time.is_bound:
                panels[batch].plot(
                    index, time.seconds, "^", color=COLOURS[contender.method]
                )
    for batch, panel in panels.items():
        panel.set(yscale="log", title=f"{batch} sequences a step")
        panel.set_xticks(range(len(RATES)), RATE_NAMES.values())
        panel.grid(alpha=0.3)
    axes[0].set_ylabel(f"seconds to a loss of {TARGET} (triangles: at least)")
    figure.legend(
        *axes[0].get_legend_handles_labels(), loc="outside right", frameon=False
    )
    figure.savefig(path, metadata={"Date": None})
