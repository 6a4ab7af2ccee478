import dataclasses
import errno
import json
import os
import shutil
import subprocess
import sys
import time
import types
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding, PartitionSpec
from orbax.checkpoint._src.serialization import replica_slices
from orbax.checkpoint.experimental.v1._src.handlers import pytree_handler

from diamond.compiler.plan import TensorSpec
from diamond.runtime.core.checkpoints import (
    CheckpointStore,
    CorruptCheckpointError,
    manifest,
    orbax_writer,
    unfinished,
)
from diamond.runtime.failures import RunError, SetupError


def state_at(step):
    """A state of every kind of leaf that an engine may hold."""
    mesh = jax.make_mesh(
        (2, 2), ("a", "b"), axis_types=(jax.sharding.AxisType.Auto,) * 2
    )
    rows = NamedSharding(mesh, PartitionSpec("a", "b"))
    spread = NamedSharding(mesh, PartitionSpec(("a", "b")))
    return {
        "step": step,
        "params": (jax.device_put(jnp.arange(16.0).reshape(4, 4) + step, rows), None),
        "codes": jax.device_put(jnp.full((4, 2), step, jnp.int8), spread),
        "narrow": jnp.array([1.5, -0.0], jnp.bfloat16),
        "zeros": np.array([-0.0, 0.0, np.nan, np.inf, -np.inf]),
        "empty": np.zeros((0, 3), np.float32),
        "key": jax.random.key(step),
        "rate": 0.25,
        "done": False,
    }


def same_bits(left, right):
    assert jax.tree.structure(left) == jax.tree.structure(right)
    for one, other in zip(jax.tree.leaves(left), jax.tree.leaves(right), strict=True):
        assert type(one) is type(other)
        if isinstance(one, jax.Array):
            assert one.sharding == other.sharding
            assert one.dtype == other.dtype
            if jnp.issubdtype(one.dtype, jax.dtypes.prng_key):
                one, other = jax.random.key_data(one), jax.random.key_data(other)
        assert np.asarray(one).tobytes() == np.asarray(other).tobytes()


def flat(value):
    return {"x": np.full(8, float(value))}


@pytest.fixture
def store(tmp_path):
    return CheckpointStore(tmp_path / "checkpoints", warn=WARNED.append)


WARNED: list[str] = []


@pytest.fixture(autouse=True)
def forget_warnings():
    WARNED.clear()


def test_a_state_comes_back_bit_for_bit_on_the_same_shardings(store):
    store.save(7, state_at(7), {"scheme": "tiny"})
    assert store.latest_step() == 7
    assert store.metadata(7) == {"scheme": "tiny"}
    same_bits(store.restore(7, state_at(0)), state_at(7))


def test_fp64_does_not_come_back_narrowed(store):
    with jax.enable_x64(True):
        state = {"x": jnp.arange(3.0) / 3, "n": 5}
        store.save(1, state, {})
        with pytest.raises(SetupError, match=r"`x` .* float64 .* as float32"):
            store.restore(1, state)
    jax.config.update("jax_enable_x64", True)
    try:
        same_bits(store.restore(1, state), state)
    finally:
        jax.config.update("jax_enable_x64", False)


def test_an_abstract_state_is_enough_to_restore(store):
    state = {"params": state_at(3)["params"]}
    store.save(3, state, {})
    like = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), state
    )
    same_bits(store.restore(3, like), state)


def test_the_newest_two_are_kept(store):
    for step in (10, 20, 30):
        store.save(step, flat(step), {})
    assert store.all_steps() == (20, 30)
    assert sorted(path.name for path in store.directory.iterdir()) == [
        "step-00000020",
        "step-00000030",
    ]


def test_a_step_whose_manifest_is_corrupt_is_never_rotated_away(tmp_path):
    notes, weights = [], [TensorSpec("w", (2,), "float32")]
    store = CheckpointStore(tmp_path, warn=notes.append, frozen_tensors=weights)
    first, later = ({"params": {"w": jnp.full(2, x)}, "n": 0} for x in (1.0, 2.0))
    file = store.save(10, first, {"archived": True}) / manifest.NAME
    intact = file.read_bytes()
    file.write_bytes(intact[:-1])
    for step in (20, 30, 40):
        store.save(step, later, {})
    assert store.all_steps() == (10, 30, 40)
    [note] = notes
    assert "step 10" in note
    file.write_bytes(intact)
    same_bits(store.restore(10, first), first)


@pytest.fixture
def quick_store(store, monkeypatch):
    """Writes one small file in place of a step's arrays, since Orbax is slow."""

    def write(path, arrays, *_):
        path.mkdir()
        (path / "x").write_text(repr(arrays))
        return lambda: None

    monkeypatch.setattr(orbax_writer, "start_write", write)
    return store


