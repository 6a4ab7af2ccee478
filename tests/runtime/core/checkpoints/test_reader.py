"""Checkpoints that are read beside the run that writes them, and odd files there."""

import contextlib
import logging
import os
import shutil
import threading
import types
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import pytest

import diamond
from diamond.compiler.parallelism.padding import NO_PADDING
from diamond.compiler.step.task import BlockUse
from diamond.runtime.base.processes.peers import CoordinatedPeers
from diamond.runtime.core.checkpoints import CheckpointReader, CheckpointStore
from diamond.runtime.core.checkpoints.manifest import CorruptCheckpointError
from diamond.runtime.core.checkpoints.reader import wrap_io_errors
from diamond.runtime.core.training.saving.restore import Place
from diamond.runtime.core.training.saving.restore import restore as restore_host
from diamond.runtime.core.training.saving.start import Start
from diamond.runtime.failures import RunError, SetupError
from tests.runtime.base.processes.stores import Texts, in_threads


def flat(value):
    return {"x": np.full(8, float(value))}


@pytest.fixture
def warned():
    return []


@pytest.fixture
def store(tmp_path, warned):
    return CheckpointStore(tmp_path / "checkpoints", warn=warned.append)


@pytest.fixture
def reader(store, warned):
    return CheckpointReader(store.directory, warn=warned.append)


def content_of(folder):
    return {
        path: (path.lstat().st_mtime_ns, path.is_file() and path.read_bytes())
        for path in folder.rglob("*")
    }


@pytest.mark.parametrize(("saved", "named"), [(10, 20), (20, 10)])
def test_a_checkpoint_under_the_name_of_another_step_is_corrupt(
    store, reader, saved, named
):
    store.save(saved, flat(1), {}).rename(store.path(named))
    with pytest.raises(CorruptCheckpointError, match=f"holds step {saved}"):
        reader.verify(named)


def test_reading_changes_nothing(store, reader, warned):
    store.save(10, flat(1), {})
    damaged = store.save(20, flat(2), {})
    (damaged / "MANIFEST.json").write_text("{}")
    half = store.path(30) / "state.orbax-checkpoint-tmp"
    half.mkdir(parents=True)
    (half / "part").write_text("being written")
    before = content_of(store.directory)
    assert reader.latest_step() == 10
    assert reader.restore_latest(flat(0))["x"][0] == 1
    program = types.SimpleNamespace(abstract_state=flat(0), scheme=diamond.Scheme("a"))
    program.task = types.SimpleNamespace(block_use=BlockUse(), roles={})
    program.executables = types.SimpleNamespace(padding=NO_PADDING)
    with pytest.warns(UserWarning, match="step 20 is corrupt"):
        state = diamond.restore(program, store.directory.parent)
    assert state["x"][0] == 1
    assert content_of(store.directory) == before
    assert "step 20 is corrupt" in warned[0]
    assert store.recover() == 10
    assert content_of(store.directory) != before


@pytest.mark.parametrize("is_read_first", [False, True])
def test_a_step_that_the_run_deletes_meanwhile_is_no_damage(
    store, warned, is_read_first
):
    class Slow(CheckpointReader):
        """While it reads a state, the run saves two more."""

        def _load(self, step, targets):
            def go_on():
                for later in range(step + 10, 50, 10):
                    store.save(later, flat(later / 10), {})

            if is_read_first:
                arrays = super()._load(step, targets)
                go_on()
                return arrays
            go_on()
            return super()._load(step, targets)

    store.save(10, flat(1), {})
    store.save(20, flat(2), {})
    reader = Slow(store.directory, warn=warned.append)
    assert reader.restore_latest(flat(0))["x"][0] == 4
    assert store.all_steps() == (30, 40)
    assert not warned


def test_a_step_that_is_deleted_while_it_is_checked_is_no_damage(store, warned):
    class Slow(CheckpointReader):
        def verify(self, step):
            for later in range(step + 10, 50, 10):
                store.save(later, flat(later / 10), {})
            super().verify(step)

    store.save(10, flat(1), {})
    store.save(20, flat(2), {})
    assert Slow(store.directory, warn=warned.append).latest_step() == 40
    assert not warned


def test_processes_retry_together_if_one_finds_the_step_deleted(store):
    class Racing(CheckpointReader):
        """Rank 1 reads step 20 too late. Rank 0 has just seen it intact."""

        def _load(self, step, targets):
            if step == 20 and self._peers.rank == 1:
                first_is_done.wait(0.3)
                (store.path(20) / "MANIFEST.json").unlink()
                raise RunError("deleted")
            return flat(step)

    def restore(rank):
        reader = Racing(store.directory, peers=CoordinatedPeers(texts, rank, 2))
        state = reader.restore_latest(flat(0))
        first_is_done.set()
        return state["x"][0]

    store.save(10, flat(10), {})
    store.save(20, flat(20), {})
    texts, first_is_done = Texts(), threading.Event()
    assert in_threads(2, restore) == [10, 10]


