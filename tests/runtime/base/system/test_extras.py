"""The command that installs an extra works from any folder, and without PyPI's copy."""

import json
import shlex
import sys
from pathlib import Path

import pytest

from diamond.runtime.base.system.extras import format_extra_command

METADATA = """\
Name: diamondc
Version: 1.2
Requires-Dist: click>=8
Requires-Dist: old; python_version > "3"
Requires-Dist: pillow<14,>=11; extra == "data"
Requires-Dist: jax[tpu]; extra == "data"
Requires-Dist: torch; extra == "torch"
"""
PROJECT = '[project]\nname = "diamondc"\nversion = "1.2"\n'
REQUIREMENTS = ["pillow<14,>=11", "jax[tpu]"]


@pytest.fixture
def clone(tmp_path):
    folder = tmp_path / "Ann's 100% clone"
    folder.mkdir()
    (folder / "pyproject.toml").write_text(PROJECT)
    return folder


@pytest.fixture
def advise(tmp_path, monkeypatch):
    """Returns what follows `install` for a Diamond that was installed from `origin`."""

    def run(origin, *others):
        record = tmp_path / "diamondc-1.2.dist-info"
        record.mkdir()
        (record / "METADATA").write_text(METADATA)
        if origin is not None:
            text = origin if isinstance(origin, str) else json.dumps(origin)
            (record / "direct_url.json").write_text(text)
        monkeypatch.syspath_prepend(tmp_path)
        words = shlex.split(format_extra_command("data", *others))
        assert sys.executable in words
        return words[words.index("install") + 1 :]

    return run


def test_the_clone_is_named_by_its_whole_path(advise, clone):
    origin = {"url": clone.as_uri(), "dir_info": {}}
    assert advise(origin, "jax==1") == [f"{clone}[data]", "jax==1"]


def test_an_editable_installation_stays_editable(advise, clone):
    origin = {"url": clone.as_uri(), "dir_info": {"editable": True}}
    assert advise(origin) == ["-e", f"{clone}[data]"]


@pytest.mark.parametrize("project", [None, "[", "", PROJECT.replace("1.2", "1.3")])
def test_a_clone_that_is_gone_or_has_moved_on_is_not_installed(advise, clone, project):
    (clone / "pyproject.toml").unlink()
    if project is not None:
        (clone / "pyproject.toml").write_text(project)
    assert advise({"url": clone.as_uri(), "dir_info": {}}) == REQUIREMENTS


@pytest.mark.parametrize(
    "origin", [None, "{", "[]", {"url": "file:///a.whl", "archive_info": {}}]
)
def test_without_a_clone_the_requirements_are_named(advise, origin):
    assert advise(origin) == REQUIREMENTS


def test_a_clone_that_was_never_installed_names_itself(monkeypatch):
    format_extra_command("data")  # Imports what it needs while that can be found.
    monkeypatch.setattr(sys, "path", [])
    monkeypatch.setattr(sys, "meta_path", [])
    clone = Path(__file__).resolve().parents[4]
    assert shlex.split(format_extra_command("data"))[-1] == f"{clone}[data]"
