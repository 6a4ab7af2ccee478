"""A site whose pretrained model differs from the coordinator's does not train."""

import json
import shutil
import sys

import pytest

from diamond.dsl.load import load_text
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.federation.base_model.digests import BaseCopy, offer_base
from diamond.runtime.federation.site.replicas import replica
from diamond.runtime.federation.site.stages import stage as stage_site
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.model_folders import (
    CHAT_DATA,
    LLAMA,
    WORDS,
    damage_tensor,
    make_tokenizer,
    write_chat_project,
)
from tests.helpers.studies import PATIENCE, Consortium

STAGES = "mesh { site = 2 }\nparallelism { pipeline(microbatches = 2) over site }"
REPLICAS = "mesh { site = 2 }\nreplicas over site { }"
TEXT = 'text { files = "a.txt"; tokenizer = "base/tokenizer.json" }'
OTHER_WORDS = make_tokenizer(WORDS[::-1]).to_str()


def open_copy(folder, data=CHAT_DATA):
    scheme, _ = load_text(write_chat_project(folder, data=data))
    (folder / "own.jinja").write_text("one\ntwo")
    offered = offer_base(scheme, folder, folder, None, print)
    return BaseCopy(scheme, folder, RunDirectory(folder), offered, print)


@pytest.mark.parametrize(
    ("data", "file", "content"),
    [
        (CHAT_DATA, "base/chat_template.jinja", "other"),
        (CHAT_DATA, "base/tokenizer_config.json", '{"bos_token": "sky"}'),
        (CHAT_DATA, "base/tokenizer.json", OTHER_WORDS),
        (TEXT, "base/tokenizer.json", OTHER_WORDS),
        ('chats { files = "c.jsonl"; template = "own.jinja" }', "own.jinja", "other"),
    ],
    ids=["template", "special tokens", "tokenizer", "text", "own template"],
)
def test_only_a_site_with_data_needs_the_same_tokens(data, file, content, tmp_path):
    copy = open_copy(tmp_path, data)
    copy.check()
    (tmp_path / file).write_text(content)
    copy.check_settings(has_data=False)
    with pytest.raises(SetupError, match=f"{file} differs"):
        copy.check()


def test_a_config_is_compared_by_its_meaning(tmp_path):
    copy, path = open_copy(tmp_path), tmp_path / "base/config.json"
    path.write_text(json.dumps(LLAMA | {"transformers_version": "5"}, indent=1))
    copy.check()
    path.write_text(json.dumps(LLAMA | {"rope_theta": 99.0}))
    with pytest.raises(SetupError, match=r"base/config\.json differs"):
        copy.check_settings(has_data=False)


def test_a_machine_without_the_extra_for_chats_is_told_so(tmp_path, monkeypatch):
    copy = open_copy(tmp_path)
    monkeypatch.setitem(
        sys.modules, "diamond.runtime.extensions.external_models.chats.dataset", None
    )
    copy.check_settings(has_data=False)
    with pytest.raises(DataError, match=r"`chats` needs .*: install it"):
        copy.check_settings()


def open_study(folder, monkeypatch, layout):
    study = Consortium(folder, write_chat_project(folder, layout), monkeypatch)
    for site in ("site0", "site1"):
        write_chat_project(folder / site)
    return study


@pytest.mark.slow
@pytest.mark.parametrize("layout", [STAGES, REPLICAS], ids=["stages", "replicas"])
def test_a_site_is_refused_before_it_compiles(layout, tmp_path, monkeypatch):
    study = open_study(tmp_path, monkeypatch, layout)
    damage_tensor(tmp_path / "site0/base", "model.layers.0.self_attn.v_proj.weight")
    monkeypatch.delattr(stage_site, "warm_up_stage")
    monkeypatch.delattr(replica, "warm_up_island")
    study.start(lambda: study.join(0, ask_consent=lambda *_: pytest.fail("accepted")))
    with pytest.raises(SetupError, match=r"blocks\.0\..*site0/base/model\.safetensors"):
        study.serve()


@pytest.mark.slow
def test_the_final_model_needs_the_base_that_the_stages_read(tmp_path, monkeypatch):
    study = open_study(tmp_path, monkeypatch, STAGES)
    shutil.copytree(tmp_path / "base", tmp_path / "sound")
    # Neither site reads what differs in its copy.
    damage_tensor(tmp_path / "site0/base", "lm_head.weight")
    damage_tensor(tmp_path / "site1/base", "model.layers.0.mlp.up_proj.weight")
    (tmp_path / "site1/base/chat_template.jinja").write_text("other")
    study.coordinator.at[1] = lambda: damage_tensor(tmp_path / "base", "lm_head.weight")
    sites = study.start_sites()
    # The final model holds only the adapters, so the damage matters once it is read.
    result = study.serve()
    assert [site.result(PATIENCE).metrics for site in sites] == [result.metrics] * 2
    with pytest.raises(SetupError, match=r"`head\.kernel` .* the run was trained on"):
        read_run(study.run_dir)
    shutil.copytree(tmp_path / "sound", tmp_path / "base", dirs_exist_ok=True)
    assert read_run(study.run_dir).step == result.steps
