import contextlib
import errno
import json
import os
import shutil
import threading

import pytest

from diamond.runtime.assembly.run_storage import open_to_read, to_run_path
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.bucket_paths import find_copies
from diamond.runtime.extensions.buckets import bucket_copy, publisher, unsent
from diamond.runtime.extensions.buckets.errors import AwayError
from diamond.runtime.extensions.buckets.uploader import Uploader, list_below
from diamond.runtime.failures import RunError
from tests.helpers.buckets import (
    URL,
    fail,
    list_steps,
    open_reader,
    restore,
    training,
    wait_for_upload,
)
from tests.helpers.disk_errors import fail_a_listing

HERE = files.make_writer_id().partition("-")[0]
NO_PROCESS = 999_999_999


def kill_a_run(memory, unsent=(2, 3), host=HERE):
    """Leaves the copy of a run that has sent step 1 and then saved `unsent`."""
    dead = find_copies() / f"{host}-{NO_PROCESS}-{os.urandom(4).hex()}"
    with training(print) as save:
        save(1)
        wait_for_upload()
        memory.before = fail
        for step in unsent:
            (to_run_path(URL) / "metrics.jsonl").write_text(f'{{"step": {step}}}\n')
            save(step)
        objects, pins = memory.read_all(), shutil.ignore_patterns(".pins", "*.partial")
        shutil.copytree(to_run_path(URL), dead / "s3/lab/run", ignore=pins)
        memory.before = lambda name: None
    shutil.rmtree(to_run_path(URL))
    memory.store.delete(list(memory.read_all()))
    for name, data in objects.items():
        memory.store.put(name, data)
    return dead


def start_a_command():
    """Does what a new process does when it is given any bucket's URL."""
    bucket_copy.unsent.name_owner.__wrapped__(os.getpid())


def list_manifests():
    paths = find_copies().parent.rglob("MANIFEST.json")
    own = to_run_path(URL)
    return sorted(int(x.parent.name[5:]) for x in paths if not x.is_relative_to(own))


@pytest.mark.parametrize("host", [HERE, "0" * 8])
def test_the_next_run_resumes_from_what_a_killed_one_had_not_sent(memory, host):
    kill_a_run(memory, host=host)
    start_a_command()
    assert list_manifests() == [2, 3]
    notes = []
    with training(notes.append):
        assert list_steps(memory) == [2, 3]
        assert restore(open_reader()) == 3
    assert (open_to_read(URL) / "metrics.jsonl").read_text() == '{"step": 3}\n'
    assert notes == [f"sent the checkpoints that an earlier start had saved to {URL}"]
    assert list_manifests() == []


def test_a_killed_runs_copy_that_cannot_be_listed_is_not_deleted(memory, monkeypatch):
    dead = kill_a_run(memory)
    with monkeypatch.context() as patch:
        fail_a_listing(patch, dead / "s3")
        start_a_command()
    assert list_manifests() == [2, 3]


def test_shards_that_cannot_be_listed_are_not_taken_for_sent(tmp_path, monkeypatch):
    shards = tmp_path / "step-00000001/state/params"
    shards.mkdir(parents=True)
    fail_a_listing(monkeypatch, shards)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        list_below(tmp_path, shards.parent)


@pytest.mark.parametrize("change", ["trained", "deleted"])
def test_a_copy_is_only_named_once_the_bucket_has_moved_on(memory, tmp_path, change):
    dead = kill_a_run(memory)
    dead.rename(tmp_path / "away")
    if change == "trained":
        with training() as save:
            save(5)
    else:
        memory.store.delete(list(memory.read_all()))
    (tmp_path / "away").rename(dead)
    before, notes = list_steps(memory), []
    with training(notes.append):
        pass
    assert list_steps(memory) == before
    assert list_manifests() == [2, 3]
    assert "/unsent/" in notes[0]
    assert "step-00000003, which never reached" in notes[0]


def test_a_run_in_another_store_leaves_the_copy_alone(memory):
    dead = kill_a_run(memory, host="0" * 8)
    memory.config = {"endpoint": "another"}
    with training():
        pass
    assert list_steps(memory) == [1]
    assert (dead / "s3/lab/run/checkpoints/step-00000003").exists()


@pytest.mark.parametrize("is_whole", [True, False])
def test_the_shares_of_several_ranks_are_used_only_together(memory, tmp_path, is_whole):
    first = kill_a_run(memory)
    second = first.with_name(f"{HERE}-{NO_PROCESS}-{0:08}")
    shutil.copytree(first, second)
    for rank, dead in enumerate((first, second)):
        record = json.loads((dead / "s3/lab/run/.sent").read_text())
        record[2:4] = rank, 2
        (dead / "s3/lab/run/.sent").write_text(json.dumps(record))
        shards = sorted(x for x in dead.glob("**/step-*/state/**/*") if x.is_file())
        for shard in shards[rank::2]:
            shard.unlink()
    if not is_whole:
        shutil.rmtree(second)
    notes = []
    with training(notes.append):
        assert restore(open_reader()) == (3 if is_whole else 1)
    assert ("sent the" if is_whole else "not on these hosts") in notes[0]


