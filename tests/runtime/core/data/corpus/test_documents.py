"""Corpora of records, each of which is a document."""

import json

import pytest
import tokenizers

from diamond import Text
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.corpus.open import open_text
from diamond.runtime.core.data.options import ReadOptions
from tests.helpers.texts import list_tokens
from tests.runtime.core.data.test_records import FORMS, RECORDS


def open_file(root, name, data, **settings):
    """Returns the dataset of one file, and the notes."""
    (root / name).write_bytes(data.encode() if isinstance(data, str) else data)
    config, notes = Text(2, name, held_out=0, **settings), []
    return open_text(config, ReadOptions(root, log=notes.append), 2), notes


@pytest.mark.parametrize("name", FORMS)
def test_only_the_text_of_records_is_learned(tmp_path, name):
    data, notes = open_file(tmp_path, name, FORMS[name])
    assert bytes(list_tokens(data)).decode() == "".join(
        x["text"] + "\n" for x in RECORDS
    )
    assert "warning" not in str(notes)


@pytest.mark.parametrize(
    ("between", "expected"), [(None, b"a\n\nb\n\nc\n\n"), ("nothing", b"ab\nc\n\n")]
)
def test_a_blank_line_parts_records_without_a_separator(tmp_path, between, expected):
    lines = write_lines("a", "", "b\n", "c\n\n")
    open_file(tmp_path, "a.jsonl", lines, field="content")  # This fills the cache.
    data, _ = open_file(tmp_path, "a.jsonl", lines, field="content", between=between)
    assert bytes(list_tokens(data)) == expected


@pytest.fixture
def settings(tmp_path):
    model = tokenizers.models.WordLevel({"<eos>": 0, "a": 1, "b": 2}, unk_token="a")
    tokenizer = tokenizers.Tokenizer(model)
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(tmp_path / "t.json"))
    return {"tokenizer": "t.json", "separator": "<eos>", "field": "content"}


def write_lines(*texts):
    return "".join(json.dumps({"content": text}) + "\n" for text in texts)


@pytest.mark.parametrize("limit", [2, 99])
def test_a_separator_follows_each_record_with_text(
    tmp_path, settings, monkeypatch, limit
):
    monkeypatch.setattr(
        "diamond.runtime.core.data.corpus.documents.MAX_RECORD_BYTES", limit
    )
    lines = write_lines("a\nb", "", None, " \n", "b", "a", "a") + '{"id": 1}'
    for _ in ("encoded", "stored"):
        data, notes = open_file(tmp_path, "a.jsonl", lines, max_lost=0.25, **settings)
        assert (list_tokens(data), data.separator) == ([1, 2, 0, 2, 0, 1, 0, 1, 0], 0)
        assert notes == [
            f"left out 4 of 8 records without text (first: {tmp_path}/a.jsonl, line 2)"
        ]


def test_a_separator_inside_most_records_cuts_nothing(tmp_path, settings):
    lines = write_lines("a <eos>", "<eos> b", *["a <eos> b"] * 3)
    data, [note] = open_file(tmp_path, "a.jsonl", lines, **settings)
    assert data.separator is None
    assert "a.jsonl, line 3, so attention is not cut" in note


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (b'{"text": "cut', "it is not JSON"),
        (b'{"text": 7}', "its `text` is not text, but of the type int"),
        (b'["text"]', "it is not an object"),
        (b'{"text": "\\ud83d"}', "half of a surrogate pair"),
        (b'{"text": "caf\xe9"}', "it is not UTF-8"),
    ],
    ids=range(5),
)
def test_a_broken_record_is_refused_with_its_place(tmp_path, line, cause):
    lines = b'{"text": "good"}\n\n' + line
    with pytest.raises(DataError, match=rf"a\.jsonl, line 3: .*{cause}"):
        open_file(tmp_path, "a.jsonl", lines)
    data, notes = open_file(tmp_path, "a.jsonl", lines, invalid="drop")
    assert bytes(list_tokens(data)) == b"good\n\n"
    assert "left out 1 broken record (first: " in notes[0]


@pytest.mark.parametrize(
    ("field", "advice"), [("content", "`field = NAME`"), ("messages", "`data chats`")]
)
def test_another_field_is_pointed_out(tmp_path, field, advice):
    line = json.dumps({field: "some text"})
    with pytest.raises(DataError, match=f"only `{field}`: .*{advice}"):
        open_file(tmp_path, "a.jsonl", line, field="text")
    with pytest.raises(DataError, match=advice.replace("NAME", field)):
        open_file(tmp_path, "a.json", line)


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("a.parquet", "version https://git-lfs.github.com/spec/v1\n", "not begin as"),
        ("a.arrow", "", "not begin as"),
        ("a.json", "<html>403 Forbidden</html>", "line 1: it is not JSON"),
        ("a.csv", 'text\n"Hello," she said\n', "row 1: it is not CSV"),
    ],
)
def test_a_damaged_shard_is_not_learned_as_plain_text(tmp_path, name, data, message):
    with pytest.raises(DataError, match=message):
        open_file(tmp_path, name, data, field="text" if "json" in name else None)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.json", '["a", "list"]'),
        ("a.json", '{"text": "Save", "id": 1}'),
        ("a.csv", 'id,body\n1,"Well, yes"\n'),
    ],
)
def test_markup_is_learned_only_if_it_is_rare_or_wanted(tmp_path, name, text):
    with pytest.raises(DataError, match=r"as it is written.*`markup = learn`"):
        open_file(tmp_path, name, text)
    data, notes = open_file(tmp_path, name, text, markup="learn")
    assert (bytes(list_tokens(data)).decode(), notes) == (text, [])
    # A corpus of source code has some such files.
    (tmp_path / "a.py").write_text("x = 1\n" * 50)
    open_text(Text(2, "a.*", held_out=0), ReadOptions(tmp_path, log=notes.append), 2)
    assert "is learned as it is written" in notes[0]


def test_records_that_lack_their_text_must_be_written_down(tmp_path):
    lines = '{"text": "some text"}\n' * 8
    with pytest.raises(DataError, match=r"2 of 10 records have no text .*max_lost"):
        open_file(tmp_path, "a.jsonl", lines + write_lines("a", "b"))
    _, notes = open_file(tmp_path, "a.jsonl", lines + '{"text": ""}\n' * 12)
    assert notes[0].startswith("left out 12 of 20 records without text")
    _, notes = open_file(tmp_path, "a.jsonl", lines + write_lines("a", "b"), max_lost=1)
    assert notes[0].startswith("left out 2 of 10 records without text")
