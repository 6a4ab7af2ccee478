"""Weights that a run leaves are those that the next one starts from."""

import json
from dataclasses import replace

import jax
import numpy as np
import pytest
from click.testing import CliRunner

import diamond
from diamond.dsl.vocabulary.external_models.hugging_face import build_config
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.cli.command import diamondc
from diamond.runtime.extensions.external_models.pretrained import start
from diamond.runtime.failures import DataError, InvalidSchemeError, SetupError

SCHEMES = {
    "copies that differ": """
        model mlp { width = 8 }
        data digits { batch = 32 }
        train { steps = 3 }
        mesh { site = 2; host = 2 }
        replicas over site { consistency = local(every = 2) }
        replicas over host { }
    """,
    "batch statistics and dropout": """
        model convnet { channels = 2; width = 4; norm = batchnorm; dropout = 0.1 }
        data digits { batch = 32 }
        train { steps = 3 }
        mesh { host = 2 }
        replicas over host { consistency = local(every = 2) }
    """,
    "stages and shards": """
        model transformer { layers = 4; width = 8; heads = 2; context = 8 }
        data text { batch = 8 }
        train { steps = 3 }
        mesh { host = 2; stage = 2 }
        parallelism {
          pipeline(schedule = interleaved, chunks = 2, microbatches = 2) over stage
        }
        replicas over host { }
    """,
}


def load(tmp_path, text, *overrides):
    (tmp_path / "a.diamond").write_text(text)
    return diamond.load(tmp_path / "a.diamond", overrides)


def named(params):
    return {
        jax.tree_util.keystr(path, simple=True, separator="."): np.asarray(leaf)
        for path, leaf in jax.tree_util.tree_flatten_with_path(params)[0]
    }


@pytest.mark.fast_cases("copies that differ")
@pytest.mark.parametrize("text", SCHEMES.values(), ids=SCHEMES)
def test_a_run_starts_where_another_ended(tmp_path, text) -> None:
    scheme = load(tmp_path, text)
    diamond.run(scheme, tmp_path / "run")
    program = diamond.compile(scheme)
    trained = named(program.params(diamond.restore(program, tmp_path / "run")))
    assert diamond.export(tmp_path / "run", tmp_path / "w.safetensors") == 3

    following = load(tmp_path, text, 'train.pretrained="w.safetensors"')
    program = diamond.compile(following, root=tmp_path)
    state = program.init(jax.random.key(7))
    begun = named(program.params(state))
    assert begun.keys() == trained.keys()
    for name, array in trained.items():
        np.testing.assert_allclose(begun[name], array, rtol=1e-6, err_msg=name)
    drawn = diamond.compile(scheme).init(jax.random.key(7))
    assert jax.tree.map(lambda x: x.sharding, state.params) == jax.tree.map(
        lambda x: x.sharding, drawn.params
    )


@pytest.mark.slow
def test_the_reference_engine_starts_there_too(tmp_path) -> None:
    text = SCHEMES["batch statistics and dropout"]
    diamond.run(load(tmp_path, text), tmp_path / "run")
    diamond.export(tmp_path / "run", tmp_path / "w.safetensors")
    scheme = load(tmp_path, text, 'train.pretrained="w.safetensors"', "train.steps=1")
    losses = [
        diamond.run(scheme, tmp_path / engine, tmp_path, engine).metrics["loss"]
        for engine in ("mesh", "reference")
    ]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


def test_weights_of_another_model(tmp_path) -> None:
    text = SCHEMES["copies that differ"]
    diamond.run(load(tmp_path, text), tmp_path / "run")
    diamond.export(tmp_path / "run", tmp_path / "w.safetensors")
    wider = load(tmp_path, text, 'train.pretrained="w.safetensors"', "model.width=9")
    with pytest.raises(
        InvalidSchemeError, match=r"head.kernel: the model has \[9, 10\]"
    ):
        diamond.compile(wider, root=tmp_path)


