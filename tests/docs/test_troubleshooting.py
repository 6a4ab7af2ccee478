"""The page on troubleshooting quotes messages that the source still has."""

import ast
import functools
import itertools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/reference/troubleshooting.md").read_text(encoding="utf-8")
MESSAGES = re.findall(r"^### `(.*)`$", PAGE, re.MULTILINE)


@functools.cache
def _list_strings(file: Path) -> list[str]:
    """Returns the strings of a file but its docstrings, with `…` for what varies."""
    nodes = list(ast.walk(ast.parse(file.read_text(encoding="utf-8"))))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    strings = []
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            parts = (
                p.value if isinstance(p, ast.Constant) else "…" for p in node.values
            )
            strings.append("".join(parts))
        elif isinstance(node, ast.Constant) and node not in docstrings:
            strings.append(str(node.value))
    return strings


@pytest.fixture(scope="module")
def texts() -> dict[Path, str]:
    files = [*(ROOT / "dsl").rglob("*.py"), *(ROOT / "runtime").rglob("*.py")]
    return {file: file.read_text(encoding="utf-8") for file in files}


@pytest.mark.parametrize("message", MESSAGES)
def test_a_message_is_in_the_source(message: str, texts: dict[Path, str]) -> None:
    pattern = re.compile(".+".join(map(re.escape, message.split("…"))))
    # Parsing is slow, so files with the most pairs of its words come first.
    pairs = [" ".join(pair) for pair in itertools.pairwise(message.split())] or [
        message
    ]
    files = sorted(texts, key=lambda file: -sum(one in texts[file] for one in pairs))
    assert any(pattern.search(text) for file in files for text in _list_strings(file))


def test_every_entry_is_a_message() -> None:
    assert len(MESSAGES) == PAGE.count("\n### ") > 20
