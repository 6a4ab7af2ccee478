"""A directory means what it means to transformers, or is rejected by name."""

import json
from dataclasses import replace

import numpy as np
import pytest
from click.testing import CliRunner
from flax.nnx.traversals import unflatten_mapping

import diamond
from diamond.dsl.vocabulary.external_models.hugging_face import (
    build_config,
    parse_settings,
)
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.data.rules import Rules
from diamond.runtime.core.models import functionalize, make_module_factory
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    from_hugging_face,
    write_hugging_face,
)
from diamond.runtime.failures import DataError
from diamond.runtime.upgrade.configs import keep_misread_model
from tests.helpers.model_folders import LLAMA, make_tensors, write_folder

LINEAR = {"rope_type": "linear", "factor": 4.0}
LLAMA3 = {"rope_type": "llama3", "factor": 8.0}
LLAMA3 |= {"low_freq_factor": 1.0, "high_freq_factor": 4.0}
ORIGINAL = "original_max_position_embeddings"
MISTRAL = {"model_type": "mistral", "sliding_window": 3}
QWEN = {"model_type": "qwen2", "sliding_window": 3, "use_sliding_window": True}
FULL, SLIDING = "full_attention", "sliding_attention"
EMBED, HEAD = "model.embed_tokens.weight", "lm_head.weight"
UP = "model.layers.1.mlp.up_proj.weight"


def scale(context):
    return diamond.Llama3Scaling(factor=8.0, low=1.0, high=4.0, context=context)


# Keys of `config.json`, and the settings that they mean.
MEANINGS = [
    (
        {"rope_parameters": {"rope_theta": 50.0}, "rope_scaling": LINEAR},
        {"rope_scaling": diamond.LinearScaling(factor=4.0), "rope_theta": 1e4},
    ),
    ({"rope_parameters": LINEAR, "rope_theta": 50.0}, {"rope_theta": 50.0}),
    ({"rope_parameters": {"rope_theta": 9.0}, "rope_theta": 50.0}, {"rope_theta": 9.0}),
    (
        {"rope_scaling": LLAMA3, "max_position_embeddings": 8},
        {"rope_scaling": scale(8)},
    ),
    (
        {"rope_scaling": LLAMA3 | {ORIGINAL: 64}, ORIGINAL: 8},
        {"rope_scaling": scale(8)},
    ),
    ({"sliding_window": 3, "hidden_act": "swish"}, {"window": None}),
    ({"partial_rotary_factor": 0.5}, {"rope_scaling": None}),
    ({"model_type": "mistral"}, {"window": 4096}),
    (MISTRAL | {"sliding_window": None}, {"window": None}),
    (MISTRAL | {"layer_types": [FULL, FULL], "head_dim": 8}, {"window": None}),
    (MISTRAL | {"layer_types": [SLIDING, SLIDING], "head_dim": 8}, {"window": 3}),
    (QWEN, {"window": None}),
    (QWEN | {"max_window_layers": 0}, {"window": 3}),
    (QWEN | {"max_window_layers": 0, "use_sliding_window": False}, {"window": None}),
    (QWEN | {"model_type": "qwen3", "layer_types": [SLIDING] * 2}, {"window": 3}),
    ({"model_type": "gpt2", "num_attention_heads": 4}, {"heads": 4}),
    ({"model_type": "gpt2", "activation_function": "gelu_fast"}, {"mlp": "gelu"}),
]


def read(folder, **settings):
    """Returns the model and its parameters."""
    model = diamond.read_transformer(folder, **settings)
    tensors = from_hugging_face(model, folder, read_tensors(folder))
    return model, {name: np.asarray(tensor[()]) for name, tensor in tensors.items()}


def write_other_layouts(root):
    """Writes tied models whose tensors have other names, and yields each directory."""
    for kind, embed in (("llama", EMBED), ("gpt2", "transformer.wte.weight")):
        tensors = make_tensors(kind)
        tensors[HEAD] = tensors[embed]
        prefix = embed.partition(".")[0] + "."
        for layout, names in {
            "both": {name: name for name in tensors},
            "head": {name: name for name in tensors if name != embed},
            "inner": {x: x.removeprefix(prefix) for x in tensors if x != HEAD},
        }.items():
            stored = {new: tensors[old] for old, new in names.items()}
            keys = {"model_type": kind, "tie_word_embeddings": True}
            yield write_folder(root / f"{kind}-{layout}", stored, **keys)


def test_what_keys_mean(tmp_path) -> None:
    for keys, settings in MEANINGS:
        model, _ = read(write_folder(tmp_path, **keys))
        assert {name: getattr(model, name) for name in settings} == settings, keys
    config = LLAMA | {"model_type": "mistral", "num_attention_heads": 16}
    del config["num_key_value_heads"]
    assert parse_settings(config)["kv_heads"] == 8


