"""An export carries over how its base behaves, and harms no other model."""

import json
import os
import shutil
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest

import diamond
from diamond.dsl.vocabulary.queries.groups import ADAPTER_KEY
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    from_hugging_face,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    describe_pretrained,
)
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.inference import export, sample
from diamond.runtime.inference.trained_run import TrainedRun
from tests.helpers.model_folders import WORDS, make_tokenizer, write_folder

TOOLS = "additional_chat_templates/tools.jinja"
FILES = {
    "chat_template.jinja": "{{ messages }}",
    TOOLS: "{{ tools }}",
    "generation_config.json": '{"eos_token_id": [2, 6], "top_k": 3}',
    "tokenizer_config.json": '{"tokenizer_class": "Qwen2Tokenizer"}',
    "vocab.json": "{}",
}
WHOLE = {"config.json", "model.safetensors", "tokenizer.json"}


@pytest.fixture
def base(tmp_path):
    (tmp_path / "project").mkdir()
    folder = write_folder(tmp_path / "project/base", eos_token_id=2)
    make_tokenizer().save(str(folder / "tokenizer.json"))
    (folder / TOOLS).parent.mkdir()
    for name, text in FILES.items():
        (folder / name).write_text(text)
    return folder


@pytest.fixture
def tune(base, tmp_path, monkeypatch):
    """Makes a run with LoRA outside of the project, and skips its training."""

    def tune(tokenizer=None, separator=None, log=print, data=None, is_served=False):
        model = diamond.read_transformer(base, context=4)
        train = diamond.Train(pretrained="base", adapt=diamond.Lora(rank=1))
        inputs = {}
        if tokenizer is not None:
            data = diamond.Text(tokenizer="t.json", separator=separator)
            separator_id = separator and tokenizer.token_to_id(separator)
            inputs = {"tokenizer": tokenizer.to_str(), "separator": separator_id}
        scheme = diamond.Scheme("a", model, data, train)
        options = ReadOptions(base.parent, log=log)
        known = None if is_served else inputs.get("tokenizer")
        inputs |= describe_pretrained(scheme, options, known)
        (tmp_path / "run").mkdir(exist_ok=True)
        RunDirectory(tmp_path / "run").write_inputs(inputs)
        stored = from_hugging_face(model, base, read_tensors(base))
        tensors = {name: np.array(tensor[()]) for name, tensor in stored.items()}
        adapter = f"blocks.0.mlp.down.{ADAPTER_KEY}"
        tensors[f"{adapter}.a"] = np.ones((24, 1), np.float32)
        tensors[f"{adapter}.b"] = np.ones((1, 16), np.float32)
        run = TrainedRun(tmp_path / "run", scheme, 1, tensors, has_user_loss=False)
        for module in (export, sample):
            monkeypatch.setattr(module, "read_run", lambda _, **options: run)
        return run.directory

    return tune


def read_all(folder):
    paths = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_bytes() for path in paths}


def test_a_coordinator_exports_the_tokenizer_of_its_sites(tune, tmp_path) -> None:
    extended = make_tokenizer()
    extended.add_special_tokens(["<doc>"])
    diamond.export(tune(extended, "<doc>"), tmp_path / "alone")
    diamond.export(tune(extended, "<doc>", is_served=True), tmp_path / "served")
    assert b"<doc>" in read_all(tmp_path / "served")["tokenizer.json"]
    assert read_all(tmp_path / "served") == read_all(tmp_path / "alone")


def test_what_carries_over_under_each_tokenizer(tune, tmp_path) -> None:
    to, warnings = tmp_path / "qwen2.5-0.5B", []
    equal, extended = make_tokenizer(), make_tokenizer()
    equal.enable_padding()
    extended.add_special_tokens(["<doc>"])

    diamond.export(tune(equal, "<end>"), to)
    files = read_all(to)
    assert files.keys() == WHOLE | FILES.keys()
    for name in FILES.keys() - {"tokenizer_config.json"}:
        assert files[name].decode() == FILES[name]
    assert b"Qwen2Tokenizer" in files["tokenizer_config.json"]

    diamond.export(tune(extended, "<doc>"), to)
    files = read_all(to)
    assert files.keys() == WHOLE | FILES.keys() - {"vocab.json"}
    generic = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<end>"}
    assert json.loads(files["tokenizer_config.json"]) == generic
    settings = json.loads(files["generation_config.json"])
    assert settings == {"eos_token_id": [2, 6, 8], "top_k": 3}

    diamond.export(tune(make_tokenizer(WORDS[::-1]), log=warnings.append), to)
    assert read_all(to).keys() == WHOLE | {"tokenizer_config.json"}
    assert "other token IDs" in warnings[0]


def test_a_corrupt_config_is_found_before_training(tune, base) -> None:
    (base / "generation_config.json").write_text("{")
    with pytest.raises(DataError, match=r"generation_config\.json is corrupt"):
        tune()


def test_an_adapter_never_joins_merged_weights(tune, base, tmp_path) -> None:
    run, to = tune(), tmp_path / "tuned"
    diamond.export(run, to, adapter=True)
    diamond.export(run, to)
    assert read_all(to).keys() == WHOLE | FILES.keys()
    with pytest.raises(SetupError, match="has a whole model"):
        diamond.export(run, to, adapter=True)
    (to / "adapter_config.json").write_text('{"lora_alpha": 1, "lora_dropout": 0}')
    with pytest.raises(SetupError, match=r"adapter_config\.json exists"):
        diamond.export(run, to)
    copy = shutil.copytree(base, tmp_path / "copy")
    diamond.export(run, copy, adapter=True)
    assert (copy / "adapter_model.safetensors").exists()


