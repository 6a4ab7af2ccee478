import contextlib
import importlib
import json
import queue
import re
import shutil
import threading
import time
import types
from pathlib import Path

import pytest
from obstore.exceptions import AlreadyExistsError

from diamond.runtime.assembly.run_storage import to_run_path
from diamond.runtime.base import run_storage
from diamond.runtime.base.processes.peers import _classify_failure, _make_failure
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.run_layout import PIN_FILE
from diamond.runtime.core.checkpoints import CheckpointReader, CheckpointStore
from diamond.runtime.core.data.dataset import Fingerprint
from diamond.runtime.core.training.saving.lost_steps import check_complete
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.saving.run_store import RunStore
from diamond.runtime.core.training.saving.start import find_start
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.extensions.buckets import clients, lease, publisher, silence
from diamond.runtime.extensions.buckets.bucket import QUICK_SECONDS, Bucket
from diamond.runtime.extensions.buckets.lease import Lease, LeaseLostError, hold_lease
from diamond.runtime.extensions.buckets.uploader import Uploader
from diamond.runtime.failures import RunError, SetupError
from tests.helpers.buckets import (
    URL,
    fail,
    list_steps,
    open_reader,
    restore,
    training,
    wait_for_upload,
    wait_until_idle,
)
from tests.helpers.disk_errors import fail_a_listing


def test_after_every_request_the_bucket_has_only_whole_checkpoints(memory):
    moments = []
    memory.before = lambda name: moments.append(memory.read_all())
    with training() as save:
        for step in (1, 2, 3):
            save(step)
            wait_for_upload()
    assert list_steps(memory) == [2, 3]
    latest = []
    for objects in moments:
        manifests = {k: json.loads(v) for k, v in objects.items() if "MANIFEST" in k}
        for name, manifest in manifests.items():
            paths = {f"{Path(name).parent}/{x['path']}" for x in manifest["files"]}
            assert {"run/run.json", *paths} <= objects.keys()
        latest.append(max((x["step"] for x in manifests.values()), default=0))
    assert latest == sorted(latest)
    assert set(latest) == {0, 1, 2, 3}


def list_marks(memory):
    return [name for name in memory.read_all() if name.endswith(".partial")]


def test_no_kill_leaves_a_step_that_looks_as_if_it_had_lost_its_manifest(memory):
    moments = []
    with training(print) as save:
        save(1), save(2)
        wait_for_upload()
        # After an outage, one round sends two steps, and deletes two others.
        memory.before = fail
        save(3), save(4)
        memory.before = lambda name: moments.append(memory.read_all())
    assert list_steps(memory) == [3, 4]
    assert not list_marks(memory)
    memory.before = lambda name: None
    for objects in moments:
        memory.store.delete(list(memory.read_all()))
        for name, data in objects.items():
            memory.store.put(name, data)
        store = CheckpointStore(open_reader().directory)
        assert store.list_without_manifest() == []


def test_the_marks_that_a_kill_has_left_are_removed(memory):
    with training() as save:
        save(2)
    whole, never_begun = (f"run/checkpoints/.step-{x:08}.partial" for x in (2, 1))
    for name in whole, never_begun:
        memory.store.put(name, b"")
    with training():
        pass
    assert whole not in list_marks(memory)
    with training() as save:
        save(3)
    assert not list_marks(memory)
    # Google's client deletes the objects of one request in any order.
    memory.deletions.clear()
    with training() as save:
        save(4)
    for names in memory.deletions:
        assert len({name.endswith(".partial") for name in names}) == 1


def test_a_run_that_has_lost_its_lease_marks_no_checkpoint(memory):
    with training() as save:
        save(2)
    bucket, kept = Bucket(Path("s3/lab/run")), {"checkpoints/step-00000001"}
    uploader = Uploader(Path(), {}, bucket, Lease(bucket, "former"), pytest.fail)
    with pytest.raises(LeaseLostError):
        uploader.delete_checkpoints(kept, kept)
    assert not list_marks(memory)


