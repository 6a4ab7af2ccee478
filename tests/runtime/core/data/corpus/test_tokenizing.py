"""Text encoded by a tokenizer, and documents that do not see each other."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest
import tokenizers

from diamond.dsl.vocabulary import Scheme, Text, Transformer
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.texts import list_tokens

WORDS = ("<eos>", "<unk>", "a", "b", "c", "d")
MODEL = Transformer(layers=2, width=16, heads=2, context=8)
TERM = Text(files="*.txt", tokenizer="t.json", separator="<eos>", batch=4, held_out=0.0)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    words = {word: number for number, word in enumerate(WORDS)}
    model = tokenizers.models.WordLevel(words, unk_token="<unk>")
    tokenizer = tokenizers.Tokenizer(model)
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(str(tmp_path / "t.json"))
    (tmp_path / "1.txt").write_text("a b c\n")
    (tmp_path / "2.txt").write_text("d d a x b c\n" * 3)
    return tmp_path


def opened(root: Path, term: Text = TERM) -> Any:
    return open_data(term, ReadOptions(root, model=MODEL))


def test_documents_are_encoded_and_separated(root: Path) -> None:
    data = opened(root)
    assert list_tokens(data) == [2, 3, 4, 0, *[5, 5, 2, 1, 3, 4] * 3, 0]
    assert (data.num_classes, data.separator, data.sources[""].spans[0].dtype) == (
        6,
        0,
        np.uint16,
    )


def test_tokenizers_that_cannot_be_used(root: Path) -> None:
    with pytest.raises(DataError, match=r"has no token `<eo>`.*did you mean `<eos>`"):
        opened(root, Text(files="*.txt", tokenizer="t.json", separator="<eo>"))
    (root / "t.json").write_text("{}")
    with pytest.raises(DataError, match=r"t.json is not a valid tokenizer"):
        opened(root)


@pytest.mark.fast_cases("block")
@pytest.mark.parametrize("remat", ["none", "block"])
def test_tokens_only_attend_to_their_own_document(root: Path, remat: str) -> None:
    from diamond.dsl.vocabulary import Train

    data = opened(root)
    task = make_task(Scheme("t", MODEL, TERM, Train(remat=remat)), data)
    assert task.module is not None
    model = task.module(task.init(jax.random.key(0)))
    row = np.array([[2, 3, 4, 0, 5, 5, 2, 1]])
    other = np.array([[4, 4, 5, 0, 5, 5, 2, 1]])
    logits, changed = model(row), model(other)
    assert (logits[:, :4] != changed[:, :4]).any()
    np.testing.assert_allclose(logits[:, 4:], changed[:, 4:], rtol=1e-5)
    # The second document gives what it gives alone: rotary positions are relative.
    np.testing.assert_allclose(logits[:, 4:], model(row[:, 4:]), rtol=1e-4, atol=1e-5)


def test_a_tokenizer_that_truncates_and_pads_loses_nothing(root: Path) -> None:
    whole = list_tokens(opened(root))
    tokenizer = tokenizers.Tokenizer.from_file(str(root / "t.json"))
    tokenizer.enable_truncation(5)
    tokenizer.enable_padding(length=5)
    tokenizer.save(str(root / "t.json"))
    assert list_tokens(opened(root)) == whole


def test_no_character_is_cut_in_two(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("diamond.runtime.core.data.corpus.documents.PASSAGE_BYTES", 8)
    model = tokenizers.models.BPE(
        {"<eos>": 0, "<unk>": 1, "語": 2}, [], unk_token="<unk>"
    )
    tokenizers.Tokenizer(model).save(str(root / "t.json"))
    (root / "1.txt").write_text("語" * 20, encoding="utf-8")
    assert list_tokens(opened(root))[:21] == [2] * 20 + [0]


def test_a_separator_amid_a_file_cuts_nothing_unless_it_is_meant(root: Path) -> None:
    tokenizer = tokenizers.Tokenizer.from_file(str(root / "t.json"))
    tokenizer.add_special_tokens(["<eos>"])
    tokenizer.save(str(root / "t.json"))
    (root / "1.txt").write_text("<eos> a b <eos>\n")  # At either end it hides nothing.
    assert list_tokens(opened(root))[:5] == [0, 2, 3, 0, 0]
    (root / "3.txt").write_text("a <eos> b")
    for _ in ("encoded", "cached"):
        notes: list[str] = []
        uncut = open_data(TERM, ReadOptions(root, model=MODEL, log=notes.append))
        assert uncut.separator is None
        assert "3.txt, so attention is not cut" in notes[-1]
    meant = opened(root, replace(TERM, split_files=True))
    assert list_tokens(meant)[-4:] == [2, 0, 3, 0]
    assert meant.separator == 0
    assert list_tokens(uncut) == list_tokens(meant)
