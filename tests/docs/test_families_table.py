"""The manual lists the families that the tests tune, and no others."""

from pathlib import Path

from tests.runtime.hub.families import FAMILIES

PAGE = Path(__file__).parents[2] / "docs/reference/models.md"
MARK = "<!-- This table is made from `tests/runtime/hub/families.py`. -->\n\n"


def format_table():
    rows = ["| family | what the tested model has | tuned with |", "|---|---|---|"]
    for family in FAMILIES.values():
        commands = "`launch`" + ", and `serve` in NF4" * family.is_served_in_nf4
        rows.append(f"| {family.title} | {family.traits} | {commands} |")
    return "\n".join(rows)


def test_the_table_has_the_tested_families(golden):
    before, rest = PAGE.read_text(encoding="utf-8").split(MARK)
    _, after = rest.split("\n\n", 1)
    golden(PAGE, f"{before}{MARK}{format_table()}\n\n{after}")
