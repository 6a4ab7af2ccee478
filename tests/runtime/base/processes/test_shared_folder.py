"""The run folder of several processes: one holds it, and all must see it."""

import json
from pathlib import Path

import pytest

from diamond.runtime.base.processes.peers import CoordinatedPeers
from diamond.runtime.base.storage import visibility
from diamond.runtime.base.storage.lock import hold_lock
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.failures import SetupError
from tests.runtime.base.processes.stores import Texts, in_threads


@pytest.fixture(autouse=True)
def soon(monkeypatch):
    monkeypatch.setattr(visibility, "RETRY_SECONDS", 0.001)


def opened(paths):
    """Returns what each process gets that opens one of the paths as the run folder."""
    store, number = Texts(), len(paths)

    def open_one(rank):
        peers = CoordinatedPeers(store, rank, number)
        with open_run(paths[rank], "tiny", peers) as run:
            return peers.all_gather(str(run.path))

    return in_threads(number, open_one)


def test_one_folder(tmp_path):
    path = tmp_path / "run"
    assert opened([path] * 3) == [[str(path)] * 3] * 3
    assert json.loads((path / "run.json").read_text()) == {"scheme": "tiny"}


@pytest.mark.parametrize("is_old", [False, True], ids=["none", "an old one"])
def test_another_folder_by_the_same_name_is_refused(tmp_path, is_old):
    paths = [tmp_path / "first", tmp_path / "other", tmp_path / "first"]
    if is_old:
        opened([paths[1]])
    results = opened(paths)
    assert {type(each) for each in results} == {SetupError}
    assert all("not shared with process 1:" in str(each) for each in results)


def test_one_folder_by_many_names(tmp_path):
    path, other, link = (tmp_path / name for name in ("run", "other", "link"))
    other.mkdir()
    link.symlink_to(path)
    assert opened([path, other / ".." / "run", link]) == [[str(path)] * 3] * 3


def test_names_that_only_the_hosts_know_as_one_are_refused(tmp_path, monkeypatch):
    (tmp_path / "run").mkdir()
    (tmp_path / "mount").symlink_to("run")  # as where it is mounted at another place
    monkeypatch.setattr(Path, "resolve", lambda path: path)
    results = opened([tmp_path / "run", tmp_path / "mount"])
    assert {type(each) for each in results} == {SetupError}
    assert all("under different paths" in str(each) for each in results)


def test_a_folder_in_use_is_refused_to_all(tmp_path):
    path = tmp_path / "run"
    path.mkdir()
    with hold_lock(path):
        results = opened([path] * 2)
    assert "is in use by process" in str(results[0])
    assert all(str(each).startswith("process 0 on ") for each in results[1:])


def test_what_a_supervisor_has_left_is_not_foreign(tmp_path):
    (tmp_path / "crash.json").write_text("{}")
    assert opened([tmp_path] * 2) == [[str(tmp_path)] * 2] * 2


def test_a_start_that_was_killed_as_it_marked_the_folder_is_not_foreign(tmp_path):
    (tmp_path / "run.json.partial").write_text("{")
    assert opened([tmp_path] * 2) == [[str(tmp_path)] * 2] * 2
    assert not (tmp_path / "run.json.partial").exists()


def test_a_student_elsewhere_is_refused(tmp_path):
    opened([tmp_path / "run"])
    (tmp_path / "run" / "student-00000020").symlink_to(tmp_path)
    (refusal,) = opened([tmp_path / "run"])
    assert "`student-00000020`: is a link or not a directory" in str(refusal)