def test_copies_with_nothing_new_are_deleted_once_their_process_is_gone(memory):
    here = kill_a_run(memory, unsent=())
    alive, abandoned = (here.with_name(f"{x * 8}-1-{0:08}") for x in "01")
    for other in (alive, abandoned):
        shutil.copytree(here, other)
    os.utime(abandoned, (0, 0))
    start_a_command()
    assert [x.exists() for x in (here, alive, abandoned)] == [False, True, False]
    with training():  # With the lease, it knows that the other writer has ended.
        assert list_manifests() == []


def test_a_copy_without_a_record_is_kept(memory):
    (kill_a_run(memory) / "s3/lab/run/.sent").unlink()
    start_a_command()
    assert list_manifests() == [2, 3]


@pytest.mark.parametrize("cause", ["lease", "outage", "interrupt"])
def test_a_process_that_lives_on_keeps_what_it_has_not_sent(memory, monkeypatch, cause):
    monkeypatch.setattr(publisher, "PATIENCE_SECONDS", 0)
    with contextlib.suppress(RunError, KeyboardInterrupt), training(print) as save:
        memory.before = fail
        save(1)
        if cause == "lease":
            memory.store.put("run/run.lock", b'{"writer": "another"}')
        if cause == "interrupt":
            raise KeyboardInterrupt
    open_to_read(URL, print)
    assert list_manifests() == [1]


def test_a_killed_run_sends_nothing_that_it_had_only_downloaded(memory):
    for name in ("run.json", "blocks/1.npz", "notes.json"):
        memory.store.put(f"run/{name}", b"{}")
    kill_a_run(memory)
    # Another process of that run has sent the first, and the user the second.
    for name in ("blocks/1.npz", "notes.json"):
        memory.store.put(f"run/{name}", b"newer")
    with training(print):
        assert list_steps(memory) == [2, 3]
    objects = memory.read_all()
    assert objects["run/blocks/1.npz"] == objects["run/notes.json"] == b"newer"


def test_a_manifest_whose_answer_was_lost_is_not_another_runs(memory, monkeypatch):
    commit = Uploader.commit

    def lose_answer(*arguments):
        commit(*arguments)
        memory.before = fail
        raise AwayError("no answer")

    monkeypatch.setattr(publisher, "PATIENCE_SECONDS", 0)
    with (
        monkeypatch.context() as patch,
        pytest.raises(RunError),
        training(print) as save,
    ):
        patch.setattr(Uploader, "commit", lose_answer)
        save(1)
        with contextlib.suppress(RunError):
            wait_for_upload()
        for step in (2, 3, 4):
            save(step)
    memory.before = lambda name: None
    with contextlib.suppress(FileNotFoundError):
        memory.store.delete("run/run.lock")
    with training(print):
        assert restore(open_reader()) == 4


def test_a_deleted_run_does_not_come_back_at_the_second_start(memory):
    copy = kill_a_run(memory) / "s3/lab/run"
    record = unsent._read_record(copy)
    unsent.write_record(copy, record._replace(sent={}))  # as if it had sent no step
    memory.store.delete(list(memory.read_all()))
    for _ in range(2):
        with training(print):
            assert list_steps(memory) == []


def test_a_copy_for_another_endpoint_is_named_and_left(memory):
    copy = kill_a_run(memory) / "s3/lab/run"
    unsent.write_record(copy, unsent._read_record(copy)._replace(store="other"))
    start_a_command()
    notes = []
    with training(notes.append):
        assert list_steps(memory) == [1]
    [note] = notes
    assert "was saved for another endpoint" in note
    assert list_manifests() == [2, 3]


def test_a_reader_is_told_of_a_newer_checkpoint_on_this_host(memory):
    kill_a_run(memory)
    start_a_command()
    with pytest.warns(UserWarning, match="step-00000003, which never reached"):
        open_to_read(URL)
    with training(print):
        pass
    open_to_read(URL, pytest.fail)


def test_a_run_that_waits_for_its_last_upload_says_so(memory, monkeypatch):
    monkeypatch.setattr(publisher, "SILENT_SECONDS", 0)
    notes, is_told = [], threading.Event()
    with training(lambda text: (notes.append(text), is_told.set())) as save:
        memory.before = lambda name: "checkpoints" in name and is_told.wait(5)
        save(1)
    [note] = notes
    assert note.startswith(f"sending the rest of the run to {URL}; if you stop")
