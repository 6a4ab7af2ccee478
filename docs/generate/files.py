"""The map of the source: each file with the first line of its docstring.

It stands in `docs/files.md`; a test holds it against the files.
"""

import ast
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDERS = ("dsl", "compiler", "runtime")
HEAD = """\
# Every file, in one line

From the docstrings, folder by folder. [Architecture](architecture.md) says how the
folders hang together.
"""


def file_map() -> str:
    """Returns the page.

    Example:
        >>> "split_step.py" in file_map()
        True
    """
    return "\n".join([HEAD, *_lines()])


def _lines() -> Iterator[str]:
    folders = sorted(
        path.parent for name in FOLDERS for path in (ROOT / name).rglob("__init__.py")
    )
    for folder in folders:
        name = folder.relative_to(ROOT)
        yield f"## `{name}/`\n"
        yield f"{_first_line(folder / '__init__.py')}\n"
        files = [each for each in sorted(folder.glob("*.py")) if each.stem[0] != "_"]
        for file in files:
            link = f"[`{file.name}`](../{name}/{file.name})"
            yield f"- {link}: {_first_line(file)}"
        if files:
            yield ""


def _first_line(file: Path) -> str:
    text = ast.get_docstring(ast.parse(file.read_text(encoding="utf-8")))
    assert text, f"{file} has no docstring"
    return text.partition("\n")[0]
