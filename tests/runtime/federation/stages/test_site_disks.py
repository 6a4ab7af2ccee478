"""A site checks its disk before it trains, and does without damaged checkpoints."""

from types import SimpleNamespace

import numpy as np
import pytest

from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.training.saving.run_store import RunStore
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.state import site_store

STATE = {"x": np.zeros(25, np.float32)}


@pytest.fixture
def open_site(tmp_path, monkeypatch):
    def open_store(warn=print, keep=None, steps=9):
        data = SimpleNamespace(files=(), merged=(), digests={})
        store = RunStore(RunDirectory(tmp_path), data, warn=warn)
        scheme = SimpleNamespace(train=SimpleNamespace(keep=keep, steps=steps))
        program = SimpleNamespace(abstract_state=STATE, init=dict)
        return site_store.SiteStore(store, program, scheme)

    monkeypatch.setattr(site_store, "ReplicaPlace", lambda program: program)
    return open_store


@pytest.mark.parametrize(
    ("settings", "count"), [({}, 3), ({"keep": "best"}, 4), ({"steps": 2}, 2)]
)
def test_all_checkpoints_must_fit_at_once(open_site, monkeypatch, settings, count):
    disk = SimpleNamespace(f_bavail=100 * count, f_frsize=1, f_blocks=1)
    monkeypatch.setattr("os.statvfs", lambda path: disk)
    site = open_site(**settings)
    site.recover()
    disk.f_bavail -= 1
    with pytest.raises(SetupError, match=f"{count} checkpoints .{count}00 B needed"):
        site.recover()
    # A checkpoint that is there already needs no further room.
    site.checkpoints.save(1, STATE, {})
    disk.f_bavail -= 99
    site.checkpoints.check_free_space(STATE, count)


def test_a_site_sets_its_only_checkpoint_aside_if_it_is_damaged(open_site):
    notes = []
    site = open_site(notes.append)
    path = site.checkpoints.save(3, STATE, {"history": "a"})
    (path / "state" / "_METADATA").write_text("damaged")
    assert site.recover().step is None and site.list_histories() == []
    assert path.with_suffix(".damaged").is_dir()
    assert "joins without a checkpoint" in notes[-1]


def test_a_stage_is_only_warned_of_the_room_for_a_copy(open_site, monkeypatch):
    disk = SimpleNamespace(f_bavail=300, f_frsize=1, f_blocks=1)
    monkeypatch.setattr("os.statvfs", lambda path: disk)
    site = open_site((notes := []).append)
    site._store.meta["stage"] = 1
    site.recover()
    assert "4 checkpoints" in notes[0]


def test_a_directory_takes_another_stage_only_under_another_cut(open_site):
    site, key = open_site(), "blocks of the stages"
    saved = {"stage": 2, "fields": {key: "1, 1, 2"}}
    site.checkpoints.save(3, STATE, saved)
    site._store.meta.update(saved, stage=1)
    with pytest.raises(SetupError, match=r"has stage 2, but .* for stage 1"):
        site.recover()
    site._store.meta["fields"] = {key: "2, 2"}
    site._check_stage(saved)
