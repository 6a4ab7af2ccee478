import pytest

from diamond.runtime.assembly.run_storage import open_to_read, to_run_path
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.log_pieces import join_pieces, open_log
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.extensions.buckets import logs
from tests.helpers.buckets import URL, fail, training, wait_for_upload


def make_lines(start, stop, mark=0):
    return b"".join(
        b'{"step": %d, "mark": %d}\n' % (i, mark) for i in range(start, stop)
    )


def append(name, data):
    with (to_run_path(URL) / name).open("ab") as file:
        file.write(data)


def read_on_a_disk(objects, folder):
    """Returns the log of a run that another tool has copied from the bucket."""
    folder.mkdir()
    for name, data in objects.items():
        if name.startswith("run/metrics"):
            (folder / name.removeprefix("run/")).write_bytes(data)
    names = sorted(folder.iterdir())
    with open_log(open_to_read(folder), "metrics.jsonl") as file:
        log = file.read()
    # The folder may be read-only, or a mounted bucket that a run still writes to.
    assert sorted(folder.iterdir()) == names
    join_pieces(folder)
    assert [path.read_bytes() for path in folder.iterdir()] == [log]
    return log


@pytest.mark.parametrize("name", ["metrics.jsonl", "events.jsonl"])
def test_a_checkpoint_sends_only_the_new_lines_of_a_whole_log(memory, name):
    memory.store.put("run/run.json", b"{}")
    memory.store.put(f"run/{name}", make_lines(0, 10_000))
    with training() as save:
        for step in range(3):
            append(name, make_lines(10_000 + step, 10_001 + step))
            save(step)
            wait_for_upload()
        assert sum(size for key, size in memory.writes if name in key) < 100
        killed = memory.read_all()
    # A run that has ended is an ordinary directory again.
    objects = {k: v for k, v in memory.read_all().items() if name in k}
    assert objects == {f"run/{name}": make_lines(0, 10_003)}
    for key, data in killed.items():
        memory.store.put(key, data)
    assert (open_to_read(URL) / name).read_bytes() == make_lines(0, 10_003)


class Sender:
    """Sends a log to a dictionary, and keeps what that holds after each request."""

    def __init__(self, folder):
        self.folder, self.objects, self.moments, self.sizes = folder, {}, [], []
        self.resume()

    def resume(self):
        sizes = {k.removeprefix("run/"): len(v) for k, v in self.objects.items()}
        self._sender = logs.LogSender(self.folder, "metrics.jsonl", sizes)

    def write(self, name, data):
        self.objects[f"run/{name}"] = data
        self.sizes.append(len(data))
        self.moments.append(dict(self.objects))

    def delete(self, names):
        for name in names:
            self.objects.pop(f"run/{name}", None)
        self.moments.append(dict(self.objects))

    def send(self, write=None):
        self._sender.send(self.folder, write or self.write, self.delete)


def test_bytes_and_objects_grow_slowly(tmp_path, monkeypatch):
    monkeypatch.setattr(logs, "PIECE_BYTES", 8000)
    sender, path = Sender(tmp_path), tmp_path / "metrics.jsonl"
    with path.open("ab", buffering=0) as file:
        for step in range(1000):
            file.write(make_lines(step, step + 1))
            sender.send()
    size = path.stat().st_size
    assert sum(sender.sizes) < 5 * size  # Sending it whole would take 500 times.
    assert max(sender.sizes) == 8000
    assert max(map(len, sender.moments)) < 3 * logs.MERGE_RATIO + size / 8000
    assert read_on_a_disk(sender.objects, tmp_path / "copy") == path.read_bytes()


@pytest.mark.parametrize("num_new", [0, 30])
@pytest.mark.parametrize("num_kept", [0, 15, 40, 45])
def test_a_kill_during_a_rewind_leaves_the_kept_lines(
    tmp_path, monkeypatch, num_kept, num_new
):
    monkeypatch.setattr(logs, "PIECE_BYTES", 300)
    sender, old = Sender(tmp_path), make_lines(0, 50)
    sender.objects["run/metrics.jsonl"] = make_lines(0, 30)  # It was stored whole.
    for stop in (30, 40, 42, 50):
        (tmp_path / "metrics.jsonl").write_bytes(make_lines(0, stop))
        sender.resume()
        sender.send()
    new = make_lines(0, num_kept) + make_lines(num_kept, num_kept + num_new, mark=1)
    files.write_atomic(tmp_path, "metrics.jsonl", new)
    sender.moments.clear()
    sender.send()
    seen = [read_on_a_disk(x, tmp_path / str(i)) for i, x in enumerate(sender.moments)]
    assert set(seen) <= {old, new}
    assert seen[-1] == new
    assert sum(map(len, sender.objects.values())) == len(new)


def test_a_write_whose_answer_was_lost_is_sent_again(tmp_path):
    sender, path = Sender(tmp_path), tmp_path / "metrics.jsonl"
    path.write_bytes(make_lines(0, 10))
    sender.send()
    path.write_bytes(make_lines(0, 11))
    with pytest.raises(OSError, match="refused"):
        sender.send(lambda name, data: fail(sender.write(name, data)))
    files.write_atomic(tmp_path, path.name, make_lines(0, 10))
    sender.send()
    assert sender.objects == {"run/metrics.jsonl": make_lines(0, 10)}


def test_a_run_that_goes_on_on_a_disk_has_its_whole_log(tmp_path):
    sender, path = Sender(tmp_path), tmp_path / "metrics.jsonl"
    for stop in (10, 11):
        path.write_bytes(make_lines(0, stop))
        sender.send()
    assert len(sender.objects) == 2
    (tmp_path / "run").mkdir()
    for name, data in (sender.objects | {"run/run.json": b"{}"}).items():
        (tmp_path / name).write_bytes(data)
    with open_run(tmp_path / "run", "tiny") as run:
        assert run.metrics.read_bytes() == make_lines(0, 11)


def test_a_users_own_log_is_neither_downloaded_nor_written(memory):
    memory.store.put("run/run.json", b"{}")
    memory.store.put("run/scores.jsonl", b"")
    with training() as save:
        assert not (to_run_path(URL) / "scores.jsonl").exists()
        memory.store.put("run/scores.jsonl", b"{}\n")
        save(1)
    assert memory.read_all()["run/scores.jsonl"] == b"{}\n"
