"""Holds the planner's choices against the best of the candidates that were trained."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.common.paths import RESULTS
from benchmarks.planning.choices.situations import Exchange, Situation
from diamond.dsl.diagnostics.wording import format_si
from diamond.runtime.comparison.journal import Journal

FILE = RESULTS / "choices.jsonl"
SEEDS = (0, 1)


class Outcome(NamedTuple):
    """A situation, the choice's fastest rival, and the ratio of their times."""

    situation: Situation
    rival: Exchange
    ratio: float


def list_situations(results: Journal, kind: str) -> list[Situation]:
    """Returns the `thin` or the `fast` situations, with what was predicted."""
    situations = (Situation(*row) for row in results.get(("predicted", kind)) or ())
    return [x._replace(exchanges=list(map(tuple, x.exchanges))) for x in situations]


def get_steps(results: Journal, task: str, exchange: Exchange) -> float | None:
    """Returns the mean steps to the loss over synchronous ones, once all seeds ran."""
    ratios = [results.get(("steps", task, *exchange, seed)) for seed in SEEDS]
    # A seed that did not reach the loss is stored as 0, since JSON has no infinity.
    return None if None in ratios else statistics.mean(x or math.inf for x in ratios)


def list_outcomes(results: Journal, kind: str) -> list[Outcome]:
    """Returns the situations of which everything is measured."""
    outcomes = []
    for index, situation in enumerate(list_situations(results, kind)):
        seconds = results.get(("seconds", kind, index))
        steps = [get_steps(results, situation.task, x) for x in situation.exchanges]
        if seconds is None or None in steps:
            continue
        own, *others = (a * b for a, b in zip(steps, seconds, strict=True))
        rival = situation.exchanges[1 + others.index(min(others))]
        outcomes.append(Outcome(situation, rival, own / min(others)))
    return outcomes


def format_tables(results: Journal) -> str:
    """Returns a table of the thin links and one of the fast links, in Markdown."""
    thin = [("task", "link", "choice", "best of the others", "ratio of times")]
    for situation, rival, ratio in list_outcomes(results, "thin"):
        link = f"{format_si(situation.rate, 'bit/s')}, {situation.latency * 1e3:g} ms"
        names = map(_name, (situation.exchanges[0], rival))
        thin.append((situation.task, link, *names, f"{ratio:.2f}"))
    fast = [("task", "links", "verdicts", "right", "ratio to the best other codec")]
    outcomes = list_outcomes(results, "fast")
    for task in dict.fromkeys(x.situation.task for x in outcomes):
        own = [x for x in outcomes if x.situation.task == task]
        rates, ratios = [x.situation.rate for x in own], [x.ratio for x in own]
        links = " to ".join(format_si(f(rates), "bit/s") for f in (min, max))
        counts = str(len(own)), str(sum(ratio <= 1 for ratio in ratios))
        fast.append((task, links, *counts, f"{min(ratios):.2f} to {max(ratios):.2f}"))
    return "\n\n".join(map(_format_markdown, (thin, fast)))


def _name(exchange: Exchange) -> str:
    rule, codec = exchange
    if "every" in rule:
        every = rule.partition("every = ")[2].partition(",")[0].rstrip(")")
        rule = f"every {every}{' with overlap' if 'delay' in rule else ''}"
    return f"{rule}, {codec.partition('(')[0]}"


def _format_markdown(rows: Sequence[Sequence[str]]) -> str:
    rows = [rows[0], ["---"] * len(rows[0]), *rows[1:]]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
