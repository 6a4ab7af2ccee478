"""The manual prints the table of what runs where."""

from pathlib import Path

from docs.generate.support import format_tables

PAGE = Path(__file__).parents[2] / "docs/reference/support.md"
MARK = "<!-- From here on the page is made by `docs/generate/support.py`. -->\n"


def test_the_table_is_the_one_that_the_commands_ask(golden):
    introduction, _ = PAGE.read_text(encoding="utf-8").split(MARK)
    golden(PAGE, f"{introduction}{MARK}\n{format_tables()}")
