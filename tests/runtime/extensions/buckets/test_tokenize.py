"""`diamondc tokenize`, between folders and a bucket in memory."""

import json
import os
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

import diamond
from diamond.runtime.assembly import tokenizing
from diamond.runtime.assembly.data import open_present_sites, open_scheme_data
from diamond.runtime.assembly.run_storage import open_root
from diamond.runtime.cli.commands.tokenize import tokenize
from diamond.runtime.core.checkpoints.data_checksums import ChecksumStore
from diamond.runtime.core.data.corpus import encoder, first_start, store, stream
from diamond.runtime.core.data.place import Place
from diamond.runtime.core.data.rules import CURRENT
from diamond.runtime.extensions.buckets import data_cache
from diamond.runtime.failures import DataError, SetupError
from tests.helpers.texts import list_tokens
from tests.runtime.core.data.corpus.test_odd_documents import save_tokenizer, to_lines

TEXT, STORE = 'files = "web/*"', 'files = "out/train.tokenstore"'


@pytest.fixture(autouse=True)
def corpus(tmp_path, memory, monkeypatch):
    """Writes three shards of two pieces each, to the working folder and to a bucket."""
    monkeypatch.setattr(store, "SHARD_BYTES", 1)
    monkeypatch.setattr(store, "BATCHES_PER_PIECE", 3)
    monkeypatch.setattr(encoder, "BATCH_BYTES", 1)
    monkeypatch.setattr(tokenizing, "SHARDS_AT_ONCE", 1)
    (tmp_path / "data/web").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "data")
    save_tokenizer(Path())
    Path("web/.hidden").write_text("This is no document.")
    for name in "bcd":
        Path(f"web/{name}.jsonl").write_text(
            to_lines(*(f"{name} {i}" for i in range(5)))
        )
    for path in [Path("t.json"), *Path("web").iterdir()]:
        memory.store.put(f"data/{path}", path.read_bytes())


def load(files, rest=""):
    settings = f'{files}; tokenizer = "t.json"; separator = "|"; batch = 2'
    model = "model transformer { context = 4 }"
    Path("s.diamond").write_text(f"{model}\ndata text {{ {settings} }}\n{rest}")
    return diamond.load("s.diamond")


def call(*flags, files=TEXT, rest=""):
    load(files, rest)
    arguments = ["s.diamond", "--out=out", *flags]
    return CliRunner().invoke(tokenize, arguments, catch_exceptions=False).output


def open_data(files=STORE, root="."):
    return diamond.open_data(load(files), root)


def assert_same(data, files=TEXT):
    expected = open_data(files)
    assert data.separator == expected.separator
    np.testing.assert_equal(data.held_out(), expected.held_out())
    for step in range(12):
        np.testing.assert_equal(data.batch_at(step), expected.batch_at(step))


@pytest.mark.parametrize("root", [".", "s3://lab/data"])
@pytest.mark.parametrize("out", ["out", "s3://lab/data/out"])
def test_a_store_gives_the_batches_of_its_text(root, out, monkeypatch):
    monkeypatch.setattr(data_cache, "MAX_DOWNLOADED_TOKEN_BYTES", 0)
    report = json.loads(
        call("--data-root", root, "--out", out, "--format=json").partition("\n")[2]
    )
    [written] = report["stores"]
    assert written["tokens"] == 75
    assert_same(open_data(f'files = "{written["files"]}"', report["data_root"]))


def test_each_source_and_the_held_out_files_get_a_store():
    form = """held_out = "{2}"; sources = [
        source(name = x, files = "{0}", weight = 3), source(name = y, files = "{1}")
    ]"""
    text = form.format("web/b*", "web/c*", "web/d*")
    stores = call(files=text).split('"')[1::2]
    assert_same(open_data(form.format(*stores)), text)
    with pytest.raises(DataError, match="is also held out"):
        call(files=form.format("web/b*", "web/*", "web/d*"))


def test_machines_share_the_shards():
    assert "left to the other parts: 2" in call("--part=1/2")
    with pytest.raises(DataError, match=r"is incomplete: repeat .* every --part"):
        open_data()
    os.utime("web/c.jsonl", (1, 1))  # The other machine has its own copy.
    said = call("--part=0/2")
    assert "2 shards to tokenize" in said and STORE in said
    assert_same(open_data())
    assert "0/8 to 7/8" in call("--part=2/2")


