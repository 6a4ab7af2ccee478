"""A page adds a codec and a rule: its steps, and no others, are taken in a copy."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = ("grammar", "dsl", "compiler", "runtime", "diamond", "tests", "docs")
BLOCK = re.compile(r"```python\n# ([\w/.]+)(?:, in (\w+))?\n(.*?)```", re.DOTALL)
PAGE = ROOT / "docs/development/adding_an_algorithm.md"
STEPS = BLOCK.findall(PAGE.read_text(encoding="utf-8"))


def take_step(root: Path, path: str, table: str, code: str) -> None:
    """Writes a file, or adds to one: at its end, or a row at the end of a table."""
    file = root / path
    if not table:
        before = file.read_text() + "\n\n" if file.exists() else ""
        file.write_text(before + code)
        return
    imports = "".join(re.findall(r"^from .*\n", code, re.MULTILINE))
    row = re.sub(r"^from .*\n", "", code, flags=re.MULTILINE).rstrip(",\n") + ",\n"
    text = file.read_text()
    end = re.compile(rf"^({table}\b.*?^)(?=[)}}]$)", re.MULTILINE | re.DOTALL)
    text, rows = end.subn(lambda found: f"{found[1]}    {row}", text, count=1)
    assert rows == 1, f"{path} has no table {table}"
    file.write_text(re.sub(r"^(?=from |import )", imports, text, count=1, flags=re.M))


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("tree")
    for name in FOLDERS:
        ignored = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / name, root / name, symlinks=True, ignore=ignored)
    for step in STEPS:
        take_step(root, *step)
    return root


def run(root: Path, *command: str) -> str:
    env = {**os.environ, "PYTHONPATH": str(root)}
    done = subprocess.run(
        [sys.executable, *command], cwd=root, env=env, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "part", ["first", pytest.param("others", marks=pytest.mark.slow)]
)
def test_new_algorithms_train_beside_other_choices(tree: Path, part: str) -> None:
    run(tree, "-m", "tests.docs.train_with_new_algorithms", part)


@pytest.mark.fast_cases("compiler/exchange/re")
@pytest.mark.parametrize(
    ("path", "term"),
    [
        ("compiler/exchange/registry.py", "PowerOfTwo"),
        ("runtime/reference/compression/registry.py", "PowerOfTwo"),
        ("runtime/reference/consistency/registry.py", "Papa"),
    ],
)
def test_a_step_left_out_is_named(tree: Path, path: str, term: str) -> None:
    name = "diamond." + path.removesuffix(".py").replace("/", ".")
    whole = (tree / path).read_text()
    try:
        shutil.copy(ROOT / path, tree / path)
        with pytest.raises(AssertionError, match=f"`{term}` has no row in"):
            run(tree, "-c", f"import {name}")
    finally:
        (tree / path).write_text(whole)


@pytest.mark.slow
def test_tests_that_go_through_the_tables_take_them(tree: Path) -> None:
    in_python = "test_layout.py::test_every_term_that_is_built_is_at_hand_in_python"
    tests = "compiler/exchange/test_codecs.py", "dsl/legality", in_python
    run(tree, "-m", "pytest", "-q", *(f"tests/{each}" for each in tests))
