"""Opens conversations under a byte tokenizer, and collects the notes."""

from dataclasses import replace

import pytest

from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.runtime.assembly.data import open_scheme_data
from tests.helpers.chats import TURNS, write_chats, write_tokenizer


@pytest.fixture
def notes():
    return []


@pytest.fixture
def open_chats(tmp_path, notes):
    def open_(chats, template=TURNS, data="", context=256, train=(), **options):
        notes.clear()
        write_tokenizer(tmp_path / "base", template)
        if chats:
            write_chats(tmp_path / "c.jsonl", chats)
        data += "" if "held_out" in data else "\nheld_out = 0"
        scheme = load_text(f"""model transformer {{ context = {context} }}
            data chats {{ files = "c.*"; batch = 1\n{data} }}
            train {{ pretrained = "base" }}""")[0]
        assert load_text(emit_scheme(scheme))[0] == scheme
        scheme = replace(scheme, train=replace(scheme.train, **dict(train)))
        return open_scheme_data(scheme, tmp_path, log=notes.append, **options)

    return open_
