"""The tables of `docs/reference/support.md`, made from `dsl/support.py`."""

from collections import defaultdict
from collections.abc import Iterable

from diamond.dsl.support import RUNNERS, WORKS, Need, get_cell


def format_tables() -> str:
    """Returns the verdict of every cell, and the reason of each that has one."""
    names = [name.replace("diamondc ", "") for name in RUNNERS.values()]
    verdicts = [["the scheme has", *names], ["---"] * (len(names) + 1)]
    reasons = [["the scheme has", "with", "verdict", "why", "instead"], ["---"] * 5]
    for need in Need:
        cells = [get_cell(need, runner) for runner in RUNNERS]
        verdicts.append([need.value, *(cell.verdict for cell in cells)])
        runners = defaultdict(list)
        for name, cell in zip(names, cells, strict=True):
            if cell != WORKS:
                runners[cell].append(name)
        for (verdict, reason, advice), group in runners.items():
            reason = reason.replace("`{model}`", "the model")
            reasons.append([need.value, ", ".join(group), verdict, reason, advice])
    heading = "### Why, and what works instead\n"
    return "\n".join([_format_rows(verdicts), heading, _format_rows(reasons)])


def _format_rows(rows: Iterable[list[str]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)
