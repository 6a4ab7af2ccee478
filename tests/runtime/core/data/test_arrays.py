"""Arrays from files, and the messages where they cannot be used."""

import hashlib
import os
import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from diamond.dsl.vocabulary.data import Arrays
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.blocks import BlockRows
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.readers.arrays import open_arrays

X = np.arange(60, dtype=np.float64).reshape(20, 3)
Y = np.arange(20, dtype=np.int64) % 4


def saved(root: Path, **arrays: Any) -> Arrays:
    np.savez(root / "d.npz", **arrays)
    return Arrays(file="d.npz", batch=5)


def test_rows_stay_together(tmp_path: Path) -> None:
    data = open_arrays(saved(tmp_path, x=X, y=Y), ReadOptions(tmp_path))
    seen = [data.batch_at(step) for step in range(4)] + [data.held_out()]
    for batch in seen:
        rows = batch["x"][:, 0] / 3
        np.testing.assert_array_equal(rows % 4, batch["y"])
    assert len(data.held_out()["y"]) == 2
    assert data.num_classes == 4


def test_large_inputs_are_told(tmp_path: Path) -> None:
    notes: list[str] = []
    open_arrays(saved(tmp_path, x=X, y=Y), ReadOptions(tmp_path, log=notes.append))
    assert notes == [
        "`x` of d.npz ranges from 0 to 59: use the same scale for new inputs"
    ]
    open_arrays(saved(tmp_path, x=X / 9, y=Y), ReadOptions(tmp_path, log=notes.append))
    open_arrays(
        saved(tmp_path, x=X.astype(int), y=X.astype(int)),
        ReadOptions(tmp_path, log=notes.append),
    )
    assert len(notes) == 1


def test_types_are_those_that_jax_uses(tmp_path: Path) -> None:
    data = open_arrays(saved(tmp_path, x=X, y=Y), ReadOptions(tmp_path))
    batch, shapes = data.batch_at(0), data.example_shapes()
    assert (batch["x"].dtype, batch["y"].dtype) == (np.float32, np.int32)
    for name, array in batch.items():
        assert (array.shape, array.dtype) == (shapes[name].shape, shapes[name].dtype)


@pytest.mark.parametrize("whole", [2**20, 0], ids=["whole", "in blocks"])
def test_two_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, whole: int) -> None:
    monkeypatch.setattr(
        "diamond.runtime.core.data.readers.arrays.MAX_EAGER_BYTES", whole
    )
    np.save(tmp_path / "x.npy", X)
    np.save(tmp_path / "y.npy", X[:, :2])
    term = Arrays(file="x.npy", targets="y.npy", batch=5)
    data = open_arrays(term, ReadOptions(tmp_path))
    assert isinstance(data.arrays["x"], np.ndarray if whole else BlockRows)
    assert not isinstance(data.arrays["x"], np.memmap)
    batch = data.batch_at(0)
    np.testing.assert_array_equal(batch["x"][:, :2], batch["y"])
    assert data.num_classes is None


def test_a_small_file_that_is_cut_short_is_in_memory(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X)
    term = Arrays(file="x.npy", targets="x.npy", batch=5)
    data = open_arrays(term, ReadOptions(tmp_path))
    before = data.batch_at(0)["x"]
    os.truncate(tmp_path / "x.npy", 10)
    assert (tmp_path / "x.npy").stat().st_size == 10
    np.testing.assert_array_equal(data.batch_at(0)["x"], before)


def test_classes_of_a_large_file_are_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("diamond.runtime.core.data.readers.arrays.MAX_EAGER_BYTES", 0)
    monkeypatch.setattr("diamond.runtime.core.data.blocks.BLOCK_BYTES", 32)
    np.save(tmp_path / "x.npy", X)
    np.save(tmp_path / "y.npy", Y)
    term = Arrays(file="x.npy", targets="y.npy", batch=5)
    assert open_arrays(term, ReadOptions(tmp_path)).num_classes == 4
    np.save(tmp_path / "y.npy", Y - 1)
    with pytest.raises(DataError, match="range from -1 to 2"):
        open_arrays(term, ReadOptions(tmp_path))


def test_columns_of_a_large_file_are_rows_all_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("diamond.runtime.core.data.readers.arrays.MAX_EAGER_BYTES", 0)
    np.save(tmp_path / "x.npy", np.asfortranarray(X))
    np.save(tmp_path / "y.npy", X)
    term = Arrays(file="x.npy", targets="y.npy", batch=5)
    batch = open_arrays(term, ReadOptions(tmp_path)).batch_at(0)
    np.testing.assert_array_equal(batch["x"], batch["y"])


def test_tokens_count_inputs_too(tmp_path: Path) -> None:
    x = np.arange(60).reshape(6, 10)
    term = saved(tmp_path, x=x, y=np.zeros_like(x))
    assert open_arrays(term, ReadOptions(tmp_path)).num_classes == 60


