"""Holds the planner's choices against the best of the candidates that were trained."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.common.paths import RESULTS
from benchmarks.planning.choices.situations import Exchange, Situation
from diamond.dsl.diagnostics.wording import format_si
from diamond.runtime.tools.comparison.journal import Journal

FILE = RESULTS / "choices.jsonl"
SEEDS = (0, 1)


class Outcome(NamedTuple):
    """A situation, its best candidate, and the choice's time over that one's."""

    situation: Situation
    best: Exchange
    ratio: float


def list_situations(results: Journal, kind: str, seed: int) -> list[Situation]:
    """Returns the `thin` or the `fast` situations, with what was predicted."""
    rows = results.get(("predicted", kind, seed)) or ()
    situations = (Situation(*row) for row in rows)
    return [x._replace(exchanges=list(map(tuple, x.exchanges))) for x in situations]


def get_steps(results: Journal, task: str, exchange: Exchange) -> float | None:
    """Returns the mean steps to the loss over synchronous ones, once all seeds ran."""
    ratios = [results.get(("steps", task, *exchange, seed)) for seed in SEEDS]
    # A seed that did not reach the loss is stored as 0, since JSON has no infinity.
    return None if None in ratios else statistics.mean(x or math.inf for x in ratios)


def list_outcomes(results: Journal, kind: str, seed: int) -> list[Outcome]:
    """Returns the situations of which everything is measured."""
    outcomes = []
    for index, situation in enumerate(list_situations(results, kind, seed)):
        seconds = results.get(("seconds", kind, seed, index))
        steps = [get_steps(results, situation.task, x) for x in situation.exchanges]
        if seconds is None or None in steps:
            continue
        times = [a * b for a, b in zip(steps, seconds, strict=True)]
        # The choice is a candidate too, so that no win makes up for a loss elsewhere.
        best = situation.exchanges[times.index(min(times))]
        outcomes.append(Outcome(situation, best, times[0] / min(times)))
    return outcomes


def summarize(results: Journal, kind: str, seed: int) -> tuple[str, ...]:
    """Returns the kind, the seed, the situations, and their mean and worst ratio."""
    ratios = [outcome.ratio for outcome in list_outcomes(results, kind, seed)]
    total = len(list_situations(results, kind, seed))
    count = str(total) if len(ratios) == total else f"{len(ratios)} of {total}"
    figures = (f"{f(ratios):.3f}" if ratios else "" for f in (statistics.mean, max))
    return kind, str(seed), count, *figures


def format_report(results: Journal, kind: str, seed: int) -> str:
    """Returns a table of the situations and one of their summary, in Markdown."""
    rows = [("task", "link", "choice", "best", "ratio of times")]
    for situation, best, ratio in list_outcomes(results, kind, seed):
        link = f"{format_si(situation.rate, 'bit/s')}, {situation.latency * 1e3:g} ms"
        names = map(_name, (situation.exchanges[0], best))
        rows.append((situation.task, link, *names, f"{ratio:.2f}"))
    header = "links", "seed", "situations", "mean", "worst"
    summary = [header, summarize(results, kind, seed)]
    return "\n\n".join(map(_format_markdown, (rows, summary))) + "\n"


def _name(exchange: Exchange) -> str:
    rule, codec = exchange
    if "every" in rule:
        every = rule.partition("every = ")[2].partition(",")[0].rstrip(")")
        rule = f"every {every}{' with overlap' if 'delay' in rule else ''}"
    return f"{rule}, {codec.partition('(')[0]}"


def _format_markdown(rows: Sequence[Sequence[str]]) -> str:
    rows = [rows[0], ["---"] * len(rows[0]), *rows[1:]]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
