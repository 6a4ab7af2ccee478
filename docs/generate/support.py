"""The tables of `docs/reference/support.md`, made from `dsl/support.py`."""

from collections import defaultdict

from diamond.dsl.support import RUNNERS, WORKS, Need, get_cell
from docs.generate.markdown import table


def format_tables() -> str:
    """Returns the verdict of every cell, and the reason of each that has one."""
    names = [name.replace("diamondc ", "") for name in RUNNERS.values()]
    verdicts, reasons = [], []
    for need in Need:
        cells = [get_cell(need, runner) for runner in RUNNERS]
        verdicts.append((need.value, *(cell.verdict for cell in cells)))
        runners = defaultdict(list)
        for name, cell in zip(names, cells, strict=True):
            if cell != WORKS:
                runners[cell].append(name)
        for (verdict, reason, advice), group in runners.items():
            reason = reason.replace("`{model}`", "the model")
            reasons.append((need.value, ", ".join(group), verdict, reason, advice))
    parts = (
        table(("the scheme has", *names), verdicts),
        "### Why, and what works instead",
        table(("the scheme has", "with", "verdict", "why", "instead"), reasons),
    )
    return "\n\n".join(parts) + "\n"
