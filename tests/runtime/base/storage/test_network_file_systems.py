"""File systems that cache lookups, keep locks to a host, or lack an operation."""

import errno
import json
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from orbax.checkpoint._src.serialization import tensorstore_utils
from PIL import Image

from diamond.dsl.vocabulary import Images
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.caches.rule import make_cache_dir
from diamond.runtime.base.storage.lock import hold_lock
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.cli.commands.run import run as run_command
from diamond.runtime.cli.process import ProcessOptions
from diamond.runtime.core.checkpoints import CheckpointReader, CheckpointStore
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import find_files
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.extensions.policy.daily_limit import DailyLimit
from diamond.runtime.failures import SetupError

STATE = {"x": np.arange(4, dtype=np.float32)}
CLAIM = ".diamond-lock"
ELSEWHERE = "00000000-1-00000000"
KILLED = """
import os, sys
from pathlib import Path
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage import lock
os.fsync = lambda _: None
folder = Path(sys.argv[1])
with lock.hold_lock(folder), files.lock_directory(folder):
    os.fsync = lambda _: os.kill(os.getpid(), 9)
    files.write_atomic(folder, sys.argv[2], b"{")
"""


def refuse(monkeypatch, name, code):
    def fail(*arguments, **options):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(name, fail)


def kill_a_writer(folder, name):
    assert subprocess.run([sys.executable, "-c", KILLED, folder, name]).returncode == -9


def list_names(folder):
    return {path.name for path in folder.iterdir()}


@pytest.fixture
def cache(monkeypatch):
    """Hides a missing name for 60 s of sleep or, like NFS, until its parent opens."""
    cache = SimpleNamespace(missing={}, slept=0.0, is_nfs=True)

    def wrap(name):
        real = getattr(os, name)

        def call(path, *arguments, **options):
            if isinstance(path, int):
                return real(path, *arguments, **options)
            target = Path(path)
            for hidden, since in list(cache.missing.items()):
                is_opened = name == "open" and target == hidden.parent
                if cache.slept >= since + 60 or (is_opened and cache.is_nfs):
                    del cache.missing[hidden]
                elif target.is_relative_to(hidden):
                    raise FileNotFoundError(errno.ENOENT, "cached as missing", path)
            try:
                return real(path, *arguments, **options)
            except FileNotFoundError:
                cache.missing[target] = cache.slept
                raise

        monkeypatch.setattr(os, name, call)

    real_sleep, thread = time.sleep, threading.current_thread()

    def sleep(seconds):
        # Threads that earlier tests have left must not advance this test's clock.
        if threading.current_thread() is thread:
            cache.slept += seconds
        else:
            real_sleep(seconds)

    for name in ("open", "stat", "lstat"):
        wrap(name)
    monkeypatch.setattr("time.sleep", sleep)
    monkeypatch.setattr("os.major", lambda device: 0)
    return cache


def make_second_host(first_host):
    return SimpleNamespace(
        rank=1,
        num_processes=2,
        run_on_first=lambda _: first_host(),
        all_gather=lambda value: [value, value],
    )


@pytest.mark.parametrize(
    ("is_nfs", "was_looked_up", "seconds"),
    [(True, True, 0), (False, True, 60), (False, False, 0)],
)
def test_a_new_run_directory_is_found(tmp_path, cache, is_nfs, was_looked_up, seconds):
    run_dir, cache.is_nfs = tmp_path / "run", is_nfs
    if was_looked_up:
        assert not run_dir.exists()

    def claim():
        run_dir.mkdir()
        (run_dir / "run.lock").write_text("first")
        return "first"

    with open_run(run_dir, "tiny", make_second_host(claim)) as run:
        assert (run.path, cache.slept) == (run_dir, seconds)


def test_run_joins_its_peers_without_a_lookup_of_the_directory(
    tmp_path, cache, monkeypatch
):
    def join(*_):
        raise SetupError("joined")

    monkeypatch.setattr(ProcessOptions, "join", join)
    scheme = tmp_path / "a.diamond"
    scheme.write_text("model mlp {}\ndata digits {}\ntrain { steps = 1 }\n")
    with pytest.raises(SetupError, match="joined"):
        run_command([str(scheme), "--out", f"{tmp_path}/runs/a"], standalone_mode=False)
    assert not [
        path for path in cache.missing if path.is_relative_to(tmp_path / "runs")
    ]


@pytest.mark.parametrize(("major", "seconds"), [(8, 5), (0, 65)], ids=["disk", "mount"])
def test_the_wait_for_a_run_directory_ends(
    tmp_path, cache, monkeypatch, major, seconds
):
    monkeypatch.setattr("os.major", lambda device: major)
    with pytest.raises(SetupError, match="not shared"):
        open_run(tmp_path / "run", "tiny", make_second_host(lambda: "")).__enter__()
    assert cache.slept == seconds


