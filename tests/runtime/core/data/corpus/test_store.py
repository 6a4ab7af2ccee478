"""The store of tokens: work is done once, shared, taken up again, and never stale."""

import errno
import os
import shutil
import threading
import tracemalloc

import numpy as np
import pytest

import diamond
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.caches import inventory, marks
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.corpus import store
from diamond.runtime.core.data.corpus.open import open_text
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.failures import SetupError


class Bytes:
    """An encoder with one byte in each batch, which records what it encodes."""

    key, dtype = "test", np.dtype("u1")

    def __init__(self, on_byte=lambda byte: None):
        self.encoded, self.on_byte = "", on_byte

    def encode_files(self, paths, skip):
        for byte in "".join(path.read_text() for path in paths)[skip:]:
            self.on_byte(byte)
            self.encoded += byte
            yield store.Encoded(np.array([ord(byte)]), {"bytes": (1, 0, byte)}, [1])


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "SHARD_BYTES", 4)
    monkeypatch.setattr(store, "BATCHES_PER_PIECE", 2)
    monkeypatch.setattr(store, "count_cores", lambda: 1)
    (root := tmp_path / "data").mkdir()
    for name, text in enumerate(["abcde", "f", "g", "hijk"]):
        (root / f"{name}.txt").write_text(text)
    return root


def load(root, encoder=None):
    """Returns the text in the store, and what had to be encoded for it."""
    encoder = encoder or Bytes()
    shards = store.load_shards(sorted(root.glob("*.txt")), encoder, root, print)
    text = "".join(chr(x) for shard in shards for x in shard.tokens.to_array())
    assert store.merge_tallies(shards)["bytes"][::2] == (len(text), text[0])
    assert sum(len(shard.record.lengths) for shard in shards) == len(text)
    return text, encoder.encoded


def test_a_second_start_reads_no_shard(root, monkeypatch):
    assert load(root) == ("abcdefghijk",) * 2
    monkeypatch.setattr(store, "digest_file", None)
    monkeypatch.setattr(files, "hold_claim", None)
    assert load(root) == ("abcdefghijk", "")


def test_a_copied_or_renamed_corpus_is_not_encoded_again(root):
    load(root)
    copy = shutil.copytree(root, root.with_name("copy"), copy_function=shutil.copy)
    (copy / "0.txt").rename(copy / "4.txt")
    assert load(copy) == ("fghijkabcde", "")


def clear_stale(folder):
    marks.remove_marks()
    entries = inventory.list_entries(folder.parent, ["tokens"])
    assert inventory.delete_entries(x for x in entries if x.is_stale) == ["deleted"]


def test_stale_tokens_are_listed_and_never_deleted(root, monkeypatch, capsys):
    monkeypatch.setattr(inventory, "MIN_STALE_BYTES", 1)
    folder, other = root / ".diamond/tokens", Bytes()
    other.key = "another scheme's"
    store.load_shards([root / "0.txt"], other, root, print)
    running = store.load_shards([root / "3.txt"], Bytes(), root, print)
    load(root)
    (root / "0.txt").rename(root / "00.txt")
    store.load_shards([root / "00.txt"], other, root, print)
    capsys.readouterr()
    (root / "3.txt").write_text("HIJKL")
    load(root)
    warning = capsys.readouterr().out
    assert f"B of stale copies: `diamondc cache --clear --stale {root}`" in warning
    assert bytes(running[0].tokens.to_array().tolist()) == b"hijk"
    clear_stale(folder)
    assert sum(path.stat().st_size for path in folder.glob("*.tokens")) == 5 + 12
    assert load(root) == ("abcdefgHIJKL", "")


def test_stale_tokens_are_listed_before_they_fill_the_disk(root, monkeypatch, capsys):
    def fill_disk(_):
        monkeypatch.setattr(files, "open_atomic", fail)
        monkeypatch.setattr(files, "write_atomic", fail)
        fail()

    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(inventory, "MIN_STALE_BYTES", 1)
    load(root)
    (root / "3.txt").write_text("HIJKL")
    with pytest.raises(DataError, match="no space left"):
        load(root, Bytes(fill_disk))
    assert "B of stale copies" in capsys.readouterr().out
    clear_stale(root / ".diamond/tokens")
    assert sum(path.stat().st_size for path in root.rglob("*.tokens")) == 7


def test_a_change_is_noticed_even_if_size_and_time_are_kept(root):
    load(root)
    status = (root / "3.txt").stat()
    (root / "3.txt").write_text("HIJK")
    os.utime(root / "3.txt", ns=(status.st_atime_ns, status.st_mtime_ns))
    assert load(root) == ("abcdefgHIJK", "HIJK")


def test_an_interrupted_start_goes_on_inside_a_shard(root):
    def fail(byte):
        if byte == "d":
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        load(root, Bytes(fail))
    assert load(root) == ("abcdefghijk", "cdefghijk")


def test_a_shard_that_changes_while_it_is_encoded_is_not_stored(root):
    with pytest.raises(DataError, match=r"0\.txt has changed while it was read"):
        load(root, Bytes(lambda _: (root / "0.txt").write_text("ABCDEF")))
    (root / "0.txt").write_text("abcde")
    assert load(root) == ("abcdefghijk",) * 2


@pytest.mark.parametrize("damage", [b"", b"xx", None])
def test_a_damaged_piece_is_encoded_again(root, damage):
    load(root)
    [piece] = [x for x in root.rglob("*.tokens") if x.read_bytes() == b"cd"]
    piece.unlink() if damage is None else piece.write_bytes(damage)
    assert load(root) == ("abcdefghijk", "abcde")


def test_hosts_share_the_work(root):
    has_begun, other_is_done, results = threading.Event(), threading.Event(), []

    def wait_for_other(byte):
        has_begun.set()
        assert other_is_done.wait(60)

    host = threading.Thread(
        target=lambda: results.append(load(root, Bytes(wait_for_other)))
    )
    host.start()
    has_begun.wait()
    other = load(root, Bytes(lambda byte: byte == "k" and other_is_done.set()))
    host.join()
    assert [*results, other] == [("abcdefghijk", "abcde"), ("abcdefghijk", "fghijk")]


def test_a_corpus_that_cannot_be_written_to_uses_the_users_cache(root, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(root.parent))
    (root / ".diamond").write_text("This file is in the way.")
    assert [load(root)[1] for _ in range(2)] == ["abcdefghijk", ""]
    assert list(root.parent.glob("diamondc/tokens/*.tokens"))


def test_memory_does_not_grow_with_the_corpus(tmp_path):
    (tmp_path / "a.txt").write_text("A line of text.\n" * 2**21)
    tracemalloc.start()
    open_text(diamond.Text(files="a.txt"), ReadOptions(tmp_path), 64).batch_at(10**9)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 2**25 / 3


def test_a_changed_shard_is_named_on_resuming(tmp_path):
    for name in "abc":
        (tmp_path / f"{name}.txt").write_text(name * 99)
    model = diamond.Transformer(layers=1, width=8, heads=1, context=8)
    scheme = diamond.Scheme(
        "a", model, diamond.Text(2, "*.txt", held_out=0), diamond.Train(steps=1)
    )
    diamond.run(scheme, tmp_path / "run", root=tmp_path, engine="reference")
    (tmp_path / "b.txt").write_text("B" * 99)
    with pytest.raises(SetupError, match=r"`b\.txt` has changed since this run began"):
        diamond.run(scheme, tmp_path / "run", root=tmp_path, engine="reference")