def test_only_unchanged_files_of_an_export_are_deleted(tune, base, tmp_path) -> None:
    to = tmp_path / "tuned"
    diamond.export(tune(), to)
    (base / "chat_template.jinja").unlink()
    run = tune()
    (to / "merges.txt").write_text("added")
    (to / "chat_template.jinja").write_text("edited")
    before = read_all(to)
    with pytest.raises(SetupError, match=r"chat_template\.jinja is no part"):
        diamond.export(run, to)
    assert read_all(to) == before
    (to / "chat_template.jinja").unlink()
    diamond.export(run, to)
    assert (to / "merges.txt").read_text() == "added"
    weights = (
        to / "model.safetensors"
    )  # As a release wrote it, without a list of files.
    write_tensors(weights, read_tensors(weights), {"format": "pt"})
    with pytest.raises(SetupError, match=r"merges\.txt is no part"):
        diamond.export(run, to)


@pytest.mark.parametrize("link", [os.symlink, os.link])
def test_links_are_replaced_and_not_followed(tune, base, tmp_path, link) -> None:
    run, before = tune(), read_all(base)
    to = shutil.copytree(base, tmp_path / "linked", copy_function=link)
    shutil.rmtree((to / TOOLS).parent)
    (to / TOOLS).parent.symlink_to((base / TOOLS).parent)
    (to / "vocab.json").unlink()
    (to / "vocab.json").symlink_to(base / "absent")
    diamond.export(run, to)
    assert read_all(base) == before
    assert not any(path.is_symlink() for path in to.rglob("*"))
    diamond.export(run, tmp_path / "plain")
    assert read_all(to) == read_all(tmp_path / "plain")


def test_the_base_is_spared_under_any_name(tune, base, tmp_path) -> None:
    store = base.rename(tmp_path / "snapshot")
    base.symlink_to(store)
    (store / "model.safetensors").rename(store / "1.safetensors")
    index = {"weight_map": {"lm_head.weight": "1.safetensors"}}
    (store / "model.safetensors.index.json").write_text(json.dumps(index))
    run, before = tune(), read_all(store)
    for to in (base, store, store / "model.safetensors"):
        for adapter in (False, True):
            with pytest.raises(SetupError, match="started from"):
                diamond.export(run, to, adapter=adapter)
    moved = store.rename(tmp_path / "moved")
    with pytest.raises(SetupError, match="started from"):
        diamond.export(run, moved)
    assert read_all(moved) == before
    diamond.export(run, store)  # The recorded path is free again.
    assert (store / "model.safetensors").exists()


def test_a_sample_ends_at_any_end_token(tune, base, monkeypatch) -> None:
    monkeypatch.setattr(sample, "build_model", lambda _: (None, None))
    monkeypatch.setattr(sample, "CachedDecoder", lambda *_: Mock())
    monkeypatch.setattr(sample, "sample_tokens", lambda *_, **__: iter([3, 4, 6, 5, 2]))
    assert diamond.sample(tune(), "bot") == "bot red blue"
    assert diamond.sample(tune(make_tokenizer()), "bot") == "bot red blue"
    assert diamond.sample(tune(make_tokenizer(), "blue"), "bot") == "bot red"
    (base / "generation_config.json").unlink()
    assert diamond.sample(tune(), "bot") == "bot red blue sky rose"


@pytest.mark.slow
def test_gpt2_is_tuned_on_short_sequences_and_writes_longer_ones(tmp_path) -> None:
    base = write_folder(tmp_path / "base", model_type="gpt2")
    make_tokenizer().save(str(base / "tokenizer.json"))
    tokens = np.arange(8).reshape(2, 4)
    data = diamond.dataset({"x": tokens, "y": tokens}, batch=2, classes=8)
    model = diamond.read_transformer(base, context=4)
    scheme = diamond.Scheme("a", model, None, diamond.Train(steps=1, pretrained="base"))
    diamond.run(scheme, tmp_path / "run", tmp_path, data=data, progress=False)
    assert len(diamond.sample(tmp_path / "run", "bot", 31).split()) == 32
    diamond.export(tmp_path / "run", tmp_path / "tuned")
    whole = replace(model, context=32, max_positions=None)
    assert diamond.read_transformer(tmp_path / "tuned") == whole


def test_an_adapter_finds_its_base_from_anywhere(tune, base, tmp_path) -> None:
    diamond.export(tune(), tmp_path / "out", adapter=True)
    config = json.loads((tmp_path / "out/adapter_config.json").read_text())
    assert config["base_model_name_or_path"] == str(base.resolve())


@pytest.mark.parametrize("own", [{}, {"template": "plain"}, {"tokenizer": "t.json"}])
def test_an_adapter_has_the_runs_own_template(tune, base, tmp_path, own):
    shutil.copy(base / "tokenizer.json", base.parent / "t.json")
    to = tmp_path / "out"
    diamond.export(tune(data=diamond.Chats(files="c", **own)), to, adapter=True)
    files = read_all(to)
    assert ("tokenizer.json" in files) == bool(own)
    assert (b"Assistant:" in files.get("chat_template.jinja", b"")) == (
        "template" in own
    )
    # Other adapters in that folder must not inherit these files.
    diamond.export(tune(), to, adapter=True)
    assert read_all(to).keys() == {"adapter_config.json", "adapter_model.safetensors"}


def test_an_export_has_the_license_and_keeps_your_model_card(tune, base, tmp_path):
    for name in ("LICENSE", "README.md"):
        (base / name).write_text("Theirs.")
    (to := tmp_path / "tuned").mkdir()
    (to / "README.md").write_text("Mine.")
    diamond.export(tune(), to)
    assert read_all(to).items() >= {("LICENSE", b"Theirs."), ("README.md", b"Mine.")}
