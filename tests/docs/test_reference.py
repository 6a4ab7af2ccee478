"""The generated pages of the reference are those of the code."""

from pathlib import Path

import pytest

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.vocabulary import FAMILIES
from diamond.dsl.vocabulary.arguments import list_fields
from diamond.dsl.vocabulary.block_forms import BLOCKS
from docs.generate.settings import PLACES, format_settings, has_page
from tests.dsl.diagnosing import diagnose

DOCS = Path(__file__).parents[2] / "docs"


def test_the_settings_are_those_of_the_vocabulary(golden) -> None:
    golden(DOCS / "reference/settings.md", format_settings())


@pytest.mark.parametrize("text", [form.example for form in BLOCKS])
def test_the_example_of_a_block_is_read(text: str) -> None:
    _, found = diagnose(Source("example.diamond", text))
    absent = {"D040", "D043", "D042", "D119"}
    assert {one.code for one in found} <= absent


@pytest.mark.parametrize("family", FAMILIES)
def test_every_argument_is_in_its_section_or_on_a_linked_page(family: str) -> None:
    heading, _ = PLACES[family]
    section = format_settings().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    for row in FAMILIES[family]:
        if has_page(family, row):
            assert f"| [`{row.name}`](../algorithms/{row.name}.md) |" in section
            text = (DOCS / f"algorithms/{row.name}.md").read_text(encoding="utf-8")
        else:
            assert f"| `{row.name}` |" in section
            text = section
        for field in list_fields(row.term):
            assert f"| `{field.name}` |" in text