def test_a_checkpoint_that_cannot_be_listed_is_not_taken_for_deleted(
    tmp_path, monkeypatch
):
    CheckpointStore(tmp_path / "checkpoints").save(1, {"x": 1}, {})
    with monkeypatch.context() as patch, pytest.raises(OSError):
        fail_a_listing(patch, tmp_path / "checkpoints")
        publisher.list_checkpoints(tmp_path)


def test_saves_go_on_while_the_store_is_away(memory):
    notes = queue.Queue()
    with training(notes.put) as save:
        memory.before = fail
        for step in (1, 2, 3):
            save(step)
        assert "does not answer" in notes.get(timeout=60)
        assert not list_steps(memory)
        memory.before = lambda name: None
        assert "up to date again" in notes.get(timeout=60)
    assert restore(open_reader()) == 3


def test_the_end_of_a_run_says_that_it_waits_for_the_store(memory, monkeypatch):
    monkeypatch.setattr(publisher, "PATIENCE_SECONDS", 3)
    notes = []

    def note(text):
        notes.append(text)
        if "waiting for the store" in text:
            memory.before = lambda name: None

    with training(note) as save:
        memory.before = fail
        save(1)
    assert "up to date again" in notes[-1]
    assert restore(open_reader()) == 1


def test_a_store_that_is_away_is_worth_a_restart_on_every_rank(memory):
    memory.before = fail
    with pytest.raises(SetupError, match="does not answer") as caught, training():
        pass
    elsewhere = _make_failure(0, *_classify_failure(caught.value))
    assert caught.value.exit_code == elsewhere.exit_code == 69


