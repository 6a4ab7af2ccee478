"""The command in this process, and copies of what the releases stored."""

import json
from types import SimpleNamespace

import pytest

from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.checkpoints import identity


@pytest.fixture
def call_json(capsys):
    """Runs a command that prints JSON, and returns that."""

    def call(*arguments, exit_code=0):
        code = run_guarded(diamondc, [str(each) for each in arguments])
        out, err = capsys.readouterr()
        assert code == exit_code, err
        return json.loads(out)

    return call


@pytest.fixture
def copy_trials(copy_release, monkeypatch):
    """Copies trials, and reports the versions of the libraries that trained them.

    The digests of journal formats 1 and 2 include those versions.
    All else in a digest is computed by the code under test.
    """

    def copy(feature, release="b95044f4"):
        expected = copy_release(f"{release}/{feature}")
        versions = expected["versions"] | {"diamondc": "99.0"}  # Any later release.
        libraries = SimpleNamespace(version=versions.__getitem__)
        monkeypatch.setattr(identity, "metadata", libraries)
        return expected

    return copy
