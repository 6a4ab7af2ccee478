"""Codes: each is raised somewhere, has a golden file, and is in the documents."""

import re
from pathlib import Path

import pytest

from diamond.dsl.diagnostics.codes import read_sections
from diamond.dsl.diagnostics.source import Source
from tests.dsl.diagnosing import diagnose

ROOT = Path(__file__).parents[3]
GOLDENS = "\n".join(path.read_text() for path in (ROOT / "tests/broken").glob("*.txt"))
SOURCES = "\n".join(path.read_text() for path in (ROOT / "dsl").rglob("*.py"))
SECTIONS = read_sections()
NAMES = list(SECTIONS)
# Codes are public, so the page keeps those that nothing raises.
RAISED = [name for name in NAMES if name not in ("D035", "D036", "D096", "D124")]
EXAMPLES = {
    name: example[1]
    for name, section in SECTIONS.items()
    if (example := re.search(r"^```diamond\n(.*?)^```$", section, re.M | re.S))
}


def test_codes_are_sorted_and_differ() -> None:
    assert sorted(set(NAMES)) == NAMES
    assert all(re.fullmatch(r"D\d{3}", name) for name in NAMES)


@pytest.mark.parametrize("name", RAISED)
def test_each_code_has_a_golden(name: str) -> None:
    assert f"[{name}]: " in GOLDENS


@pytest.mark.parametrize("name", NAMES)
def test_each_section_has_a_title_a_cause_an_example_and_a_fix(name: str) -> None:
    title, cause, *rest = SECTIONS[name].split("\n\n")
    assert re.fullmatch(rf"{name}: \S.*", title)
    assert not cause[0].islower()
    assert cause.endswith((".", ":"))
    assert any(each.startswith("```") for each in rest)
    assert any(each.startswith("**Fix**: ") for each in rest)


@pytest.mark.parametrize("name", EXAMPLES)
def test_each_example_shows_its_code_and_no_other_error(name: str) -> None:
    _, found = diagnose(Source("example.diamond", EXAMPLES[name]))
    assert name in [one.code for one in found]
    others = [one for one in found if one.code != name and one.severity == "error"]
    assert not others


def test_only_codes_of_the_page_are_raised() -> None:
    assert set(re.findall(r'"(D\d{3})"', SOURCES)) == set(RAISED)