@pytest.mark.slow
def test_transformers_agrees_on_each_directory_and_its_export(tmp_path) -> None:
    transformers = pytest.importorskip("transformers", reason="needs transformers")
    torch = pytest.importorskip("torch", reason="needs torch")
    tokens = np.random.default_rng(0).integers(0, 10, (2, 16))
    folders = list(write_other_layouts(tmp_path))
    for index, (keys, _) in enumerate(MEANINGS):
        folders.append(write_folder(tmp_path / str(index), **keys))
    for folder in folders:
        model, params = read(folder, context=16)
        factory = make_module_factory(model, (16,), 10, has_tokens=True)
        logits = functionalize(factory).merge(unflatten_mapping(params, sep="."))(
            tokens
        )
        base_json = (folder / "config.json").read_bytes()
        write_hugging_face(model, params, folder / "tuned", base_json)
        write_hugging_face(model, params, folder / "scratch")
        for path in (folder, folder / "tuned", folder / "scratch"):
            theirs = transformers.AutoModelForCausalLM.from_pretrained(path)
            with torch.no_grad():
                expected = theirs(torch.tensor(tokens)).logits
            np.testing.assert_allclose(logits, expected, atol=1e-4, err_msg=str(path))


@pytest.mark.parametrize(
    "keys",
    [
        {"is_causal": False},
        {"quantization_config": {"quant_method": "fp8"}},
        {"per_layer_config": {"1": {"rms_norm_eps": 0.1}}},
        {"configuration_files": ["config.4.0.0.json"]},
        {"transformers_weights": "other.safetensors"},
        {"rope_parameters": {FULL: LINEAR}},
        {"partial_rotary_factor": 0.5, "rope_scaling": LINEAR},
        {"layer_types": [FULL, SLIDING]} | MISTRAL,
        {"max_window_layers": 1} | QWEN,
    ],
    ids=lambda keys: next(iter(keys)),
)
def test_a_key_is_rejected_by_name(keys) -> None:
    with pytest.raises(ValueError, match=f"`{next(iter(keys))}"):
        parse_settings(LLAMA | keys)


def test_tensors_under_other_names(tmp_path) -> None:
    for folder in write_other_layouts(tmp_path):
        kind = folder.name.partition("-")[0]
        plain = write_folder(tmp_path, model_type=kind, tie_word_embeddings=True)
        np.testing.assert_equal(read(folder)[1], read(plain)[1])


def test_a_tensor_or_a_file_is_rejected_by_name(tmp_path) -> None:
    tensors = make_tensors()
    for changed, keys, message in (
        ({}, {"tie_word_embeddings": True}, f"`{HEAD}` differs"),
        ({UP: tensors[UP].T}, {}, rf"`{UP}` has shape \[16, 24\].* \[24, 16\]"),
        ({EMBED: tensors[EMBED].T}, {}, f"`{EMBED}` has shape"),
        ({UP: tensors[UP].astype(np.int8)}, {}, f"`{UP}` has type int8"),
        ({"norm.weight": np.ones(16)}, {}, "`model.norm.weight` under two names"),
    ):
        with pytest.raises(ValueError, match=message):
            read(write_folder(tmp_path, tensors | changed, **keys))
    (write_folder(tmp_path) / "adapter_config.json").write_text("{}")
    with pytest.raises(ValueError, match="would add the adapter"):
        read(tmp_path)


def test_a_run_of_format_1_keeps_its_model(tmp_path) -> None:
    keys = {"rope_parameters": {"rope_theta": 50.0}, "rope_scaling": LINEAR}
    keys |= {"model_type": "mistral", "tie_word_embeddings": True}
    folder = write_folder(tmp_path / "base", make_tensors(), **keys)
    train = diamond.Train(pretrained="base")
    scheme = diamond.Scheme("a", diamond.read_transformer(folder), None, train)
    warnings = []
    old = keep_misread_model(scheme, tmp_path, warnings.append).model
    tensors = from_hugging_face(
        old, folder, read_tensors(folder), Rules(misreads_configs=True)
    )
    assert old == replace(scheme.model, window=None, rope_theta=50.0, rope_scaling=None)
    [warning] = warnings
    assert "`rope_scaling`" in warning
    params = {name: np.asarray(tensor[()]) for name, tensor in tensors.items()}
    base_json = (folder / "config.json").read_bytes()
    write_hugging_face(old, params, tmp_path / "tuned", base_json)
    assert read(tmp_path / "tuned")[0] == old


