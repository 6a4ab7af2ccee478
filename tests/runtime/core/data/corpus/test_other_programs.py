"""Corpora as datatrove, Megatron and the library `datasets` store and name them."""

import json
import struct

import numpy as np
import pyarrow as pa
import pytest
import tokenizers

from diamond import Text
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.corpus.open import open_text
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import find_files
from diamond.runtime.core.data.readers.streams import open_stream
from tests.helpers.texts import list_tokens

END = 0
DOCUMENTS = [[1 + (i + j) % 5 for j in range(3 + i % 4)] for i in range(31)]
ENDED = [token for document in DOCUMENTS for token in (*document, END)]
KNOWN = {"tokenizer": "t.json", "separator": "<eos>"}


@pytest.fixture
def read(tmp_path):
    words = {word: i for i, word in enumerate(["<eos>", *"abcde"])}
    model = tokenizers.models.WordLevel(words, unk_token="a")
    tokenizers.Tokenizer(model).save(str(tmp_path / "t.json"))

    def read(files, log=print, **settings):
        options = ReadOptions(tmp_path, log=log)
        return open_text(Text(2, files, held_out=0, **settings), options, 8)

    return read


def write_arrow(path, **columns):
    path.parent.mkdir(exist_ok=True)
    table = pa.table(columns)
    with pa.ipc.new_stream(str(path), table.schema) as file:
        file.write_table(table)


def write_megatron(root, documents):
    """Writes each document as two sequences."""
    lengths = [n for x in documents for n in (1, len(x) - 1)]
    index = struct.pack("<9sQBQQ", b"MMIDIDX", 1, 8, len(lengths), len(documents) + 1)
    index += np.int32(lengths).tobytes() + (2 * np.cumsum([0, *lengths[:-1]])).tobytes()
    (root / "a.idx").write_bytes(index + np.arange(0, len(lengths) + 1, 2).tobytes())
    np.concatenate(documents).astype("<u2").tofile(root / "a.bin")


@pytest.mark.parametrize(("width", "name"), [(2, "a|b|2"), (4, "t|4"), (4, "gpt2")])
def test_datatrove_s_tokens_have_the_width_of_their_metadata(
    tmp_path, read, width, name
):
    np.array(ENDED, f"<u{width}").tofile(tmp_path / "a.ds")
    (tmp_path / "a.ds.index").write_bytes(bytes(8))
    (tmp_path / "a.ds.metadata").write_text(f"{name}\n{len(ENDED)}\n0.2 kT")
    data = read("a.*", separator=END)
    assert (list_tokens(data), data.separator) == (ENDED, END)
    np.array(ENDED[1:], f"<u{width}").tofile(tmp_path / "a.ds")
    with pytest.raises(DataError, match="copy it again"):
        read("a.ds")


@pytest.mark.parametrize("files", ["saved", "saved/", "saved/*", "saved/*.arrow"])
def test_a_saved_data_set_is_read_once(tmp_path, read, files):
    for name in ("data-00000-of-00001", "cache-64f8f79771c2837a_00000_of_00002"):
        write_arrow(tmp_path / f"saved/{name}.arrow", text=["one page"] * 3)
    (tmp_path / "saved/state.json").write_text("{}")
    assert bytes(list_tokens(read(files))) == b"one page\n\n" * 3


def test_a_column_of_tokens_gets_the_end_tokens_that_it_lacks(tmp_path, read):
    rows = [x + [END] * (i % 2) for i, x in enumerate(DOCUMENTS)]
    write_arrow(tmp_path / "a.arrow", input_ids=[*rows, []])
    data = read("a.arrow", field="input_ids", **KNOWN)
    assert (list_tokens(data), data.separator) == (ENDED, END)
    with pytest.raises(DataError, match=r"a\.arrow, row 1.*`tokenizer`"):
        read("a.arrow", field="input_ids")
    (tmp_path / "b.jsonl").write_text(json.dumps({"ids": [1, 2**16 + 1] * 9}))
    with pytest.raises(DataError, match=r"b\.jsonl, line 1"):
        read("b.jsonl", field="ids", **KNOWN)


def test_megatron_s_documents_get_an_end_token_only_if_they_have_none(tmp_path, read):
    write_megatron(tmp_path, DOCUMENTS)
    assert list_tokens(read("a", **KNOWN)) == ENDED
    write_megatron(tmp_path, [[*x, 5] for x in DOCUMENTS])
    notes = []
    assert END not in list_tokens(read("a", notes.append, **KNOWN))
    assert "name the token that ends its documents" in notes[0]


@pytest.mark.parametrize(
    ("dtype", "size"), [("u1", 65), ("<u2", 65), ("<u2", 2**16), ("<u4", 300)]
)
def test_the_width_of_bare_tokens_is_found(tmp_path, read, dtype, size):
    tokens = np.random.default_rng(0).integers(size, size=5001)
    tokens.astype(dtype).tofile(tmp_path / "a.bin")
    assert list_tokens(read("a.bin")) == tokens.tolist()


def test_a_file_that_ends_in_zeros_is_named(tmp_path, read):
    notes = []
    np.uint16(ENDED * 9 + [0] * 27 * len(ENDED)).tofile(tmp_path / "a.bin")
    read("a.bin", notes.append, **KNOWN)
    assert "a.bin ends in" in notes[0]


def test_zstandard_may_have_a_long_window(tmp_path):
    # This frame asks for a window of 2 GiB, and has one raw block.
    (tmp_path / "a.zst").write_bytes(b"\x28\xb5\x2f\xfd\x00\xa8\x09\x00\x00a")
    with open_stream(tmp_path / "a.zst") as stream:
        assert stream.read() == b"a"


def test_braces_list_names_that_must_all_exist(tmp_path):
    for name in ("08", "09", "10", "11", "{a,b}"):
        (tmp_path / name).touch()

    def find(pattern):
        return [path.name for path in find_files(tmp_path, pattern)]

    assert find("{09..11}") == find("{1*, {09..10}}") == ["09", "10", "11"]
    assert find("{a,b}") == ["{a,b}"]
    for pattern, message in {
        "{10..12}": "no file matches `12`",
        "{08,../x}": "outside the scheme's directory",
        "{0..999999999}": "lists over",
    }.items():
        with pytest.raises(DataError, match=message):
            find(pattern)


def test_a_snapshot_may_link_to_its_own_blobs_alone(tmp_path):
    (root := tmp_path / "own/snapshots/abc").mkdir(parents=True)
    for name in ("own", "other"):
        (tmp_path / name / "blobs").mkdir(parents=True)
        (tmp_path / name / "blobs/1").touch()
        (root / name).symlink_to(tmp_path / name / "blobs/1")
    assert find_files(root, "own") == [root / "own"]
    with pytest.raises(DataError, match="is a link to"):
        find_files(root, "other")
