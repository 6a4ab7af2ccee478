"""Files in blocks: the rows of the file, and a word where they have changed."""

import errno
import os
from pathlib import Path

import numpy as np
import pytest

from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.blocks import BlockFile, BlockRows

X = np.random.default_rng(0).normal(size=(100, 3))


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Has blocks of 10 rows of `X`, of which 2 are kept."""
    monkeypatch.setattr("diamond.runtime.core.data.blocks.BLOCK_BYTES", 250)
    monkeypatch.setattr("diamond.runtime.core.data.blocks.CACHE_BYTES", 500)


def rows_of(path: Path, array: np.ndarray = X) -> BlockRows:  # type: ignore[type-arg]
    np.save(path, array)
    return BlockRows(path, np.load(path, mmap_mode="r"))


def overwrite(path: Path, place: int, data: bytes) -> None:
    before = path.read_bytes()
    with path.open("r+b") as file:
        file.seek(place)
        file.write(data)
    assert path.read_bytes() != before


@pytest.mark.parametrize("dtype", ["<f8", ">f4", "u1", "?"])
@pytest.mark.parametrize("shape", [(100, 3), (300,), (4, 5, 15), (301, 1)])
def test_rows_are_those_of_the_file(
    tmp_path: Path, dtype: str, shape: tuple[int, ...]
) -> None:
    array = (np.resize(X, shape) * 100).astype(dtype)
    rows = rows_of(tmp_path / "x.npy", array)
    assert (rows.shape, rows.dtype, len(rows)) == (shape, dtype, shape[0])
    wanted = np.random.default_rng(1).integers(0, shape[0], 50)
    np.testing.assert_array_equal(rows[wanted], array[wanted])
    np.testing.assert_array_equal(np.concatenate(list(rows.read_blocks())), array)


def test_more_may_follow_the_array(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X[:15])
    with (tmp_path / "x.npy").open("ab") as file:
        file.write(b"abc")
    rows = BlockRows(tmp_path / "x.npy", np.load(tmp_path / "x.npy", mmap_mode="r"))
    np.testing.assert_array_equal(np.concatenate(list(rows.read_blocks())), X[:15])


def test_a_block_that_changes_is_found_by_its_place(tmp_path: Path) -> None:
    path = tmp_path / "x.npy"
    rows = rows_of(path)
    everything = np.arange(100)
    rows[everything]
    os.utime(path, ns=(0, 0))
    np.testing.assert_array_equal(rows[everything], X)
    overwrite(path, 128 + 240 * 3 + 7, b"!")
    np.testing.assert_array_equal(rows[everything[:30]], X[:30])
    with pytest.raises(
        DataError, match=r"x\.npy has changed .* 240 bytes at offset 848"
    ):
        rows[everything]


def test_a_file_that_is_cut_short_is_told_with_the_place(tmp_path: Path) -> None:
    path = tmp_path / "x.npy"
    rows = rows_of(path)
    os.truncate(path, 1000)
    assert path.stat().st_size == 1000
    np.testing.assert_array_equal(rows[np.arange(30)], X[:30])
    with pytest.raises(
        DataError, match=r"x\.npy was truncated .* byte 1,000, expected 2,528"
    ):
        rows[np.arange(40)]


def test_a_drive_that_goes_away_is_told_with_the_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows, calls = rows_of(tmp_path / "x.npy"), []

    def fail(*arguments: int) -> bytes:
        calls.append(arguments)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr("diamond.runtime.core.data.blocks.os.pread", fail)
    with pytest.raises(
        DataError, match=r"x\.npy cannot be read at byte 368: input/out"
    ):
        rows[np.array([15])]
    assert calls


def test_a_file_that_is_replaced_is_still_read(tmp_path: Path) -> None:
    rows = rows_of(tmp_path / "x.npy")
    np.save(tmp_path / "new.npy", X + 1)
    (tmp_path / "new.npy").replace(tmp_path / "x.npy")
    np.testing.assert_array_equal(rows[np.arange(100)], X)


def test_probes_are_spread_over_the_file(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(bytes(range(200)))
    file = BlockFile(tmp_path / "a", start=10, block_bytes=5)
    places = list(file.probe())
    assert (places[0], places[-1], len(places)) == (10, 195, 8)
    assert np.count_nonzero(file.checksums) == 8


def test_a_file_of_another_size_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(bytes(20))
    file = BlockFile(tmp_path / "a", block_bytes=5)
    with pytest.raises(DataError, match="has changed size"):
        file.expect(np.zeros(5, np.uint32))
