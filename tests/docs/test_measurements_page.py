"""The tables that a benchmark prints stand in the manual as they were measured."""

import re
from pathlib import Path

from benchmarks.choices import report as choices
from benchmarks.frontier.report import format_tables
from benchmarks.frontier.results import Results
from diamond.runtime.comparison.journal import Journal


def _read(path: str) -> str:
    return Path(path).read_text(encoding="utf-8")


def test_the_frontier_shows_the_preset() -> None:
    page = _read("docs/explanation/frontier.md")
    [block] = re.findall(r"^```diamond\n(replicas .*?)^```$", page, flags=re.M | re.S)
    assert block in _read("dsl/presets/sparse_overlap.diamond")


def test_the_tables_of_the_frontier_are_what_was_measured() -> None:
    page = _read("docs/explanation/frontier.md")
    for table in format_tables(Results()).split("\n\n"):
        assert table in page


def test_the_tables_of_the_planner_are_what_was_measured() -> None:
    page = _read("docs/guides/planning.md")
    for table in choices.format_tables(Journal([choices.FILE], print)).split("\n\n"):
        assert table in page