@pytest.mark.parametrize("lost", [[10], [30], [10, 20, 30]])
def test_a_step_that_has_lost_its_manifest_is_set_aside(quick_store, lost):
    store, steps = quick_store, {10, 20, 30}
    for step in sorted(steps):
        store.save(step, flat(step), {"archived": True})
    for step in lost:
        (store.path(step) / manifest.NAME).unlink()
    assert store.recover() == max(steps.difference(lost), default=None)
    assert len(WARNED) == len(lost)
    for step in lost:
        assert (store.path(step).with_suffix(".damaged") / "state/x").exists()


def test_no_save_destroys_what_a_step_without_its_manifest_needs(quick_store):
    store = quick_store
    (store.save(10, flat(1), {}) / manifest.NAME).unlink()
    weights = store.directory / f"frozen-{'0' * 16}"
    (weights / "state").mkdir(parents=True)
    store.save(10, flat(2), {})
    assert store.list_quarantined() == [10]
    assert weights.exists()


@pytest.mark.parametrize(
    "operation", ["shutil.rmtree", "diamond.runtime.base.storage.files.write_atomic"]
)
def test_what_a_kill_leaves_is_deleted_in_silence(quick_store, monkeypatch, operation):
    store = quick_store
    prepare(store)
    with monkeypatch.context() as patch, pytest.raises(Died):
        patch.setattr(operation, Death(0).wrap(None))
        store.save(30, flat(3), {})
    assert len(store.all_steps()) == 2
    store.recover()
    assert len(list(store.directory.iterdir())) == 2
    assert not WARNED


def test_a_step_whose_manifest_cannot_be_read_now_is_not_rotated_away(
    quick_store, monkeypatch
):
    store, read = quick_store, manifest.files.read_regular
    archived = store.save(10, flat(1), {"archived": True})
    store.save(20, flat(2), {})

    def fail_for_archived(folder, *arguments):
        if folder == archived:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(folder, *arguments)

    monkeypatch.setattr(manifest.files, "read_regular", fail_for_archived)
    store.save(30, flat(3), {})
    assert store.all_steps() == (10, 20, 30)


def test_a_file_that_is_not_ours_is_never_deleted(store):
    path = store.save(10, flat(1), {})
    (path / "notes.txt").write_text("mine")
    (path / "MANIFEST.json").unlink()
    unfinished.mark(path)
    assert store.recover() is None
    assert (path / "notes.txt").read_text() == "mine"
    store.save(10, flat(2), {})
    assert store.restore(10, flat(0))["x"][0] == 2
    assert (path / "notes.txt").exists()


def test_a_file_that_only_begins_like_ours_is_never_deleted(store):
    notes = store.save(10, flat(1), {}) / "state_notes.txt"
    notes.write_text("mine")
    (notes.parent / "state.orbax-checkpoint-tmp").mkdir()
    (notes.parent / "MANIFEST.json").unlink()
    unfinished.mark(notes.parent)
    store.recover()
    assert list(notes.parent.iterdir()) == [notes]


def files_of(path):
    return sorted(each for each in path.rglob("*") if each.is_file())


def full_files_of(path):
    return [each for each in files_of(path) if each.stat().st_size]


def flip(path, seed=0):
    rng = np.random.default_rng(seed)
    data = bytearray(path.read_bytes())
    data[rng.integers(len(data))] ^= 1 << rng.integers(8)
    path.write_bytes(data)


def test_a_flipped_bit_in_any_file_is_found_and_the_older_step_taken(store, tmp_path):
    store.save(10, state_at(10), {})
    path = store.save(20, state_at(20), {})
    whole = tmp_path / "whole"
    shutil.copytree(store.directory, whole)
    names = [each.relative_to(path) for each in full_files_of(path)]
    assert len(names) > 5
    for number, name in enumerate(names):
        shutil.rmtree(store.directory)
        shutil.copytree(whole, store.directory)
        WARNED.clear()
        flip(path / name, seed=number)
        assert store.recover() == 10
        assert len(WARNED) == 1
        assert str(name) in WARNED[0]
        aside = store.directory / "step-00000020.damaged"
        assert aside.is_dir()
    same_bits(store.restore(10, state_at(0)), state_at(10))


MUTATIONS = {
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:-1]),
    "emptied": lambda path: path.write_bytes(b""),
    "deleted": lambda path: path.unlink(),
    "longer": lambda path: path.write_bytes(path.read_bytes() + b"\0"),
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_other_damage_is_found(store, name):
    path = store.save(10, flat(1), {})
    for each in full_files_of(path):
        data = each.read_bytes()
        MUTATIONS[name](each)
        with pytest.raises(CorruptCheckpointError, match=each.name):
            store.restore(10, flat(0))
        each.write_bytes(data)
    store.restore(10, flat(0))


