"""A large message goes on after a restart, from the pieces that are sound."""

import io
import tracemalloc
from types import SimpleNamespace

import ml_dtypes
import numpy as np
import pytest

from diamond.runtime.actors.messages import MalformedError, RawMessage, encode_message
from diamond.runtime.base.console import gauge
from diamond.runtime.federation.network import spool, transfers
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.network.transfers import TransferError, Transfers
from tests.helpers.site_servers import allow

PIECE = 2**12


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(transfers, "PIECE_BYTES", PIECE)
    monkeypatch.setattr(transfers, "LARGE_BYTES", 4 * PIECE)
    monkeypatch.setattr(transfers, "DIGESTS_PER_MESSAGE", 3)


def make_model(seed=0, size=10 * PIECE + 1):
    values = np.random.default_rng(seed).integers(0, 256, size, np.uint8)
    odd = [np.array(1.5, ml_dtypes.bfloat16), np.zeros((0, 3)), np.eye(3, dtype=bool)]
    return RawMessage({"kind": "model"}, [values, *odd, np.arange(3.0), np.zeros(0)])


def join(buffers):
    return b"".join(x for x in buffers if x is not None)


def read(end, data):
    """Returns the last message in `data`."""
    file, message = io.BytesIO(data), None

    def read_into(buffer):
        if file.readinto(buffer) < len(buffer):
            raise EOFError

    while file.tell() < len(data):
        message = end.decode(read_into, allow)
    return message


def connect(files, is_expected=True):
    sender, receiver = Transfers(), Transfers(files, "site 0")
    read(sender, join(receiver.list_unfinished()))
    if is_expected:
        read(sender, join(receiver.expect("model", "m")))
    return sender, receiver


def break_off(folder, is_expected=True):
    """Leaves seven whole pieces of eleven on the disk."""
    sender, receiver = connect(Spool(folder), is_expected)
    with pytest.raises(EOFError):
        read(receiver, join(sender.encode(make_model()))[: int(7.5 * PIECE)])
    [path] = Spool(folder).folder.iterdir()
    return path


def assert_same(got, sent):
    assert join(encode_message(got)) == join(encode_message(sent))
    assert all(array.flags.aligned for array in got.arrays)


def count_full_pieces(folder, message, is_expected=True):
    sender, receiver = connect(Spool(folder), is_expected)
    estimate = sender.estimate_sent_bytes(message)
    data = join(sender.encode(message))
    assert_same(read(receiver, data), message)
    assert len(data) < estimate < len(data) + PIECE
    return len(data) // PIECE


@pytest.mark.parametrize("is_expected", [True, False])
def test_only_the_missing_pieces_are_sent_again(tmp_path, is_expected):
    path = break_off(tmp_path, is_expected)
    assert count_full_pieces(tmp_path, make_model(), is_expected) == 3
    assert path.exists() == is_expected


def test_a_damaged_piece_is_sent_again(tmp_path):
    with break_off(tmp_path).open("r+b") as file:
        file.seek(PIECE + 5)
        file.write(bytes(8))
    assert count_full_pieces(tmp_path, make_model()) == 4


@pytest.mark.parametrize("size", [1, PIECE - 64, 3 * PIECE + 5, 12 * PIECE])
def test_nothing_of_another_message_is_used(tmp_path, size):
    break_off(tmp_path)
    assert count_full_pieces(tmp_path, make_model(1, size)) == (size + 64) // PIECE


def test_a_piece_that_changes_after_it_was_listed_or_sent_is_noticed(tmp_path):
    path = break_off(tmp_path)
    sender, receiver = connect(Spool(tmp_path))
    path.write_bytes(bytes(7 * PIECE))
    with pytest.raises(TransferError, match="damaged"):
        read(receiver, join(sender.encode(make_model())))
    with pytest.raises(TransferError, match="damaged"):
        read(receiver, join(sender.encode(make_model()))[:-1] + b"?")


def test_a_later_message_leaves_the_arrays_of_an_earlier_one_alone(tmp_path):
    files, got = Spool(tmp_path), []
    for seed in range(2):
        sender, receiver = connect(files)
        got.append(read(receiver, join(sender.encode(make_model(seed)))))
    for seed in range(2):
        assert_same(got[seed], make_model(seed))


def test_the_rest_arrives_in_memory_if_the_disk_is_full(tmp_path, monkeypatch):
    path = break_off(tmp_path)
    monkeypatch.setattr(spool, "SPARE_BYTES", 2**62)
    assert count_full_pieces(tmp_path, make_model()) == 3
    assert path.stat().st_size == 7 * PIECE


def test_a_disk_that_refuses_a_write_is_not_tried_again(tmp_path, monkeypatch):
    path, files = break_off(tmp_path), Spool(tmp_path)
    monkeypatch.setattr(files, "_open", lambda *_: path.touch() or path.open("rb"))
    sender, receiver = connect(files)
    with pytest.raises(TransferError, match="cannot be stored"):
        read(receiver, join(sender.encode(make_model())))
    sender, receiver = connect(files)
    assert_same(read(receiver, join(sender.encode(make_model()))), make_model())


def test_open_transfers_and_the_checkpoint_share_the_free_space(tmp_path, monkeypatch):
    usage = SimpleNamespace(free=spool.SPARE_BYTES + 100)
    monkeypatch.setattr(spool.shutil, "disk_usage", lambda _: usage)
    files = Spool(tmp_path)
    files.reserved_bytes = 30
    with files.open("a", 40) as first, files.open("b", 40) as second:
        assert first and not second
    with files.open("b", 40) as second:
        assert second


def test_nothing_is_read_or_written_through_a_link(tmp_path):
    path = break_off(tmp_path)
    path.symlink_to(path.rename(tmp_path / "own"))
    assert count_full_pieces(tmp_path, make_model()) == 10
    assert (tmp_path / "own").stat().st_size == 7 * PIECE


def test_the_receiver_holds_a_few_pieces_at_a_time(tmp_path):
    sender, receiver = connect(Spool(tmp_path))
    data = join(sender.encode(make_model(size=500 * PIECE)))
    tracemalloc.start()
    try:
        read(receiver, data)
        assert tracemalloc.get_traced_memory()[1] < 50 * PIECE
    finally:
        tracemalloc.stop()


def test_a_peer_is_checked_as_in_any_message(monkeypatch):
    wrong = RawMessage({"kind": "a"}, [np.full(5 * PIECE, 2, np.uint8).view(bool)])
    with pytest.raises(MalformedError, match="boolean"):
        read(Transfers(), join(Transfers().encode(wrong)))
    monkeypatch.setattr(transfers, "MAX_DIGESTS", 2)
    for kinds in ("aaa", "abcde"):
        lists = [join(transfers._encode_list(kind, bytes(16))) for kind in kinds]
        read(Transfers(), b"".join(lists[:-1]))
        with pytest.raises(MalformedError, match="list of digests"):
            read(Transfers(), b"".join(lists))


def test_a_rate_counts_neither_kept_bytes_nor_the_wait_for_the_first(monkeypatch):
    times, notes = iter([0, 60, 61, 68, 69]), []
    monkeypatch.setattr(gauge, "time", SimpleNamespace(monotonic=times.__next__))
    shown = gauge.Gauge("sending", 100 * 2**20, notes.append)
    shown.skip(49 * 2**20)
    for _ in range(4):
        shown.add(2**20)
    assert notes == ["sending: 52 MiB of 100 MiB, 2.10 Mbit/s, 3:12 left"]
