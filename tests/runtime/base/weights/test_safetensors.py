"""The file format: what was written is read, and a damaged file is named."""

import ml_dtypes
import numpy as np
import pytest
import safetensors.numpy

from diamond.runtime.base.weights.safetensors import (
    INDEX_FILE,
    read_metadata,
    read_tensors,
    write_tensors,
)
from diamond.runtime.failures import DataError

TENSORS = {
    "b": np.arange(3, dtype=np.int8),
    "a": np.linspace(0, 1, 6).reshape(2, 3).astype(ml_dtypes.bfloat16),
    "scalar": np.float64(0.5).reshape(()),
    "none": np.zeros((0, 4), np.float32),
}


def test_round_trip(tmp_path) -> None:
    write_tensors(tmp_path / "a.safetensors", TENSORS, {"step": "3"})
    read = read_tensors(tmp_path / "a.safetensors")
    assert read.keys() == TENSORS.keys()
    for name, array in TENSORS.items():
        assert read[name].dtype == array.dtype
        np.testing.assert_array_equal(read[name], array)


def test_the_library_reads_and_writes_the_same(tmp_path) -> None:
    tensors = {name: TENSORS[name] for name in ("b", "scalar", "none")}
    write_tensors(tmp_path / "ours.safetensors", tensors)
    theirs = safetensors.numpy.load_file(tmp_path / "ours.safetensors")
    safetensors.numpy.save_file(theirs, tmp_path / "theirs.safetensors")
    read = read_tensors(tmp_path / "theirs.safetensors")
    for name, array in tensors.items():
        assert read[name].dtype == array.dtype
        np.testing.assert_array_equal(read[name], array)


def test_a_folder_with_an_index(tmp_path) -> None:
    write_tensors(tmp_path / "1.safetensors", {"b": TENSORS["b"]})
    write_tensors(tmp_path / "2.safetensors", {"a": TENSORS["a"]})
    index = '{"weight_map": {"a": "2.safetensors", "b": "1.safetensors"%s}}'
    (tmp_path / INDEX_FILE).write_text(index % "")
    assert read_tensors(tmp_path).keys() == {"a", "b"}
    (tmp_path / INDEX_FILE).write_text(index % ', "c": "1.safetensors"')
    with pytest.raises(DataError, match=r"1\.safetensors has no tensor `c`"):
        read_tensors(tmp_path)
    (tmp_path / INDEX_FILE).write_text('{"weight_map": {"a": "../2.safetensors"}}')
    with pytest.raises(DataError, match="outside its directory"):
        read_tensors(tmp_path)


def test_damaged_files(tmp_path) -> None:
    path = tmp_path / "a.safetensors"
    with pytest.raises(DataError, match="no such file"):
        read_tensors(path)
    write_tensors(path, TENSORS)
    whole = path.read_bytes()
    for content in (
        whole[:-1],
        whole[:20],
        b"",
        b"x" * 100,
        whole.replace(b"I8", b"Q8"),
    ):
        path.write_bytes(content)
        with pytest.raises(DataError, match="not a valid safetensors file"):
            read_tensors(path)


def test_the_index_decides_which_file_supplies_a_tensor(tmp_path) -> None:
    write_tensors(tmp_path / "1.safetensors", {"a": np.ones(1)})
    write_tensors(tmp_path / "2.safetensors", dict.fromkeys("abc", np.zeros(1)))
    index = '{"weight_map": {"a": "%d.safetensors", "b": "%d.safetensors"}}'
    (tmp_path / INDEX_FILE).write_text(index % (1, 2))
    values = {name: x.item() for name, x in read_tensors(tmp_path).items()}
    assert values == {"a": 1, "b": 0, "c": 0}
    (tmp_path / INDEX_FILE).write_text(index % (2, 1))
    with pytest.raises(DataError, match=r"1\.safetensors has no tensor `b`"):
        read_tensors(tmp_path)


def test_an_oversized_header_is_not_called_truncated(tmp_path, monkeypatch) -> None:
    write_tensors(tmp_path / "a.safetensors", TENSORS)
    monkeypatch.setattr("diamond.runtime.base.weights.safetensors.MAX_HEADER_BYTES", 16)
    with pytest.raises(DataError, match="header exceeds the limit of 16 bytes"):
        read_tensors(tmp_path / "a.safetensors")
    with pytest.raises(ValueError, match="header exceeds the limit of 16 bytes"):
        read_metadata(tmp_path / "a.safetensors")


def write_header(path, header: bytes):
    path.write_bytes(len(header).to_bytes(8, "little") + header + b"\0")
    return path


def test_a_header_may_have_16_mib(tmp_path) -> None:
    path = tmp_path / "a.safetensors"
    assert read_tensors(write_header(path, b"{}".ljust(2**24))) == {}
    with pytest.raises(DataError, match="header exceeds the limit"):
        read_tensors(write_header(path, b"{}".ljust(2**24 + 1)))


@pytest.mark.parametrize(
    ("header", "subject"),
    [
        (b"[1]", "header"),
        (b"null", "header"),
        (b'{"w": [1]}', "`w`"),
        (b'{"w": {"dtype": "U8"}}', "`w`"),
        (b'{"w": {"dtype": "U8", "shape": ["1"], "data_offsets": [0, 1]}}', "`w`"),
        (b'{"w": {"dtype": "U8", "shape": [1], "data_offsets": 1}}', "`w`"),
    ],
)
def test_a_header_of_another_type_is_explained(tmp_path, header, subject) -> None:
    with pytest.raises(DataError, match=f"{subject} is not a JSON object"):
        read_tensors(write_header(tmp_path / "a.safetensors", header))