def test_restoring_does_not_trust_a_file_outside(store):
    path = store.save(10, flat(1), {})
    victim = files_of(path / "state")[0]
    moved = store.directory / "moved"
    victim.rename(moved)
    victim.symlink_to(moved)
    with pytest.raises(CorruptCheckpointError, match="outside the checkpoint"):
        store.restore(10, flat(0))


def test_steps_that_are_all_damaged_do_not_pass_for_a_fresh_start(store):
    flip(full_files_of(store.save(10, flat(1), {}))[0])
    with pytest.raises(RunError, match="every checkpoint"):
        store.recover()
    assert store.recover() is None


def test_another_state_is_refused_by_name(store):
    store.save(10, {"a": np.zeros(3, np.float32), "b": np.zeros(1)}, {})
    like = {"a": np.zeros(4, np.float32), "c": np.zeros(1)}
    with pytest.raises(SetupError) as error:
        store.restore(10, like)
    assert "a: saved float32[3], now float32[4]" in str(error.value)
    assert "b: saved float64[1], now nothing" in str(error.value)


def test_a_failed_save_leaves_the_older_step(store, monkeypatch):
    store.save(10, flat(1), {})

    def full(*args):
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("os.fsync", full)
        with pytest.raises(RunError, match=r"step 20 .*no space left"):
            store.save(20, flat(2), {})
    assert store.recover() == 10
    assert store.restore(10, flat(0))["x"][0] == 1
    assert not (store.directory / "step-00000020").exists()


