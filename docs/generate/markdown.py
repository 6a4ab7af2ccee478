"""What the generated pages have in common."""

from collections.abc import Iterable

Cells = tuple[str, ...]


def format_page(title: str, generator: str, parts: Iterable[str]) -> str:
    """Returns a page that tells its editor which module to change instead."""
    mark = f"<!-- This page is made by `{generator.replace('.', '/')}.py`. -->"
    return "\n\n".join([f"# {title}", mark, *parts]) + "\n"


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
