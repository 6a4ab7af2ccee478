"""The manual lists the families that the tests tune, and no others."""

from pathlib import Path

from benchmarks.large_models import what_fits
from tests.runtime.extensions.external_models.families import FAMILIES

PAGE = Path(__file__).parents[2] / "docs/reference/models.md"
MARK = "<!-- This table is made from the tests' `families.py`. -->\n\n"


def format_table():
    rows = ["| family | what the tested model has | fine-tuned with |", "|---|---|---|"]
    for family in FAMILIES.values():
        commands = "`launch`" + ", and `serve` in NF4" * family.is_served_in_nf4
        rows.append(f"| {family.title} | {family.traits} | {commands} |")
    return "\n".join(rows)


def test_the_table_has_the_tested_families(golden):
    before, rest = PAGE.read_text(encoding="utf-8").split(MARK)
    _, after = rest.split("\n\n", 1)
    golden(PAGE, f"{before}{MARK}{format_table()}\n\n{after}")


def test_the_table_of_what_fits_has_the_stored_results(golden):
    page = PAGE.parents[1] / "explanation/measurements.md"
    mark = (
        "<!-- This table is made from `benchmarks/large_models/what_fits.json`. -->\n\n"
    )
    before, rest = page.read_text(encoding="utf-8").split(mark)
    _, after = rest.split("\n\n", 1)
    table = what_fits.format_table(what_fits.read_results())
    golden(page, f"{before}{mark}{table}\n\n{after}")


def test_no_stored_estimate_is_below_the_compiler_or_a_tenth_above_it():
    stages = [x for job in what_fits.read_results().values() for x in job]
    ratios = [x.estimated / x.compiled for x in stages if x.compiled]
    assert 1 <= min(ratios) <= max(ratios) <= 1.1
