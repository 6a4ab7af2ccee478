"""Files that another program has tokenized."""

import io
import os
import struct
import tempfile
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
import tokenizers
from hypothesis import given
from hypothesis import strategies as st

from diamond import Text
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.corpus.open import open_text
from diamond.runtime.core.data.options import ReadOptions
from tests.helpers.texts import list_tokens

TOKENS = np.arange(600) * 83 % 50_000


def save(array):
    file = io.BytesIO()
    np.save(file, array)
    return {"a.npy": file.getvalue()}


def add_header(magic, version, dtype):
    header = struct.pack("<3i", magic, version, len(TOKENS)).ljust(1024, b"\0")
    return {"a.bin": header + TOKENS.astype(dtype).tobytes()}


def add_index(code, dtype):
    width = np.dtype(dtype).itemsize
    index = struct.pack("<9sQBQQ", b"MMIDIDX\0\0", 1, code, 2, 3)
    index += struct.pack("<2i2q3q", 250, 350, 0, 250 * width, 0, 1, 2)
    return {"a.idx": index, "a.bin": TOKENS.astype(dtype).tobytes()}


FORMS = {
    "NumPy": save(TOKENS),
    "NumPy in rows": save(TOKENS.astype(">u2").reshape(6, -1)),
    "nanoGPT": {"a.bin": TOKENS.astype("<u2").tobytes()},
    "nanoGPT, wide": {"a.bin": TOKENS.astype("<u4").tobytes()},
    "nanoGPT, in NumPy's default type": {"a.bin": TOKENS.astype("<i8").tobytes()},
    "nanoGPT, with OLMo's ending": {"a.npy": TOKENS.astype("<u4").tobytes()},
    "with a header": add_header(20240520, 1, "<u2"),
    "with a header, wide": add_header(20240801, 7, "<u4"),
    "Megatron": add_index(8, "<u2"),
    "Megatron, wide": add_index(4, "<i4"),
}


def open_files(root, files, log=print, **settings):
    for name, data in files.items():
        (root / name).write_bytes(data)
    config = Text(2, "a.*", held_out=0, **settings)
    return open_text(config, ReadOptions(root, log=log), 8)


@pytest.mark.parametrize("form", FORMS)
def test_every_form_gives_the_tokens(tmp_path, form):
    data = open_files(tmp_path, FORMS[form])
    assert list_tokens(data) == TOKENS.tolist()
    assert data.num_classes == TOKENS.max() + 1
    assert not list(tmp_path.rglob("*.tokens"))


@given(st.sampled_from([x for x in FORMS if "nanoGPT" not in x]), st.data())
def test_no_damaged_header_ends_in_a_traceback_or_a_huge_allocation(form, source):
    (name, data), *_ = FORMS[form].items()
    damaged = bytearray(data)
    changes = st.dictionaries(
        st.integers(0, min(len(data), 130) - 1), st.integers(0, 255)
    )
    for index, value in source.draw(changes).items():
        damaged[index] = value
    size = source.draw(st.just(len(data)) | st.integers(0, len(data)))
    tracemalloc.start()
    try:
        with tempfile.TemporaryDirectory() as folder:
            opened = open_files(Path(folder), FORMS[form] | {name: damaged[:size]})
            assert opened.batch_at(0)["x"].max() < opened.num_classes <= 2**20
    except DataError:
        assert damaged[:size] != data
    finally:
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert peak < 2**24


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"a.bin": FORMS["with a header"]["a.bin"][:-2]}, "should end at byte 2,224"),
        (FORMS["Megatron"] | {"a.bin": bytes(1198)}, "has 1,198 bytes, but its 600"),
        (add_header(20240521, 1, "<u2"), "the magic number 20240521"),
        (add_header(20240520, 2, "<u2"), "the version 2, which is unknown"),
        (save(TOKENS / 2), "has float64"),
        (save(TOKENS - 100), "has the token -100"),
        (save(TOKENS * 1000), "those of a vocabulary are from 0 to"),
        ({"a.npy": FORMS["NumPy"]["a.npy"][2:]}, "is not a NumPy array"),
        (FORMS["NumPy"] | {"a.md": b"About these files."}, r"a\.md has text, and"),
        ({"a.bin": b"PK\3\4" + bytes(99)}, "is a zip archive"),
    ],
    ids=range(10),
)
def test_unusable_files_are_refused(tmp_path, files, message):
    with pytest.raises(DataError, match=message):
        open_files(tmp_path, files)


def test_tokens_must_fit_their_tokenizer(tmp_path):
    model = tokenizers.models.WordLevel({"a": 0, "b": 1, "<eos>": 2}, unk_token="a")
    tokenizers.Tokenizer(model).save(str(tmp_path / "t.json"))
    notes, settings = [], {"tokenizer": "t.json", "separator": "<eos>"}
    data = open_files(tmp_path, save(TOKENS % 3), notes.append, **settings)
    assert (data.num_classes, data.separator, notes) == (3, 2, [])
    open_files(tmp_path, save(TOKENS % 2), notes.append, **settings)
    assert "token 2, is not among the first 600 tokens" in notes[0]
    with pytest.raises(DataError, match="the token 3, but those of the `tokenizer`"):
        open_files(tmp_path, save(TOKENS % 4), **settings)


def test_a_file_that_changes_during_the_run_is_named(tmp_path):
    data = open_files(tmp_path, FORMS["nanoGPT"])
    os.utime(tmp_path / "a.bin", (0, 0))
    with pytest.raises(DataError, match=r"a\.bin has changed during the run"):
        data.batch_at(0)


def test_the_width_is_told_and_found_also_after_padding(tmp_path):
    notes, padded = [], np.concatenate([np.zeros(4000), TOKENS]).astype("<u4")
    data = open_files(tmp_path, {"a.bin": padded.tobytes()}, notes.append)
    assert list_tokens(data) == padded.tolist()
    assert "a.bin has tokens of 32 bits, and the vocabulary has 49,718" in notes[-1]


def test_private_tokens_do_not_decide_the_size_of_the_model(tmp_path):
    (tmp_path / "a.npy").write_bytes(FORMS["NumPy"]["a.npy"])
    with pytest.raises(DataError, match="set `tokenizer`"):
        open_text(Text(2, "a.npy"), ReadOptions(tmp_path, is_private=True), 8)
