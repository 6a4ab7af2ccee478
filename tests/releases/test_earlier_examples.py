"""The examples that each release came with still work, as they were written then."""

import ast
import runpy
from pathlib import Path

import pytest

import diamond
from tests.releases.archives import HERE, read_release, unpack

FILES = read_release("examples")
RELEASES = sorted({path.parts[0] for path in FILES})
# These programs of the first release have been rewritten since. Each has its bound on
# the losses that it returns.
REWRITTEN = {"embed.py": 0.01, "own_tensor.py": 0.01, "own_pipeline.py": 0.5}
# These functions call nothing of Diamond, and changed along with another library.
WITHOUT_DIAMOND = {"draw_find"}


@pytest.mark.filterwarnings(r"ignore:D\d+")
@pytest.mark.fast_cases("322861fb", "9ec9e385", "ec5615ce")
@pytest.mark.parametrize("release", RELEASES)
def test_each_scheme_is_accepted(release, tmp_path):
    unpack(f"examples/{release}", tmp_path)
    for plugin in tmp_path.glob("methods/diamond_methods/[!_]*.py"):
        runpy.run_path(str(plugin))
    schemes = list(tmp_path.rglob("*.diamond"))
    assert len(schemes) > 20
    for path in schemes:
        try:
            diamond.load(path)
        except diamond.SchemeError as error:
            codes = {x.code for x in error.diagnostics if x.severity == "error"}
            # These schemes leave settings at `auto`, for `plan` to choose.
            assert (path.parent.name, codes) == ("planning", {"D034"}), error


@pytest.mark.slow
@pytest.mark.parametrize("name", REWRITTEN)
def test_a_rewritten_program_still_trains(name, tmp_path):
    unpack("examples/322861fb", tmp_path)
    losses = runpy.run_path(str(tmp_path / name))["main"]()
    assert all(loss < REWRITTEN[name] for loss in losses.values()), losses


def list_definitions(source):
    """Returns a program's assignments, functions and classes, without docstrings."""
    module = ast.parse(source)
    for node in ast.walk(module):
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and ast.get_docstring(node):
            node.body = node.body[1:]
    kinds = ast.Assign | ast.FunctionDef | ast.ClassDef
    return {
        ast.unparse(node)
        for node in module.body
        if isinstance(node, kinds) and getattr(node, "name", "") not in WITHOUT_DIAMOND
    }


def test_all_other_programs_are_among_the_present_examples():
    """Those have tests. If you rewrite one, run its former version in this file."""
    rewritten = {Path("322861fb", name) for name in REWRITTEN}
    for path, source in FILES.items():
        if path.suffix == ".py" and path not in rewritten:
            present = Path(HERE.parents[1], "examples", *path.parts[1:]).read_bytes()
            assert list_definitions(source) <= list_definitions(present), path