def test_a_short_context_keeps_all_positions(tmp_path) -> None:
    folder = write_folder(tmp_path / "base", model_type="gpt2")

    def load(settings):
        text = f"model transformer {{ {settings} }}; data text {{ }}\n"
        (tmp_path / "a.diamond").write_text(text + 'train { pretrained = "base" }')
        return diamond.load(tmp_path / "a.diamond").model

    model, params = read(folder, context=8)
    assert load("context = 8") == model
    assert (model.context, model.max_positions, len(params["places"])) == (8, 32, 32)
    assert build_config(model)["n_positions"] == 32
    # Stored runs have no such setting, and must still match.
    assert load("") == load("context = 32") == diamond.read_transformer(folder)
    assert load("").max_positions is None
    with pytest.raises(diamond.SchemeError, match="`context` is 33"):
        load("context = 33")


def test_older_readers_find_the_rope_settings() -> None:
    scaling = diamond.LinearScaling(factor=2.0)
    config = build_config(
        diamond.Transformer(vocabulary=8, rope_theta=50.0, rope_scaling=scaling)
    )
    assert (config["rope_theta"], config["rope_scaling"]["factor"]) == (50.0, 2.0)


def test_check_warns_of_missing_files(tmp_path) -> None:
    folder, weights = tmp_path / "base", tmp_path / "base/model.safetensors"
    (tmp_path / "a.diamond").write_text(
        'model transformer { }; data text { tokenizer = "base/tokenizer.json" }\n'
        'train { pretrained = "base" }'
    )

    def check():
        arguments = ["check", str(tmp_path / "a.diamond"), "--format", "json"]
        result = CliRunner().invoke(diamondc, arguments)
        assert result.exit_code == 0
        return " ".join(found["message"] for found in json.loads(result.stdout))

    assert check() == "`base` does not exist"
    write_folder(folder)
    assert check() == "`base` has no `tokenizer.json`"
    (folder / "tokenizer.json").touch()
    assert check() == ""
    (folder / "config.json").unlink()
    assert "has no `config.json`" in check()
    write_tensors(weights, {"embed": np.ones(1)})  # Diamond's names need no config.
    assert check() == ""
    weights.write_text("version https://git-lfs.github.com/spec/v1")
    assert "git lfs pull" in check()
    weights.unlink()
    assert check() == "`base` has no `model.safetensors`"
    index = {"weight_map": {"a": "1.safetensors", "b": "2.safetensors"}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    assert check() == "`base` has no `1.safetensors` and lacks 1 other shard"
    (folder / "pytorch_model.bin").touch()
    assert "`pytorch_model.bin` is not read" in check()


@pytest.fixture
def tuning(tmp_path, monkeypatch):
    """Writes a scheme that tunes the model in `base`, and returns its file."""
    monkeypatch.chdir(tmp_path)
    write_folder(tmp_path / "base")
    np.savez(tmp_path / "a.npz", x=np.ones((8, 4), int), y=np.ones((8, 4), int))
    file = tmp_path / "a.diamond"
    file.write_text("""
        model transformer { }
        data arrays { file = "a.npz"; batch = 2 }
        train { pretrained = "base"; adapt = lora(rank = 2) }
    """)
    return file


@pytest.mark.parametrize(
    "command",
    [
        pytest.param("explain --format json", marks=pytest.mark.slow),
        pytest.param("compare --try train.remat=block", marks=pytest.mark.slow),
        pytest.param("plan --set hardware.device=a100", marks=pytest.mark.slow),
        "compile --emit plan",
    ],
)
def test_what_trains_nothing_needs_only_the_config(tuning, command):
    arguments = [*command.split(), str(tuning)]
    whole = CliRunner().invoke(diamondc, arguments)
    assert whole.exit_code == 0 and "safetensors" not in whole.stderr
    (tuning.parent / "base" / "model.safetensors").unlink()
    result = CliRunner().invoke(diamondc, arguments)
    assert (result.exit_code, result.stdout) == (0, whole.stdout)
    assert result.stderr.count("`base` has no `model.safetensors`") == 1


@pytest.mark.slow
def test_what_trains_needs_the_weights(tuning, capsys):
    mesh = "mesh { host = 2 }; replicas over host { compression = int8 }"
    tuning.write_text(tuning.read_text() + mesh)
    (tuning.parent / "base" / "model.safetensors").unlink()
    with pytest.raises(DataError, match=r"has no `model\.safetensors`"):
        diamond.run(diamond.load(tuning), tuning.parent / "run", root=tuning.parent)
    for command in ("plan --measure", "compare --to loss"):
        arguments = [*command.split(), "--set=hardware.device=a100", str(tuning)]
        assert run_guarded(diamondc, arguments) == DataError.exit_code
        out, err = capsys.readouterr()
        assert not out
        assert "`model.safetensors`: copy or download the weights" in err