def test_only_counters_outside_reset_subtrees_start_at_the_step(store):
    zero = jnp.int32(0)
    store.save(10, flat(1), {})
    new = {"optimizer": {"count": zero}, "rules": {"a": {"count": zero, "v": zero}}}
    place = Place(flat(0) | new, lambda: new, lambda *arguments: arguments)
    start = Start(10, {}, {}, ["a change"], store.directory)
    state, reset = restore_host(start, store, place)
    assert reset == {"rules/a"}
    assert state["optimizer"]["count"] == 10
    assert state["rules"]["a"]["count"] == 0


def test_overlapping_reads_silence_orbax_until_the_last_ends(monkeypatch):
    logger, records = logging.getLogger("absl"), []
    monkeypatch.setattr(logger, "disabled", False)
    monkeypatch.setattr(logger, "filters", [])
    monkeypatch.setattr(logger, "callHandlers", records.append)
    with contextlib.ExitStack() as first:
        first.enter_context(wrap_io_errors("first"))
        with wrap_io_errors("second"):
            first.close()
            logger.critical("during")
    logger.critical("after")
    assert [record.msg for record in records] == ["after"]


def test_steps_that_are_all_damaged_are_told(store, reader):
    (store.save(10, flat(1), {}) / "MANIFEST.json").write_text("{}")
    with pytest.raises(RunError, match="every checkpoint"):
        reader.restore_latest(flat(0))
    assert store.all_steps() == (10,)


def test_a_damaged_manifest_hides_only_its_own_step(store, reader):
    older = store.save(10, flat(1), {})
    store.save(20, flat(2), {"history": "a"})
    assert reader.list_metadata("history") == [[10, None], [20, "a"]]
    (older / "MANIFEST.json").write_text("{}")
    assert reader.list_metadata("history") == [[20, "a"]]


def link(path, to):
    if to.is_dir():
        shutil.copytree(to, to.with_name("elsewhere"))
        path.symlink_to(to.with_name("elsewhere"))
    else:
        path.symlink_to("/dev/zero")


ODD = {
    "link": link,
    "pipe": lambda path, to: os.mkfifo(path),
    "file": lambda path, to: path.write_text("mine"),
}


@pytest.mark.parametrize("name", ODD)
def test_what_has_the_name_of_a_step_and_is_none_is_set_aside(store, reader, name):
    whole = store.save(10, flat(1), {})
    odd = store.path(20)
    ODD[name](odd, whole)
    assert reader.latest_step() == 10
    assert os.path.lexists(odd)
    assert store.recover() == 10
    assert not os.path.lexists(odd)
    store.save(20, flat(2), {})
    assert store.recover() == 20
    if name == "link":
        assert files_in(store.directory / "elsewhere") == files_in(whole)


def files_in(folder):
    return [path.relative_to(folder) for path in sorted(folder.rglob("*"))]


def test_another_way_to_write_a_step_is_none(store, reader):
    whole = store.save(10, flat(1), {})
    shutil.copytree(whole, whole.with_name("step-0000000020"))
    assert reader.latest_step() == 10


@pytest.mark.parametrize("name", ["link", "file"])
def test_what_has_the_name_of_the_folder_and_is_none_is_refused(
    store, reader, tmp_path, name
):
    (tmp_path / "other").mkdir()
    ODD[name](store.directory, tmp_path / "other")
    for use in (store.recover, reader.latest_step):
        with pytest.raises((SetupError, RunError), match="is a link or not a dir"):
            use()


def test_links_and_pipes_beside_what_was_written_are_damage(store, reader):
    path = store.save(10, flat(1), {})
    os.mkfifo(path / "state" / "more")
    with pytest.raises(RunError, match="every checkpoint"):
        reader.latest_step()


def test_no_room_for_a_checkpoint_is_found_before_it_is_needed(store, monkeypatch):
    store.recover()
    store.check_free_space(flat(0))

    def nearly_full(path: Path) -> types.SimpleNamespace:
        return types.SimpleNamespace(f_bavail=1, f_frsize=63, f_blocks=1)

    monkeypatch.setattr("os.statvfs", nearly_full)
    with pytest.raises(SetupError, match=r"little space .*64 B needed, 63 B free"):
        store.check_free_space(flat(0))
