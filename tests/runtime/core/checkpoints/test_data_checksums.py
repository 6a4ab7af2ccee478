"""What was read of large files is held against what is read in later starts."""

import io
import os

import numpy as np
import pytest

from diamond.runtime.core.checkpoints.data_checksums import ChecksumStore
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.blocks import BlockFile
from diamond.runtime.failures import SetupError


def opened(folder, *blocks):
    """Returns a file in blocks of a byte, some of which were read."""
    file = BlockFile(folder / "a", block_bytes=1)
    for block in blocks:
        file.read(block)
    return file


def record(folder, file, rank=0):
    return ChecksumStore(folder / "blocks", rank, {"contents of a": file})


def test_what_any_process_has_read_is_expected_of_all(tmp_path):
    (tmp_path / "a").write_bytes(b"abcd")
    record(tmp_path, opened(tmp_path, 0), rank=0).write()
    record(tmp_path, opened(tmp_path, 2), rank=1).write()
    (tmp_path / "a").write_bytes(b"abXD")
    file = opened(tmp_path, 3)
    record(tmp_path, file).load()
    assert [file.read(block) for block in (0, 1, 3)] == [b"a", b"b", b"D"]
    with pytest.raises(DataError, match=r"a has changed .* at offset 2:"):
        file.read(2)


def test_what_was_read_before_is_judged_at_once(tmp_path):
    (tmp_path / "a").write_bytes(b"abcd")
    record(tmp_path, opened(tmp_path, 0, 1)).write()
    (tmp_path / "a").write_bytes(b"aXcd")
    with pytest.raises(DataError, match=r"a has changed .* at offset 1:"):
        record(tmp_path, opened(tmp_path, 0, 1)).load()


def test_without_large_files_nothing_is_written(tmp_path):
    ChecksumStore(tmp_path / "blocks", 0, {}).write()
    assert not list(tmp_path.iterdir())


def npz(save=np.savez, **arrays):
    data = io.BytesIO()
    save(data, **arrays)
    return data.getvalue()


NAME = "contents of a"
WHOLE = npz(**{NAME: np.ones(4, np.uint32)})
ENTRY = WHOLE.index(b"PK\x01\x02")  # in the table at the end


def with_field(place, value):
    """Returns a record with another number in its table of entries."""
    changed = bytearray(WHOLE)
    changed[ENTRY + place] = value
    return bytes(changed)


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"PK\x03\x04",
        b"junk",
        npz(**{NAME: np.array(["x"] * 4)}),
        npz(**{NAME: np.ones(4, np.int64)}),
        npz(**{NAME: np.ones((4, 1), np.uint32)}),
        npz(np.savez_compressed, **{NAME: np.zeros(2**20, np.uint32)}),
        with_field(8, 1),  # encrypted
        with_field(10, 99),  # compressed in a way that nobody knows
    ],
    ids=range(9),
)
def test_a_record_that_cannot_be_read_is_told_with_a_way_out(tmp_path, content):
    (tmp_path / "a").write_bytes(b"abcd")
    record(tmp_path, opened(tmp_path, 0)).write()
    (tmp_path / "blocks" / "0.npz").write_bytes(content)
    with pytest.raises(SetupError, match=r"0\.npz cannot be read.*delete it"):
        record(tmp_path, opened(tmp_path)).load()


def test_a_record_is_replaced_whole(tmp_path):
    (tmp_path / "a").write_bytes(b"abcd")
    file = opened(tmp_path, 0)
    for block in range(3):
        file.read(block)
        record(tmp_path, file).write()
    (path,) = (tmp_path / "blocks").iterdir()
    with np.load(path) as saved:
        assert np.count_nonzero(saved["contents of a"]) == 3


@pytest.mark.parametrize("put", [os.symlink, lambda other, path: path.write_text("")])
def test_what_is_no_folder_of_records_is_refused_at_the_start(tmp_path, put):
    (tmp_path / "a").write_bytes(b"abcd")
    record(tmp_path, opened(tmp_path, 0)).write()
    (tmp_path / "blocks").rename(tmp_path / "other")
    put(tmp_path / "other", tmp_path / "blocks")
    with pytest.raises(
        SetupError, match="blocks cannot be read: is a link or not a dir"
    ):
        record(tmp_path, opened(tmp_path)).load()