def test_an_endpoint_without_a_protocol_is_named(monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SKIP_SIGNATURE", "true")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "127.0.0.1:1")
    with pytest.raises(SetupError, match=r"AWS_ENDPOINT_URL.*https://") as caught:
        clients.connect("s3", "lab", 1)
    assert "127.0.0.1" not in str(caught.value)


def test_a_run_that_cannot_be_sent_is_kept(memory, monkeypatch):
    monkeypatch.setattr(publisher, "PATIENCE_SECONDS", 0)
    with pytest.raises(RunError, match="is in") as caught, training(print) as save:
        memory.before = fail
        save(1)
    assert caught.value.exit_code == 69  # A scheduler tries again.
    folder = Path(re.search(r"is in (\S+):", str(caught.value))[1])
    assert restore(CheckpointReader(folder / "checkpoints")) == 1


def test_shards_of_an_interrupted_save_are_replaced_and_other_files_stay(memory):
    with training() as save:
        save(1)
    shards = [x for x in memory.read_all() if "/state/" in x]
    for name in (*shards, "run/checkpoints/step-00000001/state/other"):
        memory.store.put(name.replace("01/", "02/", 1), b"left over")
    memory.store.put("run/checkpoints/.step-00000002.partial", b"")
    own = ["run/checkpoints/step-00000001/notes", "run/notes.json", "run-2/run.json"]
    for name in own:
        memory.store.put(name, b"mine")
    with training() as save:
        save(2), save(3)
    objects = memory.read_all()
    assert b"left over" not in objects.values()
    assert not objects.keys() & shards
    assert [objects[name] for name in own] == [b"mine"] * 3


def test_a_reader_follows_a_run_that_deletes_its_step(memory):
    with training() as save:
        save(1)
    early = memory.read_all()
    with training() as save:
        save(2), save(3)
    late = memory.read_all()
    for objects in (early, late):
        memory.store.delete(list(memory.read_all()))
        for name, data in objects.items():
            memory.store.put(name, data)
        if objects is early:
            reader = open_reader()
    assert restore(reader) == 3


@pytest.mark.parametrize(("exists", "frozen_at"), [(False, 1), (True, 1), (True, 2)])
def test_a_writer_frozen_at_any_request_overwrites_no_successor(
    memory, exists, frozen_at
):
    bucket, requests = Bucket(Path("s3/lab/run")), []
    if exists:
        memory.store.put("run/a", b"earlier")

    def freeze(name):
        requests.append(name)
        if len(requests) == frozen_at:
            memory.store.put("run/run.lock", b'{"writer": "successor"}')
            Lease(bucket, "successor").write("a", b"new")

    with hold_lease(bucket) as writer, pytest.raises(LeaseLostError):
        memory.before = freeze
        Lease(bucket, writer).write("a", b"old")
    assert memory.read_all()["run/a"] == b"new"


def take_over(memory, name):
    memory.store.put("run/run.lock", b'{"writer": "successor"}')
    memory.store.put(f"run/{name}", b"new")


@pytest.mark.parametrize("clock", ["monotonic", "time"])  # Sleep stops the first.
def test_a_writer_frozen_as_it_confirms_deletes_nothing(memory, monkeypatch, clock):
    memory.store.put("run/run.lock", b'{"writer": "frozen"}')
    clocks = types.SimpleNamespace(monotonic=lambda: 0, time=lambda: 0)
    monkeypatch.setattr(lease, "time", clocks)

    def get(name):
        answer = memory.store.get(name)
        take_over(memory, "a")
        setattr(clocks, clock, lambda: 25)
        return answer

    memory.get = get
    with pytest.raises(LeaseLostError):
        Lease(Bucket(Path("s3/lab/run")), "frozen").delete(["a"])
    assert memory.read_all()["run/a"] == b"new"


@pytest.mark.parametrize(("protocol", "count"), [("s3", 1000), ("gs", 10)])
def test_a_writer_frozen_between_deletions_deletes_no_more(memory, protocol, count):
    memory.store.put("run/run.lock", b'{"writer": "frozen"}')
    memory.before = lambda name: name == "run/0" and take_over(memory, "a")
    frozen = Lease(Bucket(Path(protocol, "lab/run")), "frozen")
    with pytest.raises(LeaseLostError):
        frozen.delete([*map(str, range(count)), "a"])
    assert memory.read_all()["run/a"] == b"new"


def test_a_run_warns_of_a_store_before_its_request_fails(memory, monkeypatch):
    notes, is_back = queue.Queue(), threading.Event()
    monkeypatch.setattr(silence, "POLL_SECONDS", 0.01)

    def stall(name):
        if "MANIFEST" in name:
            with monkeypatch.context() as patch:
                patch.setattr(silence, "SILENT_SECONDS", 0)
                is_back.wait(60)

    memory.before = stall
    with training(notes.put) as save:
        try:
            save(1)
            assert f"{URL} has been silent" in notes.get(timeout=60)
        finally:
            is_back.set()
        assert "answers again" in notes.get(timeout=60)
    assert restore(open_reader()) == 1


def test_a_run_that_has_lost_its_lease_stops_at_its_next_save(memory):
    notes = queue.Queue()
    with pytest.raises(RunError, match="taken over"), training(notes.put) as save:
        memory.store.put("run/run.lock", b'{"writer": "another"}')
        save(1)
        assert "taken over" in notes.get(timeout=60)
        with pytest.raises(RunError, match="taken over"):
            save(2)
    assert not list_steps(memory)


def test_a_store_that_ignores_conditions_is_refused(memory, monkeypatch):
    monkeypatch.setattr(memory, "put", lambda x, data, mode: memory.store.put(x, data))
    with pytest.raises(SetupError, match="no conditional writes"), training():
        pass


def test_a_prefix_with_other_objects_is_left_alone(memory):
    memory.store.put("run/thesis.pdf", b"mine")
    with pytest.raises(SetupError, match="neither empty"), training():
        pass
    assert list(memory.read_all()) == ["run/thesis.pdf"]


@pytest.mark.parametrize("url", ["s3://id:secret@lab/a", "gs://lab/../a", "s3://"])
def test_a_malformed_url_is_refused_and_not_repeated(url):
    with pytest.raises(SetupError, match="BUCKET/FOLDER") as caught:
        to_run_path(url)
    assert "secret" not in str(caught.value)


def test_a_cleared_cache_stops_the_run_and_deletes_nothing(memory, tmp_path):
    with training() as save:
        save(1), save(2)
    before, notes = memory.read_all(), queue.Queue()
    with pytest.raises(RunError, match="was deleted"), training(notes.put) as save:
        shutil.rmtree(to_run_path(URL))
        assert "was deleted" in notes.get(timeout=10)
        save(3)
    assert memory.read_all().keys() == before.keys()
    assert restore(open_reader()) == 2


def test_checkpoints_without_their_run_are_left_alone(memory):
    with training() as save:
        save(1)
    memory.store.delete("run/run.json")
    before = memory.read_all()
    with pytest.raises(SetupError, match="neither empty"), training():
        pass
    assert memory.read_all() == before


def test_credentials_that_fail_once_lose_no_checkpoint(memory, monkeypatch):
    failures, notes = [SetupError("the login has expired")], queue.Queue()

    def connect(protocol, name, seconds, *_):
        if seconds > QUICK_SECONDS and failures:
            raise failures.pop()
        return memory

    monkeypatch.setattr(clients, "connect", connect)
    with training(notes.put):
        (to_run_path(URL) / "long.json").write_bytes(bytes(2**20))
    assert "the login has expired" in notes.get_nowait()
    assert "run/long.json" in memory.read_all()


def test_the_newest_checkpoint_is_sent_first(memory, monkeypatch):
    monkeypatch.setattr(publisher, "ROUND_SECONDS", 600)
    sent = []
    with training() as save:
        wait_until_idle()
        memory.before = sent.append
        save(1), save(2)
    assert re.findall(r"(\d)/MANIFEST", str(sent)) == ["2", "1"]


@pytest.mark.parametrize("part", ["MANIFEST", "/state/"])
def test_a_damaged_checkpoint_is_set_aside_whole(memory, part):
    with training() as save:
        save(1), save(2)
    names = [x for x in memory.read_all() if "02/" in x]
    memory.store.put(next(x for x in names if part in x), b"{")
    with pytest.warns(UserWarning, match="corrupt"), training() as save:
        save(3), save(4)
    assert {x.replace("02/", "02.damaged/") for x in names} <= memory.read_all().keys()


def test_a_rank_waits_for_a_store_that_is_away_only_so_long(memory, monkeypatch):
    with training(print) as save:
        memory.before = fail
        save(1)
        with monkeypatch.context() as patch, pytest.raises(RunError, match="lacks"):
            patch.setattr(publisher, "PATIENCE_SECONDS", 0)
            wait_for_upload()
        memory.before = lambda name: None


def test_a_key_that_may_not_delete_is_refused_at_the_start(memory, monkeypatch):
    def deny(name):
        raise OSError("status code: 403")

    monkeypatch.setattr(memory, "delete", deny)
    with pytest.raises(SetupError, match="access is denied"), training():
        pytest.fail("it has started")


@pytest.mark.parametrize("is_released", [False, True])
def test_the_lease_of_a_cloned_machine_is_watched(memory, monkeypatch, is_released):
    owner = {"writer": files.make_writer_id(), "boot": "another", "host": "ubuntu"}
    memory.store.put("run/run.lock", json.dumps(owner).encode())
    monkeypatch.setattr(files, "is_running", lambda pid: False)
    monkeypatch.setattr(lease, "LEASE_SECONDS", 60)
    record = b"" if is_released else json.dumps(owner | {"nonce": 1}).encode()
    clock = {"time": time.time, "monotonic": time.monotonic, "strftime": time.strftime}
    clock["sleep"] = lambda seconds: memory.store.put("run/run.lock", record)
    monkeypatch.setattr(lease, "time", types.SimpleNamespace(**clock))
    refusal = pytest.raises(SetupError, match="in use")
    outcome = contextlib.nullcontext() if is_released else refusal
    with outcome, hold_lease(Bucket(Path("s3/lab/run"))) as writer:
        assert writer.encode() in memory.read_all()["run/run.lock"]


def test_a_lasting_error_at_the_end_is_not_worth_a_restart(memory, monkeypatch):
    def deny(name):
        raise OSError("status code: 403")

    monkeypatch.setattr(publisher, "PATIENCE_SECONDS", 0)
    with pytest.raises(RunError, match="denied") as caught, training(print) as save:
        memory.before = deny
        save(1)
    assert caught.value.exit_code == 3


def test_one_conflict_at_the_first_lock_is_tried_again(memory):
    conflicts = [AlreadyExistsError("status code: 409")]

    def conflict(name):
        if conflicts:
            raise conflicts.pop()

    memory.before = conflict
    with training() as save:
        save(1)
    assert list_steps(memory) == [1]


def test_a_clock_that_is_ahead_takes_no_live_lease(memory, monkeypatch):
    def renew(seconds=0):
        record = {"writer": "live", "nonce": time.monotonic_ns()}
        memory.store.put("run/run.lock", json.dumps(record).encode())

    renew()
    clock = {"monotonic": time.monotonic, "strftime": time.strftime, "sleep": renew}
    clock["time"] = lambda: time.time() + 3600
    monkeypatch.setattr(lease, "time", types.SimpleNamespace(**clock))
    monkeypatch.setattr(lease, "LEASE_SECONDS", 60)
    with pytest.raises(SetupError, match="in use"), training():
        pass


def test_only_diamonds_own_folders_are_listed(memory):
    memory.store.put("run/run.json", b"{}")
    for name in ("notes/a.png", "checkpoints/notes/a.png"):
        memory.store.put(f"run/{name}", b"mine")
    with training() as save:
        for step in (1, 2, 3):
            save(step)
            wait_for_upload()
    assert restore(open_reader()) == 3
    assert list_steps(memory) == [2, 3]
    assert all(re.match(r"run/checkpoints/step-\d+", x) for x in memory.listings)


def test_a_checkpoint_is_deleted_in_two_requests(memory):
    with training() as save:
        save(1), save(2)
        wait_for_upload()
        memory.deletions.clear()
        save(3)
    assert sum("step-00000001/" in str(names) for names in memory.deletions) == 2
    assert list_steps(memory) == [2, 3]


def test_a_resumed_run_has_the_digests_of_its_base(memory):
    with training() as save:
        files.write_atomic(to_run_path(URL), PIN_FILE, b"{}")
        save(1)
    with training():
        assert (to_run_path(URL) / PIN_FILE).read_bytes() == b"{}"


def test_large_checksums_cost_no_more_than_the_checkpoints(memory):
    with training() as save:
        (blocks := to_run_path(URL) / "blocks").mkdir()
        for step in range(1, 6):
            files.write_atomic(blocks, "0.npz", bytes([step]) * 2**20)
            files.write_atomic(blocks.parent, "inputs.json", b"{}")
            save(step)
            wait_for_upload()
    names = [name for name, _ in memory.writes]
    assert names.count("run/blocks/0.npz") == names.count("run/inputs.json") == 1
    assert memory.read_all()["run/blocks/0.npz"][0] == 5


@pytest.mark.parametrize("name", ["member", "run"])
def test_a_child_process_finds_the_storage_of_its_parents_copy(
    memory, monkeypatch, name
):
    copy = to_run_path(URL)
    monkeypatch.setattr(run_storage, "_storage_of_copies", None)  # as in a new process
    with pytest.raises(SetupError, match="only a copy of a bucket"):
        run_storage.find_run_storage(copy)
    module = importlib.import_module(f"diamond.runtime.cli.commands.{name}")
    [out] = (x for x in getattr(module, name).params if x.name == "out")
    assert (
        run_storage.find_run_storage(out.type.convert(str(copy), out, None)).url == URL
    )


def test_steps_that_have_lost_their_manifests_are_set_aside(memory):
    with training() as save:
        save(1)
        save(2)
    bucket = Bucket(Path("s3/lab/run"))
    bucket.delete([f"checkpoints/step-{x:08}/MANIFEST.json" for x in (1, 2)])
    shards = {k: v for k, v in memory.read_all().items() if "/state/" in k}
    with pytest.warns(match="lacks its MANIFEST"), training() as save:
        save(3)
    objects = memory.read_all()
    for name, data in shards.items():
        assert objects[name.replace("/state/", ".damaged/state/", 1)] == data


def test_a_later_step_without_its_manifest_is_set_aside_only_once(memory):
    with training() as save:
        save(1), save(9)
    memory.store.delete("run/checkpoints/step-00000009/MANIFEST.json")
    with pytest.warns(match="lacks its MANIFEST"), training() as save:
        save(2)
    assert CheckpointStore(open_reader().directory).list_without_manifest() == []


def test_a_run_without_any_manifest_is_refused_and_keeps_its_shards(memory):
    with training() as save:
        save(1)
        save(2)
    bucket = Bucket(Path("s3/lab/run"))
    bucket.delete([f"checkpoints/step-{x:08}/MANIFEST.json" for x in (1, 2)])
    shards = {k: v for k, v in memory.read_all().items() if "/state/" in k}
    with (
        pytest.raises(SetupError, match=f"{URL} had saved step 2"),
        open_run(to_run_path(URL), "tiny", note=pytest.fail) as run,
    ):
        check_complete(RunStore(run, Fingerprint({}), warn=pytest.fail))
    assert shards and shards.items() <= memory.read_all().items()


def test_an_old_step_that_has_lost_its_manifest_is_set_aside(memory):
    with open_run(to_run_path(URL), "tiny", note=pytest.fail) as run:
        store = CheckpointStore(run.checkpoints)
        store.best_step = 1
        for step in (1, 2, 3):
            store.save(step, {"x": step}, {})
    Bucket(Path("s3/lab/run")).delete(["checkpoints/step-00000001/MANIFEST.json"])
    shards = {k: v for k, v in memory.read_all().items() if "00001/state/" in k}
    with (
        pytest.warns(match="lacks its MANIFEST"),
        open_run(to_run_path(URL), "tiny", note=pytest.fail) as run,
    ):
        find_start(RunStore(run, Fingerprint({})), TrainingSchedule(9), 1, print)
    moved = {k.replace("/state/", ".damaged/state/", 1): v for k, v in shards.items()}
    assert moved and moved.items() <= memory.read_all().items()


def test_the_empty_folders_of_deleted_steps_are_no_steps(memory, monkeypatch):
    with training() as save:
        for step in (1, 2, 3, 4):
            save(step)
            wait_for_upload()
    # A store that keeps its objects in a file system, such as SeaweedFS, still lists a
    # folder for some time after its last object is gone.
    deleted = {f"checkpoints/step-{step:08}" for step in (1, 2)}
    empty = {"checkpoints": deleted} | {name: {f"{name}/state"} for name in deleted}
    list_folder = Bucket.list_folder

    def list_empty_folders_too(bucket, folder=""):
        entries, folders = list_folder(bucket, folder)
        return entries, folders | empty.get(folder, set())

    monkeypatch.setattr(Bucket, "list_folder", list_empty_folders_too)
    with open_run(to_run_path(URL), "tiny", note=pytest.fail) as run:
        assert CheckpointStore(run.checkpoints, warn=pytest.fail).recover() == 4
