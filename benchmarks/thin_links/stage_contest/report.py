"""Writes the contest's results as tables."""

import contextlib
import statistics
from collections.abc import Iterator

from benchmarks.common.not_measured import NotMeasuredError
from benchmarks.thin_links.frontier.contenders import FRESH_SEEDS
from benchmarks.thin_links.frontier.paces import count_bits
from benchmarks.thin_links.stage_contest.results import Results
from benchmarks.thin_links.stage_contest.trials import CONTENDERS, RATES, Run, Trial


def format_summary(results: Results) -> str:
    """Returns the manual's table: Diamond's mean time, and each rival's over that."""
    rows = [
        "| Mbit/s | Diamond | subspace network | plain pipeline |",
        "|---" * 4 + "|",
    ]
    for rate in RATES:
        ours, *rivals = (_list_runs(results, x, rate) for x in CONTENDERS)
        seconds = statistics.fmean(x.seconds for x in ours)
        cells = [f"{count_bits(rate) / 1e6:g}", f"{seconds:.0f} s"]
        for runs in rivals:
            lead = statistics.fmean(x.seconds for x in runs) / seconds
            ratios = [b.seconds / a.seconds for a, b in zip(ours, runs, strict=True)]
            form = ".1f" if lead > 5 else ".2f"
            cells.append(
                f"{lead:{form}} ({min(ratios):{form}} to {max(ratios):{form}})"
            )
        rows.append(f"| {' | '.join(cells)} |")
    return "\n".join(rows)


def iter_times(results: Results) -> Iterator[str]:
    """Yields a row for each contender and rate. A ratio is that of the mean times."""
    yield (
        "| rate | contender | values of a token | microbatches | steps | seconds | "
        "a step | times Diamond's | by seed |\n" + "|---" * 9 + "|"
    )
    for rate in RATES:
        for contender in CONTENDERS:
            try:
                trial, schedule = results.find_entry(contender, rate)
                ours, runs = (
                    _list_runs(results, x, rate) for x in ("diamond", contender)
                )
            except NotMeasuredError:
                yield f"| {rate} | {contender} | not measured yet |"
                continue
            seconds = sum(x.seconds for x in runs)
            ratios = (b.seconds / a.seconds for a, b in zip(ours, runs, strict=True))
            cells = (
                f"{rate} | {contender} | {trial.narrow}",
                f"{schedule.num_microbatches}, {schedule.order}",
                ", ".join(f"{x.steps:.0f}" for x in runs),
                ", ".join(f"{x.seconds:,.0f}" for x in runs),
                f"{_average_step(runs):.2f}",
                f"{seconds / sum(x.seconds for x in ours):.2f}",
                ", ".join(f"{x:.2f}" for x in ratios),
            )
            yield f"| {' | '.join(cells)} |"


def iter_predictions(results: Results) -> Iterator[str]:
    """Yields how far `explain` is from Diamond's runs by the clock."""
    yield (
        "| rate | estimated step | measured | estimate over measurement | the links' "
        "counters over the estimated uploads |\n" + "|---" * 5 + "|"
    )
    for rate in RATES:
        with contextlib.suppress(NotMeasuredError):
            trial, schedule = results.find_entry("diamond", rate)
            first = Trial("diamond", trial.narrow)
            seconds, uploads = results.recall("estimate", first, schedule, rate)
            runs = _list_runs(results, "diamond", rate)
            counted = zip(*(run.uploads for run in runs), strict=True)
            pairs = zip(map(statistics.fmean, counted), uploads, strict=True)
            ratios = ", ".join(f"{a / b:.3f}" for a, b in pairs)
            step = _average_step(runs)
            cells = (f"{x:.2f}" for x in (seconds, step, seconds / step))
            yield f"| {' | '.join((rate, *cells, ratios))} |"


def _list_runs(results: Results, contender: str, rate: str) -> list[Run]:
    return [results.find_run(contender, rate, seed) for seed in FRESH_SEEDS]


def _average_step(runs: list[Run]) -> float:
    return sum(x.seconds for x in runs) / sum(x.steps for x in runs)
