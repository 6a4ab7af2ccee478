"""Docstrings name what is there: attributes, arguments and errors."""

import ast
import builtins
import functools
import re
from pathlib import Path

ROOT = Path(__file__).parent.parent.parent
FOLDERS = ("dsl", "compiler", "runtime")
SECTION = r"^{}:\n((?:(?:    .*)?\n)*)"


def _names(docstring: str, section: str) -> list[str]:
    """Returns what a section describes: `name: What it is.`."""
    found = re.search(SECTION.format(section), docstring + "\n", re.MULTILINE)
    return re.findall(r"^    (\w+):", found[1], re.MULTILINE) if found else []


@functools.cache
def _nodes() -> list[tuple[str, ast.ClassDef | ast.FunctionDef, str]]:
    nodes = []
    for folder in FOLDERS:
        for path in sorted((ROOT / folder).rglob("*.py")):
            for node in ast.walk(ast.parse(path.read_text())):
                if isinstance(node, ast.ClassDef | ast.FunctionDef):
                    where = f"{path.relative_to(ROOT)}:{node.lineno} {node.name}"
                    nodes.append((where, node, ast.get_docstring(node) or ""))
    return nodes


def test_documented_attributes_exist():
    wrong = []
    for where, node, docstring in _nodes():
        if isinstance(node, ast.ClassDef):
            inside = {each.name for each in node.body if hasattr(each, "name")}
            names = [n for n in ast.walk(node) if isinstance(n, ast.Name)]
            inside |= {n.id for n in names if isinstance(n.ctx, ast.Store)}
            inside |= {n.attr for n in ast.walk(node) if isinstance(n, ast.Attribute)}
            told = set(_names(docstring, "Attributes"))
            wrong += [f"{where}: {name}" for name in sorted(told - inside)]
    assert not wrong, "\n".join(wrong)


def test_documented_arguments_exist():
    wrong = []
    for where, node, docstring in _nodes():
        if isinstance(node, ast.FunctionDef):
            spec = node.args
            every = [*spec.posonlyargs, *spec.args, *spec.kwonlyargs]
            names = {each.arg for each in every}
            names |= {each.arg for each in (spec.vararg, spec.kwarg) if each}
            extra = set(_names(docstring, "Args")) - names
            wrong += [f"{where}: {name}" for name in sorted(extra)]
    assert not wrong, "\n".join(wrong)


def test_documented_errors_exist():
    files = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
    text = "\n".join(path.read_text() for path in files)
    known = {*re.findall(r"^class (\w+)", text, re.MULTILINE), *dir(builtins)}
    wrong = []
    for where, _, docstring in _nodes():
        errors = {name for name in _names(docstring, "Raises") if name[0].isupper()}
        wrong += [f"{where}: {name}" for name in sorted(errors - known)]
    assert not wrong, "\n".join(wrong)
