"""Models of Hugging Face's transformers: equal logits, and written back as they were.

The first tests need `torch` and `transformers`, of the extra `huggingface`.
"""

import json

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.vocabulary.external_models.hugging_face import (
    build_config,
    read_settings,
)
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.failures import InvalidSchemeError

SIZES = {
    "vocab_size": 256,
    "hidden_size": 32,
    "intermediate_size": 40,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
}
LLAMA3 = {
    "rope_type": "llama3",
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 16,
}
EPS = {"rms_norm_eps": 1e-5}
# Architecture and settings; those of SIZES where none is other.
FAMILIES = {
    "llama": ("Llama", EPS),
    "llama with as many keys": ("Llama", {"num_key_value_heads": 4}),
    "llama 3.1": ("Llama", {"rope_scaling": LLAMA3, "tie_word_embeddings": True}),
    "llama with linear scaling": (
        "Llama",
        {"rope_scaling": {"rope_type": "linear", "factor": 4.0}},
    ),
    "llama with biases": ("Llama", {"attention_bias": True, "mlp_bias": True}),
    "mistral": ("Mistral", {"sliding_window": 5, "head_dim": 16}),
    "qwen 2.5": ("Qwen2", {"rope_theta": 1e6, "tie_word_embeddings": True}),
    "qwen 3": ("Qwen3", {"head_dim": 16, "rope_theta": 1e6}),
    "gpt-2": ("GPT2", {}),
}
TOKENS = np.random.default_rng(0).integers(0, 256, (2, 24))
SCHEME = """
model transformer {{ {model} }}
data text {{ batch = 8 }}
train {{ pretrained = "theirs"; steps = 1; optimizer = sgd(lr = 0) }}
mesh {{ host = 2; a = {size} }}
parallelism {{ {strategy} over a }}
replicas over host {{ }}
"""


def make_folder(folder, name):
    """Writes a model with random weights, and returns it."""
    transformers = pytest.importorskip("transformers", reason="needs transformers")
    torch = pytest.importorskip("torch", reason="needs torch")
    kind, settings = FAMILIES[name]
    if kind == "GPT2":
        sizes = {"vocab_size": 256, "n_embd": 32, "n_layer": 2, "n_head": 4}
        sizes |= {"n_positions": 24, "bos_token_id": 0, "eos_token_id": 0}
    else:
        sizes = SIZES
    torch.manual_seed(0)
    config = getattr(transformers, f"{kind}Config")(**{**sizes, **settings})
    model = transformers.AutoModelForCausalLM.from_config(config)
    # Biases and norms are ones and zeros at the start, which would hide a mistake.
    for parameter in model.parameters():
        parameter.data.add_(0.1 * torch.randn_like(parameter))
    model.eval().save_pretrained(folder)
    return model


def their_logits(model):
    import torch

    with torch.no_grad():
        return model(torch.tensor(TOKENS)).logits.numpy()


def load(tmp_path, strategy="zero(stage = 3)", size=2, model="context = 24"):
    text = SCHEME.format(strategy=strategy, size=size, model=model)
    (tmp_path / "a.diamond").write_text(text)
    return diamond.load(tmp_path / "a.diamond")


@pytest.mark.parametrize("name", FAMILIES)
@pytest.mark.slow
def test_logits_and_round_trip(tmp_path, name) -> None:
    theirs = make_folder(tmp_path / "theirs", name)
    scheme = load(tmp_path)
    program = diamond.compile(scheme, root=tmp_path)
    logits = program.model(program.init(jax.random.key(0)))(TOKENS)
    np.testing.assert_allclose(logits, their_logits(theirs), atol=1e-5)

    # Steps of size 0 change nothing.
    diamond.run(scheme, tmp_path / "run", tmp_path)
    diamond.export(tmp_path / "run", tmp_path / "ours")
    before, after = (read_tensors(tmp_path / side) for side in ("theirs", "ours"))
    assert before.keys() == after.keys()
    for key, array in before.items():
        np.testing.assert_array_equal(after[key], array, err_msg=key)

    import transformers

    again = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "ours")
    np.testing.assert_allclose(their_logits(again), their_logits(theirs), atol=1e-6)
    assert again.config.to_diff_dict() == theirs.config.to_diff_dict()
    assert again.generation_config == theirs.generation_config