def test_work_goes_on_inside_a_shard_and_the_disk_holds_one(tmp_path, monkeypatch):
    seen, encode = [], encoder.TextEncoder._encode

    def watch(self, texts, path):
        cached = [x for x in (tmp_path / "cache").rglob("*.*") if x.stat().st_size]
        assert sum(x.suffix == ".jsonl" for x in cached) == 1
        assert sum(x.suffix == ".tokens" for x in cached) <= 1
        seen.extend(texts)
        if len(seen) == 9:
            raise DataError("interrupted")
        return encode(self, texts, path)

    with monkeypatch.context() as patch:
        patch.setattr(encoder.TextEncoder, "_encode", watch)
        with pytest.raises(DataError, match="interrupted"):
            call("--data-root=s3://lab/data")
        call("--data-root=s3://lab/data")
    assert len(seen) == 15 + 1
    assert not [*(tmp_path / "cache").rglob("data-*/*")]
    assert_same(open_data())


def test_added_files_come_last_and_changed_ones_are_read_again():
    call()
    before = list_tokens(open_data(f"{STORE}; held_out = 0"))
    Path("web/a.jsonl").write_text(to_lines("new"))
    assert "1 shard to" in call()
    assert list_tokens(open_data(f"{STORE}; held_out = 0"))[:-5] == before
    Path("web/a.jsonl").write_text(to_lines("n|w"))
    assert "web/a.jsonl, line 1, and cuts" in call()
    with pytest.warns(UserWarning, match="within 1 document"):
        open_data()


def test_a_damaged_store_is_refused_and_mended():
    call()
    next(Path("out/train").iterdir()).write_bytes(b"ab")
    with pytest.raises(DataError, match="diamondc tokenize"):
        open_data()
    assert "1 shard to" in call()
    assert_same(open_data())
    index = json.loads((path := Path("out/train.tokenstore")).read_text())
    for change, message in [
        ({"format": 2}, "upgrade diamondc"),
        ({"format": None}, "is damaged"),
        ({"shards": [{"../../t.json": [1, 0, 0, 0]}]}, "name of a piece"),
        ({"shards": [{"0-0.tokens": [1]}]}, "cannot be read"),
    ]:
        path.write_text(json.dumps(index | change))
        with pytest.raises(DataError, match=message):
            open_data()


def test_another_tokenizer_is_refused():
    call()
    call("--out=../far")
    save_tokenizer(Path(), "~ $A")
    for action in (open_data, call):
        with pytest.raises(DataError, match=r"its `tokenizer` is .* another --out"):
            action()
    with pytest.raises(SetupError, match=r"has another t\.json"):
        call("--out=../far")


def test_a_site_tokenizes_its_own_files():
    Path("web").rename("web1")
    scheme = {"files": 'files = "web{site}/*"; partition = files'}
    scheme["rest"] = "mesh { site = 2 }\nreplicas over site {}"
    assert "give --site" in call(**scheme)
    assert '"out/train-{site}.tokenstore"' in call("--site=1", **scheme)
    assert_same(open_data('files = "out/train-1.tokenstore"'), 'files = "web1/*"')


