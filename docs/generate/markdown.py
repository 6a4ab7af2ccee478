"""Writes the Markdown that the generated pages share: titles, tables and escapes."""

import re
from collections.abc import Iterable

Cells = tuple[str, ...]


def format_page(title: str, generator: str, parts: Iterable[str]) -> str:
    """Returns a page, with a comment that names the module which generates it."""
    mark = f"<!-- This page is made by `{generator.replace('.', '/')}.py`. -->"
    return "\n\n".join([f"# {title}", mark, *parts]) + "\n"


def escape(text: str) -> str:
    r"""Protects what Markdown would read as markup, outside of backticks.

    Example:
        >>> print(escape("*.csv or `*.npz`"))
        \*.csv or `*.npz`
    """
    marks = r"`[^`]*`|[*|<]|\b_"
    escapes = {"*": r"\*", "|": r"\|", "_": r"\_", "<": "&lt;"}
    return re.sub(marks, lambda match: escapes.get(match[0], match[0]), text)


def table(head: Cells, rows: Iterable[Cells]) -> str:
    """Writes a table in Markdown.

    Example:
        >>> print(table(("a", "b"), [("1", "")]))
        | a | b |
        |---|---|
        | 1 | |
    """
    cells = [head, ("---",) * len(head), *rows]
    lines = ["|".join(f" {cell} " if cell else " " for cell in row) for row in cells]
    return "\n".join(f"|{line}|" for line in lines).replace(" --- ", "---")
