"""A run starts from a folder for `peft`, and trains the rows of single tokens."""

import copy
import json
from dataclasses import replace
from pathlib import Path

import jax
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.core.models import transformer
from diamond.runtime.core.models.adapters import add_adapters
from diamond.runtime.failures import Failure
from diamond.runtime.inference.decoders import disable_adapters
from diamond.runtime.inference.export import export_weights
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.model_folders import (
    CHAT_DATA,
    WORDS,
    make_tensors,
    make_tokenizer,
    write_chat_project,
    write_folder,
)
from tests.helpers.peft_folders import RANKS, write_peft_folder

ROWS = "model.embed_tokens.token_adapter.trainable_tokens_delta"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_chat_project(tmp_path)


def load(lora, *, train="", rate=0.01, layout="", data=CHAT_DATA):
    Path("a.diamond").write_text(f"""
        model transformer {{ context = 8 }}
        data {data}
        train {{
          pretrained = "base"; adapt = lora({lora}); optimizer = sgd(lr = {rate})
          steps = 2; {train}
        }}
        {layout}
    """)
    return diamond.load("a.diamond")


def test_a_run_starts_as_the_model_that_the_folder_describes():
    expected = make_tensors()
    updates = write_peft_folder(
        Path("peft"),
        {ROWS: np.ones((1, 16)), "lm_head.weight": expected["lm_head.weight"]},
        use_rslora=True,
        alpha_pattern={"v_proj": 7},
        trainable_token_indices=[4],
    )
    scheme = load('rank = 6, start = "peft", tokens = [2, 4]', rate=1e-30)
    diamond.run(scheme, "run", progress=False)
    diamond.export("run", "tuned")
    expected["model.embed_tokens.weight"][4] = 1
    for layer, update in updates.items():
        alpha = 7 if "v_proj" in layer else 5
        expected[f"{layer}.weight"] += alpha / np.sqrt(RANKS[layer]) * update
    for name, found in read_tensors(Path("tuned")).items():
        np.testing.assert_allclose(found, expected[name], atol=1e-6, err_msg=name)
    # A rank with zeros in both factors would never learn.
    tensors = read_run(Path("run")).tensors
    assert all(x.all() for name, x in tensors.items() if name.endswith("adapter.a"))
    plain = disable_adapters(tensors, scheme.train)
    np.testing.assert_array_equal(plain["token_rows"], tensors["embed"][[2, 4]])
    np.testing.assert_array_equal(plain["head.token_rows"], tensors["head.token_rows"])


@pytest.mark.parametrize(
    ("lora", "extra", "config", "message"),
    [
        ("rank = 3", {}, {}, "share a matrix here: write `rank = 5, alpha = 8.33"),
        ('targets = ["q_proj"]', {}, {}, "also adapts .*o_proj.*widen `targets`"),
        ("", {}, {"use_dora": True}, "sets `use_dora` to True: merge it"),
        ("", {}, {"init_lora_weights": "pissa"}, "no plain LoRA"),
        ("", {}, {"alpha_pattern": {"(.*)*x": 1}}, "too complex"),
        ("", {"model.norm.weight": np.zeros(16)}, {}, r'paths = ."norm/scale"'),
        ("", {"score.weight": np.zeros(2)}, {}, "which the model lacks"),
        ("", {ROWS: np.ones((1, 16))}, {"trainable_token_indices": [4]}, "tokens = .4"),
        ("", {ROWS: np.ones((1, 16))}, {}, "cannot be read"),
        ("tokens = [10]", {}, {}, "the model's tokens end at 9"),
    ],
)
def test_what_would_give_another_model_is_refused(lora, extra, config, message):
    write_peft_folder(Path("peft"), extra, **config)
    with pytest.raises(Failure, match=message):
        open_session(load(f'start = "peft", {lora}'), Path())


