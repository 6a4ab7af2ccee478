"""A run warns if it would prompt its first adapters otherwise than they were tuned."""

import json
import re

import pytest

import diamond
from diamond.runtime.base.console.hazards import HazardLog
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    describe_pretrained,
)
from tests.helpers.model_folders import make_tokenizer, write_chat_model

OWN = "{% for m in messages %}{{ m.content }} {{ eos_token }}{% endfor %}"
LONGER = make_tokenizer()
LONGER.add_tokens(["new"])


@pytest.fixture
def warn(tmp_path):
    """Puts files beside the adapters, and returns the warnings of a run's start."""
    write_chat_model(tmp_path / "base")
    (tmp_path / "base/tokenizer_config.json").write_text('{"eos_token": "<end>"}')
    (tmp_path / "start").mkdir()

    def warn(files, **settings):
        for name, content in files.items():
            text = content if isinstance(content, str) else json.dumps(content)
            (tmp_path / "start" / name).write_text(text)
        train = diamond.Train(pretrained="base", adapt=diamond.Lora(start="start"))
        data = diamond.Chats("c.jsonl", **settings)
        scheme = diamond.Scheme("s", diamond.Transformer(), data, train)
        notes = []
        log = HazardLog(notes.append, ())
        describe_pretrained(scheme, ReadOptions(tmp_path, log=log), None)
        assert len(log.found) == sum("was tuned with" in note for note in notes)
        return " ".join(note for note in notes if "`start`" in note)

    return warn


@pytest.mark.parametrize(
    "files",
    [
        {"chat_template.jinja": OWN},
        {"tokenizer_config.json": {"chat_template": OWN}},
        {"chat_template.json": {"chat_template": OWN}, "tokenizer_config.json": {}},
        {"tokenizer.json": LONGER.to_str()},
    ],
    ids=lambda files: next(iter(files)),
)
def test_the_warning_names_the_line_that_ends_it(files, warn):
    key, path = re.search(r'warning: .*`(\w+) = "(.*)"`', warn(files)).groups()
    assert path == f"start/{next(iter(files))}"
    assert not warn({}, **{key: path})


def test_another_end_token_is_set_in_a_copy_of_the_template(warn, tmp_path):
    files = {"chat_template.jinja": OWN, "tokenizer_config.json": {"eos_token": "?"}}
    said = warn(files, template="start/chat_template.jinja")
    (tmp_path / "copy.jinja").write_text(re.search("`({%.*%})`", said)[1] + OWN)
    assert not warn({}, template="copy.jinja")


def test_copies_of_the_files_of_the_base_need_no_warning(warn, tmp_path):
    assert not warn({})
    files = {x.name: x.read_text() for x in (tmp_path / "base").glob("*.j*")}
    files["chat_template.jinja"] += "{# This changes no text. #}"
    assert not warn(files)


def test_a_corrupt_file_does_not_stop_the_run(warn):
    assert "cannot be compared" in warn({"tokenizer_config.json": "{"})