@pytest.mark.parametrize(
    "strategy",
    ["tensor", "pipeline(microbatches = 2)", "sequence(method = all_to_all)"],
)
@pytest.mark.parametrize("name", ["llama 3.1", "qwen 3", "gpt-2", "mistral"])
@pytest.mark.slow
def test_cut_up_over_devices(tmp_path, name, strategy) -> None:
    """A step gives the weights of one device, and the certificate holds."""
    make_folder(tmp_path / "theirs", name)
    results = []
    for cut, size in (("zero", 1), (strategy, 2)):
        scheme = load(tmp_path, cut, size)
        scheme = diamond.Scheme(
            **{
                **{f: getattr(scheme, f) for f in scheme.__dataclass_fields__},
                "train": diamond.Train(
                    pretrained="theirs",
                    optimizer=diamond.Call("sgd", (("lr", 0.1),)),
                ),
            }
        )
        program = diamond.compile(scheme, root=tmp_path)
        program.certify()
        state = program.init(jax.random.key(0))
        state, _ = program.step(state, diamond.open_data(scheme).batch_at(0))
        results.append(program.params(state))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=2e-5), *results)


def write(folder, **changed):
    """Writes the configuration of a model of two layers, with some settings changed."""
    folder.mkdir(exist_ok=True)
    term = diamond.Transformer(layers=2, width=32, vocabulary=256)
    (folder / "config.json").write_text(json.dumps({**build_config(term), **changed}))
    return folder


def test_a_scheme_has_the_settings_of_the_folder(tmp_path) -> None:
    write(tmp_path / "theirs")
    model = load(tmp_path).model
    assert (model.layers, model.width, model.context) == (2, 32, 24)
    assert diamond.read_transformer(tmp_path / "theirs", context=24) == model
    written = "layers = 2; context = 24; kv_heads = 4"
    assert load(tmp_path, model=written).model == model
    with pytest.raises(SchemeError, match="`layers` is 3, but `theirs` has 2"):
        load(tmp_path, model="layers = 3")


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"model_type": "gemma"}, "`model_type = gemma` is not supported"),
        ({"hidden_act": "gelu"}, "`hidden_act = gelu` of llama is not supported"),
        ({"attention_bias": True}, "`attention_bias` and `mlp_bias`"),
        ({"rope_parameters": {"rope_type": "yarn"}}, "`rope_type = yarn`"),
        ({"num_hidden_layers": 0}, "`layers` of `Transformer` must be at least 1"),
    ],
)
def test_what_is_not_supported_is_refused_by_name(tmp_path, changed, message) -> None:
    write(tmp_path / "theirs", **changed)
    with pytest.raises(SchemeError, match=message):
        load(tmp_path)


def test_older_folders_say_the_same_otherwise(tmp_path) -> None:
    folder = write(
        tmp_path / "theirs",
        rope_parameters=None,
        rope_theta=5e5,
        rope_scaling={"type": "linear", "factor": 2.0},
    )
    settings = read_settings(folder)
    assert settings["rope_theta"] == 5e5
    assert settings["rope_scaling"] == diamond.LinearScaling(factor=2.0)


@pytest.mark.parametrize(
    "settings",
    [{"norm": "layernorm"}, {"mlp": "gelu"}, {"bias": "qkv", "qk_norm": True}],
    ids=str,
)
def test_a_model_that_transformers_does_not_have(settings) -> None:
    with pytest.raises(ValueError, match="no Hugging Face architecture combines"):
        build_config(diamond.Transformer(vocabulary=256, **settings))


def test_a_model_from_scratch_is_written_and_read(tmp_path) -> None:
    model = "model transformer { layers = 1; width = 8; heads = 2; context = 8 }\n"
    text = model + "data text { batch = 8 }\ntrain { steps = 1 }\n"
    (tmp_path / "a.diamond").write_text(text)
    scheme = diamond.load(tmp_path / "a.diamond")
    diamond.run(scheme, tmp_path / "run")
    diamond.export(tmp_path / "run", tmp_path / "theirs")

    (tmp_path / "a.diamond").write_text(text.replace("layers = 1; width = 8; ", ""))
    start = 'train.pretrained="theirs"'
    program = diamond.compile(
        diamond.load(tmp_path / "a.diamond", start), root=tmp_path
    )
    started = program.params(program.init(jax.random.key(3)))
    trained = diamond.restore(diamond.compile(scheme), tmp_path / "run")
    jax.tree.map(np.testing.assert_array_equal, started, program.params(trained))


def test_an_mlp_is_no_folder_for_transformers(tmp_path) -> None:
    scheme = diamond.Scheme(
        "tiny", diamond.Mlp(width=8), diamond.Digits(), diamond.Train(steps=1)
    )
    diamond.run(scheme, tmp_path / "run")
    with pytest.raises(InvalidSchemeError, match="only an imported model, or a `t"):
        diamond.export(tmp_path / "run", tmp_path / "theirs")
