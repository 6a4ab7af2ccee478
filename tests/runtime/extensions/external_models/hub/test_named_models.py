"""Each command fetches as much of a model on the Hub as it needs."""

import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

import diamond
from diamond.dsl.load import load_stored
from diamond.runtime.assembly.run_storage import read_configs_from_hub
from diamond.runtime.assembly.session import open_session
from diamond.runtime.cli.command import diamondc
from diamond.runtime.failures import DataError, SetupError
from tests.helpers.model_folders import write_chat_project


@pytest.fixture
def scheme_file(model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_chat_project(tmp_path)
    shutil.rmtree("base")
    path = Path("chat.diamond")
    path.write_text(path.read_text().replace('"base"', f'"{model}"'))
    return path


def invoke(line):
    result = CliRunner().invoke(diamondc, line, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def test_only_training_fetches_the_weights(hub, model, scheme_file):
    assert "not been fetched yet" in invoke("check chat.diamond")
    with read_configs_from_hub(print):
        load_stored(scheme_file.read_text())
    assert not hub.requests
    assert "needs the weights" not in invoke("explain chat.diamond")
    assert "warning" not in invoke("check chat.diamond")
    assert hub.downloads and not hub.list_weights()
    invoke("run chat.diamond")
    assert hub.list_weights() == ["0.safetensors", "1.safetensors"]
    assert "wrote the adapters" in invoke("export runs/chat --adapter --to adapters")
    config = json.loads(Path("adapters/adapter_config.json").read_text())
    assert config["base_model_name_or_path"] == "owner/model"
    assert config["revision"] == model.commit


def test_python_loads_the_sizes_from_the_hub(scheme_file):
    assert diamond.load(scheme_file).model.width == 16


def test_a_branch_is_refused_with_its_commit(model, scheme_file):
    with pytest.raises(SetupError, match=f'write `pretrained = "{model}"`'):
        diamond.load(scheme_file, 'train.pretrained="owner/model@main"')
    with pytest.raises(diamond.SchemeError, match="all 40 digits"):
        diamond.loads('model imported { folder = "a"; source = "owner/model" }')


def test_a_path_in_the_cache_is_told_its_name(model, scheme_file):
    path = f"/cache/models--owner--model/snapshots/{model.commit}"
    with pytest.raises(diamond.SchemeError) as error:
        diamond.load(scheme_file, f'train.pretrained="{path}"')
    advice = error.value.diagnostics[0].help
    assert f'"{model}"' in advice and "symbolic link" in advice


@pytest.mark.parametrize("name", ["base", "base/q4.gguf"])
def test_chats_on_a_gguf_download_are_told_to_use_the_original(name, scheme_file):
    Path("base").mkdir()
    Path("base/q4.gguf").write_bytes(b"GGUF")
    scheme = diamond.load(scheme_file, f'train.pretrained="{name}"')
    with pytest.raises(DataError, match="is in GGUF, which is not read"):
        open_session(scheme, Path())
