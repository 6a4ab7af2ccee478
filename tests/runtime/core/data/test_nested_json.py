"""JSON that is nested beyond Python's limit is refused in plain words."""

import pytest

from diamond.dsl.vocabulary.external_models.hugging_face import read_config
from diamond.runtime.extensions.external_models.chats.files import Reading, read_chats
from diamond.runtime.extensions.external_models.chats.template import ChatTemplate
from diamond.runtime.extensions.external_models.chats.tokens import ChatEncoder

DEEP = b"[" * 10**6 + b"]" * 10**6


@pytest.mark.parametrize(
    ("text", "place"),
    [(b'{"messages": %s}' % DEEP, "line 1"), (DEEP, "item 1")],
    ids=["line", "array"],
)
def test_a_file_of_chats(tmp_path, text, place):
    (tmp_path / "c.jsonl").write_bytes(text)
    with pytest.raises(
        ValueError, match=f"c.jsonl, {place}: .*it is nested too deeply"
    ):
        list(read_chats(tmp_path / "c.jsonl", Reading()))


def test_the_files_of_a_model(tmp_path):
    (tmp_path / "config.json").write_bytes(DEEP)
    for read in (
        lambda: read_config(tmp_path),
        lambda: ChatTemplate({"tokenizer_config.json": DEEP}),
        lambda: ChatEncoder({"tokenizer.json": DEEP}, 8, Reading()),
    ):
        with pytest.raises(ValueError, match=r": it is nested too deeply$"):
            read()