def test_digests_are_of_the_files(tmp_path: Path) -> None:
    term = saved(tmp_path, x=X, y=Y)
    first = open_arrays(term, ReadOptions(tmp_path)).fingerprint.digests
    digest = hashlib.sha256((tmp_path / "d.npz").read_bytes()).hexdigest()
    assert first == {"data contents of d.npz": digest}
    assert open_arrays(term, ReadOptions(tmp_path, seed=1)).fingerprint.digests == first
    saved(tmp_path, x=X + 1, y=Y)
    assert open_arrays(term, ReadOptions(tmp_path)).fingerprint.digests != first


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"x": X, "z": Y}, r"d.npz has no array `y`; it has `x`, `z`"),
        ({"x": X, "y": Y[:-1]}, r"shape \(20, 3\), targets \(19,\)"),
        ({"x": X, "y": Y - 1}, "range from -1 to 2"),
        ({"x": X, "y": np.array(["a"] * 20)}, "`y` of d.npz has dtype <U1"),
        ({"x": X.astype(complex), "y": Y}, "`x` of d.npz has dtype complex128"),
        ({"x": np.array(1.0), "y": Y}, "is a scalar"),
        ({"x": X, "y": Y + 2**40}, "do not fit into 32 bits"),
        ({"x": X[:0], "y": Y[:0]}, "has 0 examples"),
        ({"x": X[:1], "y": Y[:1]}, r"has 1 example, .*`held_out = 0`"),
        ({"x": X[:, :0], "y": Y}, r"`x` of d.npz has shape \(20, 0\)"),
        ({"x": X, "y": Y + 17}, r"up to 20, implying 21 classes for 20 examples"),
        ({"x": X[:5], "y": Y[:5]}, r"`batch = 5` exceeds the 4 .*1 are held"),
        (
            {"x": np.where(X == 40, np.nan, X), "y": Y},
            "`x` of d.npz contains nan in row 13",
        ),
        (
            {"x": X, "y": np.where(X == 3, -np.inf, X)},
            "`y` of .* contains -inf in row 1",
        ),
        ({"x": X * 1e300, "y": Y}, r"contains 1e\+300 in row 0, .* in fp32"),
        ({"x": np.array([None] * 20, object), "y": Y}, "cannot be read as an array"),
    ],
)
def test_unfit_arrays_are_refused(
    tmp_path: Path, arrays: dict[str, Any], message: str
) -> None:
    with pytest.raises(DataError, match=message):
        open_arrays(saved(tmp_path, **arrays), ReadOptions(tmp_path))


class Bomb:
    """Writes a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return (Path.touch, (self.path,))


@pytest.mark.parametrize("name", ["d.npz", "d.npy"])
def test_pickles_and_junk_are_refused_unread(tmp_path: Path, name: str) -> None:
    fuse, path = tmp_path / "exploded", tmp_path / name
    term = Arrays(file=name, targets=name)
    np.savez(tmp_path / "whole.npz", x=X, y=Y)
    truncated = (tmp_path / "whole.npz").read_bytes()[:200]
    for content in (
        pickle.dumps(Bomb(fuse)),
        b"",
        b"\x93NUMPY",
        b"PK\x03\x04",
        truncated,
    ):
        path.write_bytes(content)
        with pytest.raises(DataError, match=name):
            open_arrays(term, ReadOptions(tmp_path))
    np.save(tmp_path / "d.npy", np.array([Bomb(fuse)], object), allow_pickle=True)
    (tmp_path / "d.npy").replace(path)
    with pytest.raises(DataError, match=name):
        open_arrays(term, ReadOptions(tmp_path))
    assert not fuse.exists()


def test_a_file_shorter_than_its_header_says_is_refused(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X)
    content = (tmp_path / "x.npy").read_bytes()
    (tmp_path / "x.npy").write_bytes(content[:-8])
    with pytest.raises(DataError, match=r"x\.npy cannot be read"):
        open_arrays(Arrays(file="x.npy", targets="x.npy"), ReadOptions(tmp_path))


def test_inputs_alone_ask_for_the_targets(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X)
    with pytest.raises(DataError, match=r'with `targets = "FILE\.npy"`, not "y"'):
        open_arrays(Arrays(file="x.npy", batch=5), ReadOptions(tmp_path))


def test_npy_files_are_searched_for_nan_too(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", np.where(X == 40, np.nan, X))
    np.save(tmp_path / "y.npy", Y)
    with pytest.raises(DataError, match=r"x\.npy contains nan in row 13"):
        open_arrays(Arrays("x.npy", batch=5, targets="y.npy"), ReadOptions(tmp_path))


def test_other_files_are_refused(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("1,2")
    with pytest.raises(DataError, match="`x` is neither"):
        open_arrays(Arrays(file="x"), ReadOptions(tmp_path))
    with pytest.raises(DataError, match=r"neither a \.npz nor a \.npy file"):
        open_arrays(Arrays(file="x.csv", targets="x.csv"), ReadOptions(tmp_path))


def test_a_file_is_held_out(tmp_path: Path) -> None:
    term = replace(saved(tmp_path, x=X, y=Y), held_out="others.npz")
    np.savez(tmp_path / "others.npz", x=-X[1:4], y=Y[1:4])
    data = open_arrays(term, ReadOptions(tmp_path))
    np.testing.assert_array_equal(data.held_out()["x"], -X[1:4])
    seen = np.concatenate([data.batch_at(step)["x"][:, 0] for step in range(4)])
    assert sorted(seen) == X[:, 0].tolist()
    assert len(data.fingerprint.digests) == 2
    np.savez(tmp_path / "others.npz", x=X[:, :2], y=Y)
    with pytest.raises(DataError, match=r"rows of shape \[2\], but .* has \[3\]"):
        open_arrays(term, ReadOptions(tmp_path))
    with pytest.raises(DataError, match="use two "):
        open_arrays(replace(term, held_out="others.csv"), ReadOptions(tmp_path))