@pytest.mark.parametrize(("name", "is_nfs"), [("", True), ("state", False)])
def test_a_new_checkpoint_is_found(tmp_path, request, name, is_nfs):
    step_dir = CheckpointStore(tmp_path).save(1, STATE, {})
    cache = request.getfixturevalue("cache")
    cache.missing[step_dir / name], cache.is_nfs = 0.0, is_nfs
    reader = CheckpointReader(tmp_path, peers=make_second_host(lambda: None))
    np.testing.assert_array_equal(reader.restore(1, STATE)["x"], STATE["x"])


@pytest.mark.parametrize(
    "code", [errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, errno.EBADF]
)
def test_without_flock_the_lease_guards_a_run(tmp_path, monkeypatch, code):
    refuse(monkeypatch, "fcntl.flock", code)
    for _ in range(2):
        with open_run(tmp_path, "tiny"), pytest.raises(SetupError, match="in use"):
            hold_lock(tmp_path).__enter__()


def test_without_flock_a_restarted_container_takes_its_own_lease(tmp_path, monkeypatch):
    refuse(monkeypatch, "fcntl.flock", errno.ENOSYS)
    with hold_lock(tmp_path):
        left_by_a_kill = (tmp_path / "run.lock").read_bytes()
    (tmp_path / "run.lock").write_bytes(left_by_a_kill)
    with open_run(tmp_path, "tiny") as run:
        assert run.path == tmp_path


def test_without_flock_images_are_decoded(tmp_path, monkeypatch):
    for name in ("a/1.png", "b/2.png"):
        (tmp_path / "photos" / name).parent.mkdir(parents=True)
        Image.new("RGB", (2, 2), "white").save(tmp_path / "photos" / name)
    refuse(monkeypatch, "fcntl.flock", errno.ENOSYS)
    term = Images(files="photos", size=(2, 2), batch=2, held_out=0.0)
    assert open_data(term, ReadOptions(tmp_path)).batch_at(0)["x"].min() == 1


@pytest.mark.parametrize(
    ("call", "code", "key", "value"),
    [
        ("fcntl.flock", errno.ENOSYS, "file_io_locking", {"mode": "lockfile"}),
        ("os.fsync", errno.EINVAL, "file_io_sync", False),
    ],
)
def test_a_save_avoids_a_refused_call(tmp_path, monkeypatch, call, code, key, value):
    """TensorStore calls from C++, out of a mock's reach, so this reads its settings."""
    for name in ("_BASE_TS_CONTEXT", "_DEFAULT_OCDBT_TS_CONTEXT"):
        copy = dict(getattr(tensorstore_utils, name))
        monkeypatch.setattr(tensorstore_utils, name, copy)
    store = CheckpointStore(tmp_path)
    store.save(1, STATE, {})
    assert tensorstore_utils.get_ts_context()[key].to_json() != value
    refuse(monkeypatch, call, code)
    store.save(2, STATE, {})
    np.testing.assert_array_equal(store.restore(2, STATE)["x"], STATE["x"])
    for use_ocdbt in (False, True):
        context = tensorstore_utils.get_ts_context(use_ocdbt=use_ocdbt)
        assert context[key].to_json() == value


def test_hosts_with_local_locks_lose_no_entry_of_a_ledger(tmp_path, monkeypatch):
    ledger, write = tmp_path / "site.diamond.sent", files.write_atomic
    is_writing, has_met = threading.Event(), threading.Event()

    def write_slowly(*arguments):
        if not is_writing.is_set():
            is_writing.set()
            has_met.wait()  # until the other host has either finished or begun to wait
        write(*arguments)

    monkeypatch.setattr("fcntl.flock", lambda *_: None)
    monkeypatch.setattr("time.sleep", lambda _: has_met.set())
    monkeypatch.setattr(files, "write_atomic", write_slowly)
    first, second = (DailyLimit(ledger, 100, lambda _: 30, 1) for _ in range(2))
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(first.reserve_bytes, 0)
        is_writing.wait()
        try:
            assert second.reserve_bytes(0) is None
        finally:
            has_met.set()
        assert future.result() is None
    assert [sent for _, sent in json.loads(ledger.read_text())] == [30, 30]
    assert list_names(tmp_path) == {ledger.name}


def test_a_claim_of_another_host_lasts_until_it_is_not_renewed(tmp_path, monkeypatch):
    claim, clock = tmp_path / CLAIM, SimpleNamespace(now=0)
    claim.write_text(ELSEWHERE)

    def sleep(_):
        clock.now += 1
        if clock.now <= 100:
            os.utime(claim, (clock.now, clock.now))  # by a clock that is decades off

    monkeypatch.setattr("time.sleep", sleep)
    monkeypatch.setattr("time.monotonic", lambda: clock.now)
    with files.lock_directory(tmp_path):
        assert clock.now == 131
    assert not claim.exists()


def test_a_claim_that_a_kill_has_left_empty_runs_out(tmp_path, monkeypatch):
    (tmp_path / CLAIM).touch()
    monkeypatch.setattr(files, "CLAIM_SECONDS", 0.01)
    with files.lock_directory(tmp_path):
        assert (tmp_path / CLAIM).read_text()