@pytest.mark.parametrize(("is_tied", "is_long"), [(False, True), (True, False)])
def test_rows_get_the_gradient_of_their_table(is_tied, is_long, monkeypatch):
    def differentiate(lora, train=""):
        session = open_session(load(lora, train=train), Path())
        task = session.task
        params = task.load_weights(jax.jit(task.init)(jax.random.key(0)))
        return jax.jit(jax.grad(task.loss))(params, session.data.batch_at(0))

    monkeypatch.setattr(transformer, "is_long", lambda num_tokens: is_long)
    write_folder(Path("base"), tie_word_embeddings=is_tied)
    tokens = np.array([6, 1, 9])
    rows = differentiate(f"tokens = {tokens.tolist()}")
    whole = differentiate("", 'groups = [group(paths = ["*"])]')
    np.testing.assert_allclose(rows["token_rows"], whole["embed"][tokens], atol=1e-5)
    if not is_tied:
        expected = whole["head"]["kernel"].T[tokens]
        np.testing.assert_allclose(rows["head"]["token_rows"], expected, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "train", "engine", "is_long"),
    [
        ("tensor", "", "mesh", False),
        ("tensor", "seed = 1", "mesh", True),
        ("pipeline(microbatches = 2)", "", "mesh", False),
        ("zero(stage = 3)", "remat = block", "mesh", False),
        ("", "offload = parameters", "mesh", False),
        ("", "", "reference", False),
    ],
)
def test_all_layouts_train_alike(strategy, train, engine, is_long, monkeypatch):
    write_peft_folder(Path("peft"))
    lora = 'start = "peft", tokens = [6, 1]'
    if strategy != "tensor":
        lora += ", dropout = 0.25"
    alone = diamond.run(
        load(lora, train=f"seed = {int(is_long)}"), "alone", progress=False
    )
    monkeypatch.setattr(transformer, "is_long", lambda num_tokens: is_long)
    layout = strategy and f"mesh {{ x = 2 }}\nparallelism {{ {strategy} over x }}"
    scheme = load(lora, train=train, layout=layout)
    result = diamond.run(scheme, "run", engine=engine, progress=False)
    assert result.metrics["loss"] == pytest.approx(alone.metrics["loss"], abs=1e-5)
    if engine == "reference":  # Its checkpoints have another layout.
        return
    found = read_run(Path("run")).tensors
    for name, expected in read_run(Path("alone")).tensors.items():
        np.testing.assert_allclose(found[name], expected, atol=1e-5, err_msg=name)


def test_added_tokens_and_whole_layers_are_handed_on():
    make_tokenizer(["a", "b", "c", "d", *WORDS]).save("own.json")
    data = CHAT_DATA.replace("{", '{ tokenizer = "own.json";')
    with pytest.raises(Failure, match=r"write `tokens = \[10, 11\]`"):
        open_session(load("", data=data), Path())
    lora = "tokens = [10, 11]"
    train = 'groups = [group(paths = ["head/kernel", "*/1/mlp/up/kernel"])]'
    first = diamond.run(load(lora, train=train, data=data), "run", progress=False)
    notes = []
    export_weights(Path("run"), Path("peft"), adapter=True, note=notes.append)
    assert "vLLM refuses them" in notes[-1]
    config = json.loads(Path("peft/adapter_config.json").read_text())
    assert config["trainable_token_indices"] == {"embed_tokens": [10, 11]}
    assert config["modules_to_save"] == [
        "lm_head",
        "model.layers.1.mlp.gate_proj",
        "model.layers.1.mlp.up_proj",
    ]
    data = data.replace("own.json", "peft/tokenizer.json")
    scheme = load(f'{lora}, start = "peft"', train=train, data=data, rate=1e-30)
    second = diamond.run(scheme, "again", progress=False)
    assert second.metrics["loss"] == pytest.approx(first.metrics["loss"], abs=1e-5)


def test_adapters_as_pretrained_are_told_their_place():
    write_peft_folder(Path("peft"))
    scheme = load("")
    scheme = replace(scheme, train=replace(scheme.train, pretrained="peft"))
    with pytest.raises(Failure, match="give this folder to `lora` as `start`"):
        open_session(scheme, Path())


def test_dropout_masks_only_the_input_of_an_adapter_in_training():
    layer = nnx.Linear(1, 1, kernel_init=nnx.initializers.ones, rngs=nnx.Rngs(0))
    lora = diamond.Lora(rank=1, alpha=1.0, dropout=0.5, targets=["all-linear"])
    add_adapters(layer, lora, nnx.Rngs(0))
    layer.adapter.a[...] = layer.adapter.b[...] = np.ones((1, 1), np.float32)
    x = np.ones((50, 1), np.float32)
    assert np.unique(layer(x)).tolist() == [1, 3]
    layer.eval()
    assert np.unique(layer(x)).tolist() == [2]


def test_a_fraction_of_an_epoch_is_kept_until_the_data_is_open():
    scheme = load("", train="evaluate = 0.25 epochs; checkpoint = 1.5 epochs")
    assert "0.25 epochs" in str(copy.deepcopy(scheme))
    train = open_session(scheme, Path()).scheme.train
    assert (train.evaluate, train.checkpoint) == (2, 12)  # An epoch has 7.5 steps.


def test_chatml_needs_its_end_token_and_learns_it():
    scheme = load("", data=CHAT_DATA.replace("{", "{ template = chatml;"))
    scheme = replace(scheme, model=replace(scheme.model, context=12))
    with pytest.raises(Failure, match="no token of this model"):
        open_session(scheme, Path())
    tokenizer = make_tokenizer()
    tokenizer.add_special_tokens(["<|im_start|>", "<|im_end|>"])
    tokenizer.save("base/tokenizer.json")
    targets = open_session(scheme, Path()).data.batch_at(0)["y"][0]
    assert targets[targets >= 0].tolist() == [WORDS.index("sky"), 9]
