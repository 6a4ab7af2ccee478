"""A base model that is tuned on conversations stops after its answer."""

import json
import re

import pytest

import diamond
from diamond.dsl.vocabulary.queries.groups import is_target
from diamond.runtime.base.console.hazards import HazardLog
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    describe_pretrained,
)
from diamond.runtime.inference.decoders import Sampling
from diamond.runtime.inference.sample import Conversation
from tests.helpers.chats import make_turns, write_chats
from tests.helpers.imported import write_model
from tests.helpers.model_folders import make_tensors, write_chat_model

END = 2
LORA = "adapt = lora(rank = 1)"


@pytest.mark.parametrize(
    ("row", "train", "is_told"),
    [
        ("twin", LORA, True),
        ("zero", 'groups = [group(paths = ["head/*"], frozen = true)]', True),
        ("own", LORA, False),
        ("twin", "", False),
        ("twin", "adapt = lora(tokens = [2])", False),
        ("twin", f'{LORA}; groups = [group(paths = ["head/kernel", "embed"])]', False),
        ("twin", 'adapt = lora(targets = ["head"])', False),
    ],
)
def test_an_untrained_end_token_that_is_frozen_is_named(tmp_path, row, train, is_told):
    tensors, notes = make_tensors(), []
    head = tensors["lm_head.weight"]
    head[END] = {"twin": head[-1] * 1.01, "zero": 0, "own": head[END]}[row]
    write_chat_model(tmp_path / "base", tensors=tensors)
    (tmp_path / "a.diamond").write_text(
        'model transformer { }\ndata chats { files = "c" }\n'
        f'train {{ pretrained = "base"; {train} }}'
    )
    scheme = diamond.load(tmp_path / "a.diamond")
    log = HazardLog(notes.append, ())
    describe_pretrained(scheme, ReadOptions(tmp_path, log=log), None)
    assert [hazard.kind for hazard in log.found] == ["untrained_end"] * is_told
    advice = 'group(paths = ["head/kernel", "embed"])'
    advice = "`tokens = [2]` in `lora`" if train == LORA else advice
    assert [("'<end>'" in x, advice in x) for x in notes] == [(True, True)] * is_told


def tune(root, model, data, train):
    write_chats(root / "c.jsonl", [make_turns("rose", "red")])
    text = f"""model {model}
        data chats {{ files = "c.jsonl"; batch = 1; held_out = 0; {data} }}
        train {{ steps = 1; {train} }}"""
    (root / "a.diamond").write_text(text)
    diamond.run(diamond.load(root / "a.diamond"), root / "run", root)
    diamond.export(root / "run", root / "tuned")
    return json.loads((root / "tuned/generation_config.json").read_text())


@pytest.mark.slow
def test_export_and_sample_use_the_run_s_template_and_variables(tmp_path, capsys):
    write_chat_model(tmp_path / "base", eos_token_id=7)
    (tmp_path / "own.jinja").write_text(
        "{{ raise_exception('no end') if not end }}"
        "{% for m in messages %}{{ m.content }} {{ end }} {% endfor %}"
    )
    data = 'template = "own.jinja"; variables = [variable(name = end, value = "<end>")]'
    train = 'pretrained = "base"; adapt = lora(targets = ["q_proj", "v_proj"])'
    settings = tune(tmp_path, "transformer { context = 8 }", data, train)
    assert settings["eos_token_id"] == [7, END]
    assert re.search("`lora` also adapts .*k_proj", capsys.readouterr().err)
    diamond.export(tmp_path / "run", tmp_path / "peft", adapter=True)
    assert "no end" in (tmp_path / "peft/chat_template.jinja").read_text()
    config = json.loads((tmp_path / "peft/adapter_config.json").read_text())
    assert {x[-6:] for x in config["target_modules"]} == {"q_proj", "k_proj", "v_proj"}
    conversation = Conversation(tmp_path / "run", None, print)
    assert [*conversation.answer("rose", 2, Sampling())][-1] == "\n"


@pytest.mark.slow
def test_the_export_of_an_imported_model_lists_the_end_token(tmp_path):
    write_model(base := tmp_path / "base", "language")
    tokenizer = json.loads((base / "tokenizer.json").read_text())
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    tokenizer["added_tokens"] = [{"id": 7, "content": "day", "special": True, **flags}]
    (base / "tokenizer.json").write_text(json.dumps(tokenizer))
    (base / "config.json").write_text('{"eos_token_id": 1}')
    (base / "chat_template.jinja").write_text(
        "{% for m in messages %}{{ m.content }} day {% endfor %}"
    )
    settings = tune(tmp_path, 'imported { folder = "base" }', "", "")
    assert settings["eos_token_id"] == [1, 7]


def test_lora_takes_the_names_of_peft():
    layers = [f"blocks/0/attention/{x}/" for x in ("q", "kv", "qkv", "out")]
    layers += ["blocks/0/mlp/up/", "model/0/self_attn/q_proj/", "model/0/k_proj/"]
    chosen = [is_target(layer, ["q_proj", "o_proj"]) for layer in layers]
    assert chosen == [True, False, True, True, False, True, False]