def test_the_command(tmp_path) -> None:
    diamond.run(load(tmp_path, SCHEMES["copies that differ"]), tmp_path / "run")
    to = tmp_path / "w.safetensors"
    result = CliRunner().invoke(
        diamondc, ["export", f"{tmp_path}/run", "--to", f"{to}"]
    )
    assert result.output == f"wrote the weights of step 3 to {to}\n"
    with pytest.raises(SetupError, match="no complete checkpoint"):
        diamond.export(tmp_path, to)
    with pytest.raises(SetupError, match=r"neither a \.safetensors file nor"):
        diamond.export(tmp_path / "run", tmp_path / "w.pt")


def test_a_device_reads_its_own_part_alone(tmp_path, monkeypatch) -> None:
    model = "model transformer { layers = 1; width = 16; heads = 4; context = 8 }\n"
    text = model + "data text { batch = 8 }\nmesh { host = 4 }\n"
    text += "parallelism { zero(stage = 3) over host }\n"
    program = diamond.compile(load(tmp_path, text))
    weights = program.params(program.init(jax.random.key(0)))
    write_tensors(tmp_path / "w.safetensors", named(weights))
    largest = {}

    class Watched:
        def __init__(self, name, array):
            self.name, self.array, self.shape = name, array, array.shape

        def __getitem__(self, index):
            part = self.array[index]
            share = part.size / self.array.size
            largest[self.name] = max(share, largest.get(self.name, 0))
            return part

    def read_watched(path):
        return {name: Watched(name, x) for name, x in read_tensors(path).items()}

    monkeypatch.setattr(start, "read_weights", read_watched)
    scheme = load(tmp_path, text, 'train.pretrained="w.safetensors"')
    diamond.compile(scheme, root=tmp_path).init(jax.random.key(0))
    assert largest
    assert set(largest.values()) == {0.25}


@pytest.mark.slow
def test_weights_are_read_into_padded_shards(tmp_path) -> None:
    text = "model mlp { layers = 2; width = 19 }; data digits { batch = 7 }\n"
    text += "mesh { host = 7 }; parallelism { zero over host }\n"
    plain = diamond.compile(load(tmp_path, text))
    drawn = plain.init(jax.random.key(1))
    assert plain.executables.padding.shapes
    write_tensors(tmp_path / "w.safetensors", named(plain.params(drawn)))
    scheme = load(tmp_path, text, 'train.pretrained="w.safetensors"')
    read = diamond.compile(scheme, root=tmp_path).init(jax.random.key(0))
    jax.tree.map(np.testing.assert_array_equal, read.params, drawn.params)


def test_bytes_are_refused_for_a_model_of_tokens(tmp_path) -> None:
    model = diamond.Transformer(layers=1, width=8, heads=2, context=8)
    (tmp_path / "llama").mkdir()
    config = build_config(replace(model, vocabulary=256))
    (tmp_path / "llama/config.json").write_text(json.dumps(config))
    write_tensors(tmp_path / "llama/model.safetensors", {"w": np.ones(1)})
    (tmp_path / "llama/tokenizer.json").write_text("{}")
    train = diamond.Train(pretrained="llama")
    scheme = diamond.Scheme("a", model, diamond.Text(batch=2), train)
    with pytest.raises(
        InvalidSchemeError, match="trained on tokens, but the data has bytes"
    ):
        diamond.compile(scheme, root=tmp_path)


def test_a_folder_without_its_settings_is_refused(tmp_path) -> None:
    (tmp_path / "llama").mkdir()
    embed = {"model.embed_tokens.weight": np.ones((256, 8), np.float32)}
    write_tensors(tmp_path / "llama/model.safetensors", embed)
    train = diamond.Train(pretrained="llama")
    model = diamond.Transformer(layers=1, width=8, heads=2, context=8)
    scheme = diamond.Scheme("a", model, diamond.Text(batch=2), train)
    with pytest.raises(DataError, match=r"`llama` has no `config\.json`"):
        diamond.compile(scheme, root=tmp_path)
