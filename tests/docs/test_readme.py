"""What the README and the pages behind it show is what a user sees."""

import re
from pathlib import Path

import pytest

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.render import render_all
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.load import load_text
from diamond.runtime.training.session import open_session

README = Path("README.md").read_text(encoding="utf-8")


def _block(start: str, page: str = "README.md") -> str:
    text = Path(page).read_text(encoding="utf-8")
    blocks = re.findall(r"^```\w*\n(.*?)^```$", text, flags=re.MULTILINE | re.DOTALL)
    [found] = [block for block in blocks if block.startswith(start)]
    return found


def test_every_page_is_in_the_table() -> None:
    pages = {str(path) for path in Path("docs").glob("[!a]*/*.md")}
    table = README.partition("## Manual")[2].partition("##")[0]
    assert pages == set(re.findall(r"\((docs/[^a]\w+/\w+\.md)\)", table))


def test_the_scheme_is_the_example() -> None:
    example = Path("examples/two_sites.diamond").read_text(encoding="utf-8")
    assert load_text(_block("scheme two_sites")) == load_text(example)


def test_planning_shows_the_example() -> None:
    example = Path("examples/planning/budget.diamond").read_text(encoding="utf-8")
    assert _block("hardware {", "docs/guides/planning.md") in re.sub(
        r"  #.*", "", example
    )


def test_what_explain_prints() -> None:
    scheme, _ = load_text(_block("scheme two_sites"))
    session = open_session(scheme, Path("examples"))
    printed = f"{session.program.explain()}\n\n{session.certify()}"
    for part in _block("exchanges\n", "docs/guides/runs.md").rstrip().split("\n\n"):
        assert part in printed


def test_what_an_error_looks_like() -> None:
    page = "docs/reference/language.md"
    text = _block("# Two sites", page).replace("every = 10", "evry = 10")
    with pytest.raises(SchemeError) as caught:
        load_text(text)
    source = Source("two_sites.diamond", text)
    shown = render_all(caught.value.diagnostics, source)
    assert shown.startswith(_block("error[", page))