@pytest.mark.slow
def test_a_full_disk_is_told_in_one_line(tmp_path):
    code = """
import pathlib, resource, sys, numpy as np
from diamond.runtime.core.checkpoints import CheckpointStore
store = CheckpointStore(pathlib.Path(sys.argv[1]))
resource.setrlimit(resource.RLIMIT_FSIZE, (20000, 20000))
try:
    store.save(1, {"x": np.arange(50000.0)}, {})
except Exception as error:
    print(type(error).__name__, error)
"""
    command = [sys.executable, "-c", code, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stdout.startswith("RunError the checkpoint of step 1 could not be")
    assert "file too large" in done.stdout
    assert "Traceback" not in done.stderr


def test_a_folder_that_cannot_be_read_is_told(store, monkeypatch):
    store.save(10, flat(1), {})

    def refuse(path):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("pathlib.Path.iterdir", refuse)
    with pytest.raises(RunError, match=r"checkpoints cannot be used: .*denied"):
        store.latest_step()


def test_a_crash_between_any_two_operations_leaves_a_whole_step(tmp_path, monkeypatch):
    """Every rename, deletion and flush of a save is a place to die."""
    calls = count_operations(tmp_path / "counting", monkeypatch)
    assert calls > 10
    for moment in range(calls):
        folder = tmp_path / str(moment)
        store = CheckpointStore(folder, warn=WARNED.append)
        prepare(store)
        with monkeypatch.context() as patch:
            died = die_at(patch, moment)
            with pytest.raises(Died):
                store.save(30, flat(3), {})
        assert died.count > moment
        again = CheckpointStore(folder, warn=WARNED.append)
        latest = again.recover()
        assert latest in (20, 30)
        assert again.restore(latest, flat(0))["x"][0] == latest // 10
        assert len(again.all_steps()) >= 2
    assert not WARNED


class Died(BaseException):
    pass


class Death:
    def __init__(self, moment):
        self.moment = moment
        self.count = 0

    def wrap(self, operation):
        def wrapped(*args, **kwargs):
            self.count += 1
            if self.count == self.moment + 1:
                raise Died
            return operation(*args, **kwargs)

        return wrapped


def die_at(patch, moment):
    import pathlib

    death = Death(moment)
    patch.setattr("os.fsync", death.wrap(__import__("os").fsync))
    patch.setattr("shutil.rmtree", death.wrap(shutil.rmtree))
    for name in ("rename", "unlink", "rmdir"):
        operation = getattr(pathlib.Path, name)
        patch.setattr(pathlib.Path, name, death.wrap(operation))
    return death


def prepare(store):
    store.save(10, flat(1), {})
    store.save(20, flat(2), {})


def count_operations(folder, monkeypatch):
    store = CheckpointStore(folder)
    prepare(store)
    with monkeypatch.context() as patch:
        death = die_at(patch, 10**6)
        store.save(30, flat(3), {})
    return death.count


@pytest.mark.parametrize("failing", ["02/MANIFEST.json", "00000002/"])
def test_a_step_that_cannot_be_looked_at_now_is_not_given_up(
    tmp_path, monkeypatch, failing
):
    for step in (1, 2):
        CheckpointStore(tmp_path).save(step, {"x": np.ones(2)}, {})
    before = sorted(tmp_path.rglob("*"))

    def stat(path, *, stat=os.stat, **options):
        if failing in str(path):
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return stat(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", stat)
        with pytest.raises(SetupError, match=r"(?i)input/output error"):
            CheckpointStore(tmp_path).recover()
    assert sorted(tmp_path.rglob("*")) == before


def test_the_manifest_is_readable_json(store):
    path = store.save(10, flat(1), {"mesh": {"host": 2}})
    content = json.loads((path / "MANIFEST.json").read_text())
    assert content["meta"] == {"mesh": {"host": 2}}
    assert content["leaves"] == [{"name": "x", "dtype": "float64", "shape": [8]}]


@pytest.mark.parametrize("code", [errno.EMFILE, errno.EIO, errno.ESTALE])
@pytest.mark.parametrize("name", ["MANIFEST.json", "state/"])
def test_a_file_that_cannot_be_read_now_is_not_damaged(store, monkeypatch, name, code):
    store.save(10, flat(1), {})
    opened = manifest.files.open_regular

    def refuse(folder, path, *args, **options):
        if path.startswith(name):
            raise OSError(code, os.strerror(code))
        return opened(folder, path, *args, **options)

    with monkeypatch.context() as patch:
        patch.setattr(manifest.files, "open_regular", refuse)
        with pytest.raises(SetupError, match=r"cannot be read: .*retry once"):
            store.recover()
    assert [path.name for path in store.directory.iterdir()] == ["step-00000010"]
    assert store.recover() == 10
    assert not WARNED


def without_records(path):
    """Signs a manifest that names no file, as who wrote the folder could."""
    content = dataclasses.replace(manifest.read_manifest(path), files=())
    manifest.write_manifest(content, path)


def test_a_state_that_the_manifest_does_not_name_is_refused(store, tmp_path):
    path = store.save(10, flat(1), {})
    without_records(path)
    with pytest.raises(CorruptCheckpointError, match="not listed in the manifest"):
        store.restore(10, flat(0))
    (path / "state").rename(tmp_path / "other")
    (path / "state").symlink_to(tmp_path / "other")
    with pytest.raises(
        CorruptCheckpointError, match="state: is a link or not a directory"
    ):
        store.restore(10, flat(0))


def test_a_file_more_than_the_manifest_names_is_refused(store):
    path = store.save(10, flat(1), {})
    (path / "state" / "more").write_text("")
    with pytest.raises(
        CorruptCheckpointError, match="state/more: not listed in the manifest"
    ):
        store.restore(10, flat(0))


def offloaded_state():
    """Two replicas of an array that is large enough for Orbax to divide its writing."""
    mesh = jax.sharding.Mesh(jax.devices()[:2], "replica")
    sharding = NamedSharding(mesh, PartitionSpec(), memory_kind="pinned_host")
    return {"x": jax.device_put(np.eye(1024, dtype=np.float32), sharding)}


def test_an_offloaded_state_is_not_sliced_on_a_device(tmp_path, monkeypatch):
    slices, slice_in_dim = [], jax.lax.slice_in_dim

    def record_slice(*arguments, **keywords):
        slices.append(slice_in_dim(*arguments, **keywords))
        return slices[-1]

    monkeypatch.setattr(jax.lax, "slice_in_dim", record_slice)
    store, state = CheckpointStore(tmp_path), offloaded_state()
    store.save(1, state, {})
    assert not slices
    same_bits(store.restore(1, state), state)


def test_an_offloaded_state_is_released_before_training_goes_on(tmp_path, monkeypatch):
    views, to_host = [], replica_slices.transfer_arrays_to_host

    def record_views(*arguments, **keywords):
        arrays = to_host(*arguments, **keywords)
        parts = (part for array in arrays for part in array.replica_slices)
        views.extend(weakref.ref(part.unsliced_data) for part in parts)
        return arrays

    monkeypatch.setattr(replica_slices, "transfer_arrays_to_host", record_views)
    finish = CheckpointStore(tmp_path).start_save(1, offloaded_state(), {})
    is_pinned = [view() is not None for view in views]
    finish()
    assert is_pinned == [False]


def test_a_write_may_take_hours(tmp_path, monkeypatch):
    # Orbax reads this clock when the write begins, and others to see what has passed.
    clock = types.SimpleNamespace(time=lambda: time.time() - 6 * 3600)
    monkeypatch.setattr(pytree_handler, "time", clock)
    store = CheckpointStore(tmp_path)
    store.save(1, {"x": np.arange(4.0)}, {})
    assert store.latest_step() == 1
