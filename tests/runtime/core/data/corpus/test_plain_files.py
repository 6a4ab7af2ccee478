"""The files of a corpus: encodings, compression, and what is no text."""

import bz2
import gzip
import lzma
import tarfile

import pyarrow as pa
import pytest
import tokenizers

from diamond.dsl.vocabulary.data import Text
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.corpus.open import open_text
from diamond.runtime.core.data.options import ReadOptions
from tests.helpers.texts import list_tokens

TEXT = "Un mot.\nLe café était déjà fermé.\n"
UTF8 = TEXT.encode()


def open_corpus(root, files, *, has_tokenizer=True, pattern="c/**/*", log=print):
    for name, data in files.items():
        (root / "c" / name).parent.mkdir(parents=True, exist_ok=True)
        (root / "c" / name).write_bytes(data)
    vocabulary = {token: i for i, token in enumerate(["?", *sorted(set(TEXT))])}
    model = tokenizers.models.BPE(vocabulary, [], unk_token="?")
    tokenizers.Tokenizer(model).save(str(root / "t.json"))
    tokenizer = "t.json" if has_tokenizer else None
    config = Text(files=pattern, tokenizer=tokenizer, held_out=0.0)
    return open_text(config, ReadOptions(root, log=log), 4)


FORMS = {
    "gzip": {"a.gz": gzip.compress(UTF8[:9]) + gzip.compress(UTF8[9:])},
    "bzip2": {"a.bz2": bz2.compress(UTF8)},
    "xz without its ending": {"a.txt": lzma.compress(UTF8)},
    "Zstandard": {"a.zst": pa.compress(UTF8, "zstd", asbytes=True)},
    "text with the ending of tokens": {"a.bin": UTF8},
    "a mark": {"a.txt": TEXT.encode("utf-8-sig")},
    "UTF-16": {"a.txt": TEXT.encode("utf-16")},
    "UTF-16 BE": {"a.gz": gzip.compress(f"\ufeff{TEXT}".encode("utf-16-be"))},
    "UTF-32": {"a.txt": TEXT.encode("utf-32")},
    "hidden": {"a": UTF8, ".DS_Store": b"\0\1", ".git/a": b"x", "desktop.ini": b"x"},
}


@pytest.mark.parametrize("has_tokenizer", [False, True])
@pytest.mark.parametrize("form", FORMS)
def test_forms_give_the_clean_text(tmp_path, form, has_tokenizer):
    clean = open_corpus(tmp_path / "a", {"a": UTF8}, has_tokenizer=has_tokenizer)
    data = open_corpus(tmp_path / "b", FORMS[form], has_tokenizer=has_tokenizer)
    assert list_tokens(data) == list_tokens(clean)


def test_hidden_files_can_be_asked_for(tmp_path):
    files = {".notes/a": UTF8, ".notes/.b": b"x"}
    data = open_corpus(tmp_path, files, has_tokenizer=False, pattern="c/.notes/*")
    assert bytes(list_tokens(data)) == UTF8


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (TEXT.encode("cp1252"), ", line 2: byte 0xE9 is not UTF-8.*iconv"),
        (TEXT.encode("utf-16-le"), " has NUL bytes"),
        (TEXT.encode("utf-16")[:-1], " begins like UTF-16"),
        (gzip.compress(UTF8, mtime=0)[:-9], " cannot be read: Compressed file ended"),
        (gzip.compress(tarfile.TarInfo("a").tobuf(), mtime=0), " is a tar archive"),
        (b"%PDF-1.7", " is a PDF file"),
        (pa.compress(UTF8, "zstd", asbytes=True)[:-9], " cannot be read"),
    ],
    ids=range(7),
)
def test_what_is_no_text_is_refused(tmp_path, data, message):
    with pytest.raises(DataError, match=rf"b\.txt{message}"):
        open_corpus(tmp_path, {"a.txt": UTF8, "b.txt": data})


def test_a_character_may_span_two_chunks(tmp_path, monkeypatch):
    monkeypatch.setattr("diamond.runtime.core.data.corpus.documents.PASSAGE_BYTES", 5)
    assert len(list_tokens(open_corpus(tmp_path, {"a": UTF8 * 5}))) == 5 * len(TEXT)


def test_other_bytes_are_kept_and_reported_without_a_tokenizer(tmp_path):
    notes, latin = [], TEXT.encode("cp1252")
    data = open_corpus(tmp_path, {"a": latin}, has_tokenizer=False, log=notes.append)
    assert bytes(list_tokens(data)) == latin
    assert "line 2: byte 0xE9 is not UTF-8" in notes[0]
