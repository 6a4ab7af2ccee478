"""Prints the share of each package's lines that the tests of `make coverage` reach.

    python -m tests.helpers.line_coverage

The first column is for the fast cases, and the second for the whole gate.
`.cache/coverage/html` then shows which lines the gate misses.
"""

import os
from collections import Counter, defaultdict
from pathlib import Path

from coverage import Coverage, CoverageData

from tests.helpers.branches import SOURCES
from tests.helpers.changes import GROUPS, ROOT

FOLDER = ROOT / ".cache/coverage"


def combine_tier(tier: str) -> CoverageData:
    """Merges the files of all processes of one tier, and returns their data."""
    measured = Coverage(data_file=FOLDER / tier, config_file=False)
    measured.load()
    measured.combine()
    measured.save()
    return measured.get_data()


def list_sources() -> list[Path]:
    """Returns each source file once, though `diamond/` links to the other folders."""
    return sorted(
        Path(parent, name)
        for folder in SOURCES
        for parent, _, names in os.walk(ROOT / folder)
        for name in names
        if name.endswith(".py")
    )


def name_package(source: Path) -> str:
    """Returns a file's package, such as `compiler/step` or `runtime/core/data`."""
    folders = source.relative_to(ROOT).parent.parts
    is_grouped = len(folders) > 1 and folders[1] in GROUPS
    return "/".join(folders[: 3 if is_grouped else 2])


def main() -> None:
    """Prints the table, and writes the pages."""
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    gate = Coverage(data_file=None, config_file=False)
    sources = list_sources()
    for tier in ("fast", "gate"):
        gate.get_data().update(combine_tier(tier))
        for source in sources:
            _, lines, _, missing, _ = gate.analysis2(str(source))
            for package in (name_package(source), "total"):
                counts[package][tier] += len(lines) - len(missing)
                counts[package]["lines"] += len(lines) * (tier == "fast")
    print(f"{'package':28}{'lines':>8}{'fast':>10}{'gate':>8}")
    for package, count in sorted(counts.items()):
        lines = max(count["lines"], 1)
        shares = f"{count['fast'] / lines:10.1%}{count['gate'] / lines:8.1%}"
        print(f"{package:28}{count['lines']:8,}{shares}")
    gate.html_report(list(map(str, sources)), directory=str(FOLDER / "html"))
    print(f"the lines that the gate misses: {FOLDER / 'html/index.html'}")


if __name__ == "__main__":
    main()
