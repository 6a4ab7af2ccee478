"""How a document begins, and that an odd one decides nothing for the others."""

import csv
import io
import json

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors

from diamond import Text
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.corpus import documents, encoder, first_start
from diamond.runtime.core.data.corpus.open import open_text
from diamond.runtime.core.data.corpus.sources import make_encoder
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.readers import records
from tests.helpers.texts import list_tokens


def save_tokenizer(root, template="^ $A"):
    """Saves a tokenizer of bytes with the special tokens `^`, `~` and `|`."""
    names = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({x: i for i, x in enumerate(names)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([*"^~|"])
    special = [(x, names.index(x)) for x in "^~|"]
    step = processors.TemplateProcessing(single=template, special_tokens=special)
    tokenizer.post_processor = processors.Sequence([processors.ByteLevel(), step])
    tokenizer.save(str(root / "t.json"))
    return tokenizer


def to_lines(*texts):
    return "".join(json.dumps({"text": text}) + "\n" for text in texts)


def read(root, template="^ $A", separator="|", **settings):
    """Returns the decoded corpus, whether it is masked, and the notes."""
    tokenizer, notes = save_tokenizer(root, template), []
    config = Text(1, "d*", "t.json", separator, held_out=0, **settings)
    data = open_text(config, ReadOptions(root, log=notes.append), 2)
    text = tokenizer.decode(list_tokens(data), skip_special_tokens=False)
    return text, data.separator is not None, "\n".join(notes)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "^a|^b|^long\ntext||"),
        ({"template": "^ ~ $A |"}, "^~a|^~^b|^~long\ntext||"),
        ({"template": "$A ~"}, "a|^b|long\ntext||"),
        ({"template": "| $A"}, "a|^b|long\ntext||"),
        ({"separator": None}, "^a\n\n^b\n\n^long\ntext"),
    ],
    ids=range(5),
)
def test_a_document_begins_as_its_tokenizer_begins_it(
    tmp_path, monkeypatch, settings, expected
):
    monkeypatch.setattr(documents, "PASSAGE_BYTES", 5)
    (tmp_path / "d1.jsonl").write_text(to_lines("a", "", "^b"))
    (tmp_path / "d2.txt").write_text("long\ntext")
    (tmp_path / "d3.txt").touch()
    read(tmp_path)  # Tokens of other settings are in the cache.
    assert read(tmp_path, **settings)[0] == expected


def test_split_documents_begin_so_too_wherever_the_work_resumes(tmp_path, monkeypatch):
    monkeypatch.setattr(documents, "PASSAGE_BYTES", 4)
    monkeypatch.setattr(encoder, "BATCH_BYTES", 1)
    (path := tmp_path / "d.txt").write_text("abc|d|efghi|^j|")
    assert read(tmp_path, split_files=True)[0] == "^abc|^d|^efghi|^j||"
    vocabulary = encoder.read_vocabulary(tmp_path, "t.json", "|")
    encode = make_encoder(vocabulary, Text(split_files=True), None).encode_files
    whole = [x.tokens.tolist() for x in encode([path], 0)]
    for skip in range(1, 5):
        assert [x.tokens.tolist() for x in encode([path], skip)] == whole[skip:]


@pytest.mark.parametrize("suffix", ["jsonl", "txt"])
def test_a_mention_of_the_separator_leaves_the_masks(tmp_path, suffix):
    for number, text in enumerate(["a|b", *"cdefghijklm"]):
        contents = text if suffix == "txt" else to_lines(text)
        (tmp_path / f"d{number}.{suffix}").write_text(contents)
    _, is_masked, notes = read(tmp_path)
    assert is_masked and "d0." in notes and "within 1 document" in notes


@pytest.mark.parametrize("filling", ["word ", 'é"\\', "a line, and its end\n"])
@pytest.mark.parametrize("suffix", ["jsonl", "json", "csv"])
def test_a_record_that_is_too_long_is_left_out(tmp_path, monkeypatch, suffix, filling):
    monkeypatch.setattr(records, "MAX_CHARACTERS", 70_001)
    texts = ["one", (filling + "x" * 20) * 12_000, "two"]
    csv.writer(table := io.StringIO()).writerows([x] for x in ["text", *texts])
    forms = {"jsonl": to_lines(*texts), "csv": table.getvalue()}
    forms["json"] = json.dumps([{"text": text, "id": [1]} for text in texts])
    (tmp_path / f"d.{suffix}").write_bytes(forms[suffix].encode())
    with pytest.raises(DataError, match=r" 2: it has over .*`invalid = drop`"):
        read(tmp_path)
    text, _, notes = read(tmp_path, invalid="drop")
    assert text == "^one|^two|" and "left out 1 broken record" in notes


def test_a_long_record_reaches_the_tokenizer_in_parts(tmp_path, monkeypatch):
    monkeypatch.setattr(encoder, "BATCH_BYTES", 9)
    monkeypatch.setattr(encoder, "PART_BYTES", 8)
    seen, encode = [], encoder.TextEncoder._encode

    def watch(self, texts, path):
        seen.extend(text.decode() for text in texts)
        return encode(self, texts, path)

    monkeypatch.setattr(encoder.TextEncoder, "_encode", watch)
    (tmp_path / "d.jsonl").write_text(to_lines("one two 語語語語"))
    assert read(tmp_path)[0] == "^one two 語語語語|"
    assert seen == ["one", " two", " 語語", "語語"]


def test_a_long_start_is_announced_once(tmp_path, monkeypatch):
    monkeypatch.setattr(first_start, "count_cores", lambda: 2)
    monkeypatch.setattr(first_start, "TOKENIZER_RATE", 1 / 3600)
    (tmp_path / "d.txt").write_text("ten bytes.")
    assert "for roughly 5 h: `diamondc tokenize`" in read(tmp_path)[2]
    assert not read(tmp_path)[2]
