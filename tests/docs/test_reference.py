"""The generated pages of the reference are those of the code."""

import builtins
import doctest
import importlib
import re
from pathlib import Path

import pytest

import diamond
from diamond.compiler.kernels.tables import OPERATIONS
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.vocabulary import FAMILIES
from diamond.dsl.vocabulary.base.arguments import list_fields
from diamond.dsl.vocabulary.queries.block_forms import BLOCKS
from diamond.runtime.base.storage import run_layout
from docs.generate.api import format_api
from docs.generate.commands import VARIABLES, format_commands
from docs.generate.settings import PLACES, format_settings
from tests.dsl.diagnosing import diagnose
from tests.releases import surface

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
    page = format_settings()
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    for row in FAMILIES[family]:
        if f"[`{row.name}`](../algorithms/{row.name}.md)" in section:
            text = (DOCS / f"algorithms/{row.name}.md").read_text(encoding="utf-8")
        else:
            where = page if f"[`{row.name}`](#{row.name})" in section else section
            _, text = re.split(rf"\n(?:### |\*\*)`{row.name}`", where)
            text = re.split(r"\n(?:##|\*\*`)", text)[0]
        names = " ".join(re.findall(r"^\| (.*?) \|", text, re.MULTILINE))
        for field in list_fields(row.term):
            assert f"`{field.name}`" in names


def test_the_commands_are_those_of_the_help(golden) -> None:
    golden(DOCS / "reference/commands.md", format_commands())


def test_every_public_option_is_in_the_section_of_its_command() -> None:
    page, shared = format_commands().split("\n## Shared options\n")
    for command, facts in surface.list_flags():
        if not command.endswith(surface.REQUIRED):
            section = page.split(f"## `{command}`\n")[1].split("\n##")[0]
            for flag in (fact for fact in facts if fact.startswith("-")):
                name, _, choice = flag.partition("=")
                assert re.search(f"`{name}[` ]", section), (command, flag)
                if choice:
                    rows = re.findall(rf"^\| `{name}`.*", section + shared, re.M)
                    assert f"`{choice}`" in rows[0], (command, flag)


def test_a_shared_option_is_described_where_its_commands_point() -> None:
    commands, shared = format_commands().split("\n## Shared options\n")
    lists = re.findall(r"^\[Shared options\]\(#shared-options\): (.*)", commands, re.M)
    flags = set(re.findall(r"`(-.*?)`", " ".join(lists)))
    assert "--set" in flags
    names = " ".join(re.findall(r"^\| (.*?) \|", shared, re.MULTILINE))
    assert flags == set(re.findall(r"`(-[\w-]+)", names))


def test_no_cell_of_a_table_has_a_bar() -> None:
    """GitHub ends a cell at a bar even in code, where the site shows a backslash."""
    for page in DOCS.rglob("*.md"):
        rows = re.findall(r"^\|.*", page.read_text(encoding="utf-8"), re.MULTILINE)
        codes = [code for row in rows for code in re.findall("`[^`]*`", row)]
        assert [code for code in codes if "|" in code] == [], page


def test_the_variables_are_those_of_the_source() -> None:
    files = [*Path("compiler").rglob("*.py"), *Path("runtime").rglob("*.py")]
    text = "".join(file.read_text(encoding="utf-8") for file in files)
    named = set(re.findall(r'"([A-Z]+_[A-Z_]+)"', text))
    # With these, the launcher tells its own children where to find it and each other.
    named -= {f"DIAMOND_COORDINATOR_{x}" for x in ("SOCKET", "HEARTBEAT", "PEERS")}
    named.remove("DIAMOND_SERVE_PID")  # `serve --site` does likewise.
    named |= {operation.variable for operation in OPERATIONS}
    assert {name for name in named if "DIAMOND" in name} <= set(VARIABLES) <= named


def test_the_api_is_that_of_the_docstrings(golden) -> None:
    golden(DOCS / "reference/api.md", format_api())


def test_every_public_name_is_in_the_api() -> None:
    page = format_api()
    names = [f"`diamond.{name}`" for name in dir(diamond) if name != "exchange"]
    assert [name for name in names if name not in page] == []


def test_every_exception_that_the_api_raises_can_be_caught_by_its_name() -> None:
    text = " ".join(re.findall(r"^\*\*Raises:.*", format_api(), re.MULTILINE))
    names = set(re.findall(r"`(\w*(?:Error|Failure))`", text)) - set(dir(builtins))
    assert "Failure" in names
    assert all(issubclass(getattr(diamond, name), Exception) for name in names)


def test_the_examples_of_the_api_use_no_private_module() -> None:
    private = r"^>>> .*\b(?:diamond\.(?:dsl|compiler|runtime)|vocabulary)\..*"
    assert re.findall(private, format_api(), re.MULTILINE) == []


def test_the_table_of_a_runs_files_has_those_of_the_layout() -> None:
    page = (DOCS / "reference/public.md").read_text(encoding="utf-8")
    table = page.partition("## The files of a run")[2].partition("\n## ")[0]
    names = re.findall(r"^(\S+) {2,}", run_layout.__doc__, re.MULTILINE)
    assert len(names) > 15
    assert [name for name in names if f"`{name}" not in table] == []


@pytest.mark.parametrize(
    "name",
    [x.stem for x in sorted(DOCS.glob("generate/*.py")) if ">>>" in x.read_text()],
)
def test_the_examples_of_a_generator_hold(name: str) -> None:
    failed, tried = doctest.testmod(importlib.import_module(f"docs.generate.{name}"))
    assert tried and not failed
