"""Generates the last table of `docs/reference/support.md` from `dsl/support.py`.

It says which features work with which engines and commands, and why the others do not.
"""

from collections import defaultdict

from diamond.dsl.support import RUNNERS, WORKS, Need, get_cell
from docs.generate.markdown import table


def format_table() -> str:
    """Returns a table of all that does not work, with the reason and a way out.

    Its last row lists the features that work with every engine and command.
    """
    names = [name.replace("diamondc ", "") for name in RUNNERS.values()]
    rows, everywhere = [], []
    for need in Need:
        runners = defaultdict(list)
        for name, runner in zip(names, RUNNERS, strict=True):
            if (cell := get_cell(need, runner)) != WORKS:
                runners[cell].append(name)
        if not runners:
            everywhere.append(need.value)
        for (verdict, reason, advice), group in runners.items():
            reason = reason.replace("`{model}`", "the model")
            rows.append((need.value, ", ".join(group), verdict, reason, advice))
    rows.append((", ".join(everywhere), "all", "works", "", ""))
    return table(("the scheme has", "with", "verdict", "why", "instead"), rows) + "\n"