def test_much_text_in_a_bucket_names_the_command(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("DIAMONDC_DATA_CACHE_GIB", "0")
        with pytest.raises(SetupError, match="`diamondc tokenize`"):
            open_root("s3://lab/data", load(TEXT), print)
    monkeypatch.setattr(first_start, "LINK_RATE", 0.01)
    notes = []
    open_root("s3://lab/data", load(TEXT), notes.append)
    assert "`diamondc tokenize`" in notes[0] and notes[1].startswith("downloading")


def test_a_run_goes_on_while_its_store_is_written_again(memory, monkeypatch):
    monkeypatch.setattr(data_cache, "MAX_DOWNLOADED_TOKEN_BYTES", 0)
    call("--out=s3://lab/data/out")
    data = open_data(root="s3://lab/data")
    os.utime("web/c.jsonl", (1, 1))
    assert "1 shard to" in call("--out=s3://lab/data/out")
    assert_same(data)


def test_a_run_may_resume_on_a_copy_of_its_store(memory, monkeypatch, tmp_path):
    monkeypatch.setattr(data_cache, "MAX_DOWNLOADED_TOKEN_BYTES", 0)
    call("--out=s3://lab/data/out")
    for name, contents in memory.read_all().items():
        memory.store.put(f"copy/{name}", contents)
    for root in "s3://lab/data", "s3://lab/copy/data":
        versions = open_data(root=root).fingerprint.files
        checksums = ChecksumStore(tmp_path / "blocks", 0, versions)
        checksums.load()
        checksums.write()


def test_a_store_does_not_lose_text_in_silence():
    call(files='files = "web/[bc]*"')
    with pytest.raises(SetupError, match=r"such as web/b\.jsonl: choose another --out"):
        call(files='files = "web/d*"')
    assert_same(open_data(), 'files = "web/[bc]*"')
    assert "loses 1 file, such as web/b.jsonl" in call(files='files = "web/[cd]*"')


def test_a_piece_must_not_be_a_link_out_of_the_root(tmp_path):
    call()
    piece = next(Path("out/train").iterdir())
    piece.symlink_to(piece.rename(tmp_path / "elsewhere"))
    with pytest.raises(DataError, match="outside the scheme's directory"):
        open_data()


def test_a_prefix_of_megatron_may_have_a_dot(memory):
    tokens = np.arange(50, dtype="<u2")
    memory.store.put("data/pile_0.87_text_document.bin", tokens.tobytes())
    root = open_root("s3://lab/data", load('files = "pile_0.87_text_document"'), print)
    assert [x.read_bytes() for x in root.glob("*.bin")] == [tokens.tobytes()]


def test_a_site_with_a_list_of_files_is_present():
    Path("web").rename("web1")
    files = 'files = "web{site}/{b,c}.jsonl"; partition = files'
    scheme = load(files, "mesh { site = 2 }\nreplicas over site {}")
    assert open_present_sites(scheme, Path()).absent_sites == (0,)


def test_a_run_keeps_its_place_from_its_text_to_a_store_that_grows(monkeypatch):
    monkeypatch.setattr(data_cache, "MAX_DOWNLOADED_TOKEN_BYTES", 0)
    monkeypatch.setattr(stream, "MAX_SMALL_TOKENS", 0)
    monkeypatch.setattr(stream, "BLOCK_TOKENS", 12)
    first = open_data(TEXT)
    rules = CURRENT._replace(place=Place((), first.fingerprint.places.describe(3), 3))
    call("--out=s3://lab/data/out")
    Path("web/a.jsonl").write_text(to_lines("some more text to read"))
    call("--out=s3://lab/data/out")
    root = open_root("s3://lab/data", scheme := load(STORE), print)
    data = open_scheme_data(scheme, root, rules=rules)
    text = open_scheme_data(load(TEXT), Path(), rules=rules)
    np.testing.assert_equal(data.held_out(), first.held_out())
    for step in range(3, 20):
        np.testing.assert_equal(data.batch_at(step), text.batch_at(step))


def test_a_store_knows_what_is_between_its_records():
    def load_bytes(settings):
        Path("s.diamond").write_text(f"data text {{ {settings}; held_out = 0 }}")
        return diamond.load("s.diamond")

    Path("web/e.jsonl").write_text(to_lines("long " * 99))
    load_bytes(f"{TEXT}; between = nothing")
    CliRunner().invoke(tokenize, ["s.diamond", "--out=out"], catch_exceptions=False)
    with pytest.raises(DataError, match='its `between` is "nothing", not "blank_line"'):
        diamond.open_data(load_bytes(STORE), ".")
    data = diamond.open_data(load_bytes(f"{STORE}; between = nothing"), ".")
    assert bytes(list_tokens(data)).startswith(b"b 0b 1")


def test_markup_is_not_tokenized_unasked():
    Path("web/e.csv").write_text("id,body\n1,a\n")
    with pytest.raises(DataError, match="`markup = learn`"):
        call()
