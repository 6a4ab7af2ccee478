"""A folder of transformers comes back with all that training does not change."""

import base64
import json
import shutil
from dataclasses import replace

import numpy as np
import pytest

import diamond
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    encode_files,
)
from diamond.runtime.failures import InvalidSchemeError

# Of newer and of older versions of transformers, which have other names for some.
CONFIG = {
    "bos_token_id": 2,
    "eos_token_id": 3,
    "pad_token_id": 0,
    "max_position_embeddings": 128,
    "torch_dtype": "bfloat16",
    "rope_theta": 1e4,
}
FILES = {
    "generation_config.json": {"eos_token_id": [3, 7], "temperature": 0.6},
    "tokenizer.json": {"model": {"vocab": {"ä": 0}}},
    "tokenizer_config.json": {"eos_token": "<eos>", "chat_template": "{{ 'ä' }}"},
    "special_tokens_map.json": {"eos_token": "<eos>"},
}
CODE = {"auto_map": {"AutoTokenizer": "somebody/code--tokenizer.Own"}}
TOKENS = np.arange(64).reshape(8, 8)
DATA = diamond.dataset({"x": TOKENS, "y": TOKENS}, batch=8, classes=64)


def read(folder, name):
    return json.loads((folder / name).read_text())


def encode(text):
    return base64.b64encode(text.encode()).decode()


def train(root, out, model, **settings):
    scheme = diamond.Scheme("tiny", model, None, diamond.Train(steps=1, **settings))
    diamond.run(scheme, root / out, root, data=DATA)
    return scheme


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """A run that began from the folder `theirs`, which is gone, but for its config."""
    root = tmp_path_factory.mktemp("tuned")
    theirs = root / "theirs"
    model = diamond.Transformer(layers=1, width=8, heads=2, context=8)
    train(root, "scratch", model)
    diamond.export(root / "scratch", theirs)
    config = {**read(theirs, "config.json"), **CONFIG}
    del config["dtype"], config["rope_parameters"]
    (root / "config.json").write_text(json.dumps(config))
    (theirs / "config.json").write_text(json.dumps({**config, **CODE}))
    for name, content in FILES.items():
        more = CODE if name == "tokenizer_config.json" else {}
        (theirs / name).write_text(json.dumps({**content, **more}))
    (theirs / "tokenizer.model").write_bytes(b"\xff\x00")
    (theirs / "tokenizer.py").write_text("raise SystemExit")
    model = diamond.read_transformer(theirs, context=8, dropout=0.1)
    train(root, "run", model, pretrained="theirs")
    shutil.rmtree(theirs)
    return root


@pytest.mark.slow
def test_what_training_does_not_change_comes_back(root, tmp_path) -> None:
    diamond.export(root / "run", tmp_path)
    for name, content in FILES.items():
        assert read(tmp_path, name) == content, name
    assert (tmp_path / "tokenizer.model").read_bytes() == b"\xff\x00"
    config = read(root, "config.json")
    assert read(tmp_path, "config.json") == {**config, "torch_dtype": "float32"}
    # No code is written, nor what would load some.
    names = {path.name for path in tmp_path.iterdir()}
    others = {"config.json", "model.safetensors", "tokenizer.model"}
    assert names == FILES.keys() | others


@pytest.mark.slow
def test_a_model_from_scratch_has_no_tokens_of_others(root, tmp_path) -> None:
    diamond.export(root / "scratch", tmp_path)
    config = read(tmp_path, "config.json")
    assert config["bos_token_id"] is config["eos_token_id"] is None


def export_changed(root, folder, **changed):
    """Exports the run after somebody has changed files that it keeps."""
    run = shutil.copytree(root / "run", folder / "run", dirs_exist_ok=True)
    inputs = read(run, "inputs.json")
    inputs["pretrained"] |= changed
    (run / "inputs.json").write_text(json.dumps(inputs))
    diamond.export(run, folder / "ours")


def test_files_of_a_run_are_not_trusted(root, tmp_path) -> None:
    export_changed(root, tmp_path, **{"../outside": "AAAA"})
    assert not (tmp_path / "outside").exists()
    other = json.dumps({**read(root, "config.json"), "num_hidden_layers": 2})
    for config in ("!", 1, encode("[]"), encode("{}"), encode(other)):
        with pytest.raises(InvalidSchemeError, match="cannot export `tiny`"):
            export_changed(root, tmp_path, **{"config.json": config})


def test_both_spellings_of_the_dtype_are_updated(root, tmp_path) -> None:
    config = json.dumps({**read(root, "config.json"), "dtype": "bfloat16"})
    export_changed(root, tmp_path, **{"config.json": encode(config)})
    exported = read(tmp_path / "ours", "config.json")
    assert exported["dtype"] == exported["torch_dtype"] == "float32"


def test_a_longer_context_than_before(root, tmp_path) -> None:
    config = json.dumps({**read(root, "config.json"), "max_position_embeddings": 4})
    export_changed(root, tmp_path, **{"config.json": encode(config)})
    assert read(tmp_path / "ours", "config.json")["max_position_embeddings"] == 8


def test_a_folder_with_other_tokens(tmp_path) -> None:
    term = diamond.Transformer(vocabulary=64)
    (tmp_path / "theirs").mkdir()
    for name in ("config.json", "tokenizer.json"):
        (tmp_path / "theirs" / name).write_text("{}")
    scheme = diamond.Scheme("a", term, None, diamond.Train(pretrained="theirs"))
    assert encode_files(scheme, ReadOptions(tmp_path), None).keys() == {
        "config.json",
        "tokenizer.json",
    }
    assert encode_files(scheme, ReadOptions(tmp_path), "{}").keys() == {"config.json"}
    assert encode_files(scheme, ReadOptions(tmp_path), '{"model": "another"}') == {}
    scratch = replace(scheme, train=diamond.Train())
    assert encode_files(scratch, ReadOptions(tmp_path), None) == {}