def test_a_claim_is_renewed_and_is_no_data(tmp_path, monkeypatch):
    is_renewed = threading.Event()
    monkeypatch.setattr(files, "CLAIM_SECONDS", 0.01)
    (tmp_path / "a.txt").touch()
    monkeypatch.setattr("os.utime", lambda *_, **__: is_renewed.set())
    with files.lock_directory(tmp_path):
        assert is_renewed.wait(60)
        assert find_files(tmp_path, "*") == [tmp_path / "a.txt"]


def test_a_read_only_cache_can_be_locked(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        refuse(patch, "pathlib.Path.open", errno.EROFS)
        with files.lock_directory(tmp_path):
            assert not list_names(tmp_path)


def test_a_killed_start_leaves_nothing_in_the_way(tmp_path, monkeypatch):
    kill_a_writer(tmp_path, "crash.json")
    assert len(list_names(tmp_path) - {"run.lock", CLAIM}) == 1
    refuse(monkeypatch, "fcntl.flock", errno.ENOSYS)
    monkeypatch.setattr(files, "CLAIM_SECONDS", 10**6)  # no lease can run out
    with open_run(tmp_path, "tiny"):
        assert list_names(tmp_path) == {"run.lock", "run.json"}


def test_a_file_that_nfs_has_not_deleted_yet_is_not_foreign(tmp_path):
    (tmp_path / ".nfs000000000001").touch()
    with open_run(tmp_path, "tiny"):
        assert (tmp_path / "run.json").exists()


@pytest.mark.parametrize("name", ["file", "a.safetensors"])
def test_two_writers_of_one_file_both_succeed(tmp_path, monkeypatch, name):
    def write():
        if name == "file":
            files.write_atomic(tmp_path, name, b"whole")
        else:
            write_tensors(tmp_path / name, STATE)

    def interrupt(*arguments):
        monkeypatch.undo()
        write()
        os.replace(*arguments)  # noqa: PTH105

    monkeypatch.setattr("os.rename", interrupt)
    monkeypatch.setattr("os.replace", interrupt)
    write()
    assert list_names(tmp_path) == {name}


def test_only_abandoned_partial_files_are_deleted(tmp_path):
    cache_dir = make_cache_dir(tmp_path)
    old, fresh = (f"{name}.{ELSEWHERE}.partial" for name in ("old", "fresh"))
    for name in (old, fresh, "mine.partial"):
        (cache_dir / name).touch()
        if name != fresh:
            os.utime(cache_dir / name, (0, time.time() - 10**6))
    make_cache_dir(tmp_path)
    assert list_names(cache_dir) == {".gitignore", fresh, "mine.partial"}


def test_a_step_whose_manifest_was_cut_short_is_deleted(tmp_path):
    store = CheckpointStore(tmp_path)
    store.path(1).mkdir()
    (store.path(1) / f"MANIFEST.json.{ELSEWHERE}.partial").touch()
    assert (store.recover(), list_names(tmp_path)) == (None, set())


def test_a_failed_export_leaves_no_file(tmp_path, monkeypatch):
    refuse(monkeypatch, "os.fsync", errno.ENOSPC)
    with pytest.raises(OSError, match="No space"):
        write_tensors(tmp_path / "a.safetensors", STATE)
    assert not list_names(tmp_path)


def test_a_reader_of_an_old_step_does_not_end_the_run(tmp_path, monkeypatch):
    store = CheckpointStore(tmp_path)
    with monkeypatch.context() as patch:
        refuse(patch, "shutil.rmtree", errno.EBUSY)
        for step in (1, 2, 3):
            store.save(step, STATE, {})
    assert store.all_steps() == (2, 3)
    assert store.recover() == 3
    assert not store.path(1).exists()


def test_a_mount_that_cannot_rename_is_refused_before_training(tmp_path, monkeypatch):
    for name in ("os.rename", "os.replace"):
        refuse(monkeypatch, name, errno.ENOSYS)
    with pytest.raises(SetupError, match="cannot rename; use a disk"):
        CheckpointStore(tmp_path).check_free_space(STATE)
    assert not list_names(tmp_path)
    with pytest.raises(SetupError, match="cannot rename"):
        open_run(tmp_path, "tiny").__enter__()


@pytest.mark.parametrize("has_shard", [True, False])
def test_the_single_file_wins_over_an_old_index(tmp_path, has_shard):
    shard = "model-00001-of-00001.safetensors"
    if has_shard:
        write_tensors(tmp_path / shard, {"x": -STATE["x"]})
    index = json.dumps({"weight_map": {"x": shard}})
    (tmp_path / "model.safetensors.index.json").write_text(index)
    write_tensors(tmp_path / "model.safetensors", STATE)
    np.testing.assert_array_equal(read_tensors(tmp_path)["x"], STATE["x"])
