"""llama.cpp gets the adapters that its converter would write, and the run's prompts."""

import hashlib
import json
import math
import shlex
from dataclasses import replace

import gguf
import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.external_models.hugging_face import parse_settings
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.extensions.external_models.chats.template import ChatTemplate
from diamond.runtime.extensions.external_models.pretrained.hugging_face_params import (
    map_params,
)
from diamond.runtime.failures import InvalidSchemeError, SetupError
from diamond.runtime.inference import export
from diamond.runtime.inference.export_gguf import write_gguf_adapter
from diamond.runtime.inference.trained_run import TrainedRun, read_run
from tests.helpers.chats import make_turns
from tests.helpers.model_folders import GPT2, LLAMA, write_chat_project

RANK = 3
WIDE = LLAMA | {"hidden_size": 96, "num_attention_heads": 6, "intermediate_size": 40}
# With eleven experts, their order by name is not that by number.
MIXTURE = WIDE | {"num_local_experts": 11, "num_experts_per_tok": 2}
CONFIGS = {
    "llama": WIDE | {"num_key_value_heads": 6},
    "grouped llama": WIDE | {"head_dim": 32, "tie_word_embeddings": True},
    "mistral": WIDE | {"model_type": "mistral", "sliding_window": 64},
    "mixtral": MIXTURE | {"model_type": "mixtral"},
    "qwen2": WIDE | {"model_type": "qwen2"},
    "qwen3": WIDE | {"model_type": "qwen3", "head_dim": 32},
    "qwen3_moe": MIXTURE
    | {"model_type": "qwen3_moe", "moe_intermediate_size": 24, "norm_topk_prob": True},
    "gpt2": GPT2,
}
# These are the results of `digest_file` for what `convert_lora_to_gguf.py` has made of
# the same adapters in `peft`'s form.
DIGESTS = {
    "llama": "43c1f4ca16aa2942",
    "grouped llama": "8c4db8a5ce418990",
    "mistral": "ddc7809eca94eaa5",
    "mixtral": "a31336bd245c1593",
    "qwen2": "9a0191cea6add29d",
    "qwen3": "e76c6189ac6fc9c7",
    "qwen3_moe": "7bd580e4dcad539d",
    # The converter transposes this family's updates, and llama.cpp refuses its file.
    # This is that file transposed back, which gives the merged model's logits.
    "gpt2": "71acb9c31c9c30a5",
}
TEMPLATE = (
    "{% for m in messages %}{{ m.content }} "
    "{{ '<end>' if m.role == 'assistant' else eos_token ~ ' ' ~ mood }} {% endfor %}"
)


def make_run(directory, config):
    """Returns a run with an adapter at every kernel, whose values all differ."""
    model = diamond.Transformer(**parse_settings(config))
    random = np.random.RandomState(0)
    tensors = {}
    for mapping in (x for x in map_params(model) if x.fan_in):
        num_inputs = 1 if mapping.shape[0] == mapping.fan_in else 2
        experts = [mapping.num_experts] if mapping.num_experts else []
        count = len(mapping.hf_names) // math.prod(experts)
        fused = [count] if count > 1 else []
        shapes = {
            "a": (*experts, *mapping.shape[:num_inputs], RANK),
            "b": (*experts, RANK, *fused, *mapping.shape[num_inputs:]),
        }
        for side, shape in shapes.items():
            name = mapping.name.replace("kernel", f"adapter.{side}")
            tensors[name] = (random.random(shape).astype(np.float32) - 0.5) / 2
    train = diamond.Train(adapt=diamond.Lora(rank=RANK, alpha=5))
    scheme = diamond.Scheme("tuned", model, train=train)
    return TrainedRun(directory, scheme, step=1, tensors=tensors, has_user_loss=False)


def digest_file(path):
    """Stands for all that llama.cpp reads of an adapter."""
    reader = gguf.GGUFReader(path)
    keys = "general.architecture", "general.type", "adapter.type", "adapter.lora.alpha"
    digest = hashlib.sha256(repr([reader.fields[x].contents() for x in keys]).encode())
    for tensor in sorted(reader.tensors, key=lambda x: x.name):
        digest.update(f"{tensor.name} {tensor.data.shape}".encode())
        digest.update(tensor.data.tobytes())
    return digest.hexdigest()[:16]


@pytest.mark.parametrize("family", CONFIGS)
def test_the_tensors_are_those_of_the_converter(family, tmp_path):
    run = make_run(tmp_path, CONFIGS[family])
    write_gguf_adapter(run, run.tensors, tmp_path / "a.gguf", metadata={}, note=print)
    assert digest_file(tmp_path / "a.gguf") == DIGESTS[family]


@pytest.fixture(scope="module")
def run_dir(tmp_path_factory):
    """A run whose own template ends an answer with another token than the base's."""
    root = tmp_path_factory.mktemp("chat")
    (root / "own.jinja").write_text(TEMPLATE)
    data = """chats {
      files = "c.jsonl"; batch = 2; held_out = 0; template = "own.jinja"
      variables = [variable(name = mood, value = "bot")]
    }"""
    scheme, _ = load_text(write_chat_project(root, data=data))
    old = {"eos_token": "?"}
    (root / "base/special_tokens_map.json").write_text(json.dumps(old))
    settings = json.dumps(old | {"chat_template": "old"})
    (root / "base/tokenizer_config.json").write_text(settings)
    diamond.run(scheme, root / "run", root=root)
    (root / "base/model.safetensors").unlink()
    return root / "run"


def test_the_command_has_the_template_and_the_end_of_the_run(run_dir, tmp_path):
    to = tmp_path / "my $crew,1.gguf"
    notes = []
    export.export_weights(run_dir, to, adapter=True, note=notes.append)
    assert shlex.split(notes[0].splitlines()[1]) == [
        *("llama-server", "-m", "BASE.gguf", "--lora", f'"{to}"'),
        *("--jinja", "--chat-template-file", f"{to}.jinja"),
        *("--chat-template-kwargs", '{"mood": "bot"}', "--override-kv"),
        "tokenizer.ggml.eot_token_id=int:2,tokenizer.ggml.add_bos_token=bool:false",
    ]
    assert (tmp_path / f"{to}.jinja").read_text().endswith(TEMPLATE)
    modelfile = (tmp_path / f"{to}.Modelfile").read_text()
    assert "\nFROM ./my $crew,1.merged.gguf\n" in modelfile
    assert '" ? bot "' in modelfile and 'stop """<end>"""' in modelfile
    assert f"ollama create my-crew-1 -f '{to}.Modelfile'" in notes[1]


def test_a_merged_export_has_one_template_and_its_end(run_dir, tmp_path):
    diamond.export(run_dir, tmp_path)
    files = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    vocabulary = gguf.SpecialVocab(tmp_path)
    assert vocabulary.special_token_ids["eos"] == 2
    assert vocabulary.chat_template == files["chat_template.jinja"].decode()
    assert json.loads(files["special_tokens_map.json"]) == {"eos_token": "<end>"}
    # The template still writes the base's `eos_token`, as it did in training.
    turns = make_turns("red", "sky")
    text = ChatTemplate(files).render(turns, variables={"mood": "bot"})
    assert text == "red ? bot sky <end> "


def test_an_export_replaces_the_earlier_one_in_any_type(run_dir, tmp_path):
    values = {}
    for dtype in ("fp32", "fp16", "bf16"):
        diamond.export(run_dir, tmp_path / "a.gguf", adapter=True, dtype=dtype)
        tensor = gguf.GGUFReader(tmp_path / "a.gguf").tensors[0]
        kind = tensor.tensor_type
        values[kind.name] = gguf.dequantize(tensor.data, kind)
    for name in ("F16", "BF16"):
        np.testing.assert_allclose(values[name], values["F32"], rtol=2**-8)


@pytest.mark.parametrize("name", ["a.gguf", "a.gguf.jinja", "a.gguf.Modelfile"])
def test_other_files_are_not_replaced(name, run_dir, tmp_path):
    (tmp_path / name).write_text("mine")
    with pytest.raises(SetupError, match="choose another name"):
        diamond.export(run_dir, tmp_path / "a.gguf", adapter=True)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["mine"]


def test_what_no_adapter_holds_gets_a_way_out(run_dir, tmp_path, monkeypatch):
    with pytest.raises(SetupError, match=r"add `--adapter`.*convert_hf_to_gguf"):
        diamond.export(run_dir, tmp_path / "a.gguf")
    run = read_run(run_dir)
    train = replace(run.scheme.train, groups=(diamond.Group(paths=("embed",)),))
    run = run._replace(scheme=replace(run.scheme, train=train))
    monkeypatch.setattr(export, "read_run", lambda *_, **__: run)
    with pytest.raises(InvalidSchemeError, match=r"`embed`.*convert_hf_to_gguf"):
        diamond.export(run_dir, tmp_path / "a.gguf", adapter=True)
    assert not list(tmp_path.iterdir())


def test_trained_rows_of_tokens_become_factors(tmp_path):
    lora = "train.adapt=lora(rank = 1, alpha = 5, tokens = [6, 2, 1])"
    scheme, _ = load_text(write_chat_project(tmp_path), overrides=[lora])
    diamond.run(scheme, tmp_path / "run", root=tmp_path)
    diamond.export(tmp_path / "run", to := tmp_path / "a.gguf", adapter=True)
    diamond.export(tmp_path / "run", tmp_path / "merged")
    base, merged = (read_tensors(tmp_path / name) for name in ("base", "merged"))
    factors = {x.name: x.data for x in gguf.GGUFReader(to).tensors}
    embed_a, embed_b = (factors[f"token_embd.weight.lora_{x}"] for x in "ab")
    head_a, head_b = (factors[f"output.weight.lora_{x}"] for x in "ab")
    for name, product in (
        ("model.embed_tokens.weight", embed_a @ embed_b.T),
        ("lm_head.weight", head_b @ head_a),
    ):
        update = merged[name] - base[name]
        assert np.abs(update).max() > 1e-5
        np.testing.assert_allclose(5 / 3 * product, update, atol=1e-7)

    run = read_run(tmp_path / "run")
    tied = replace(scheme, model=replace(scheme.model, tied=True))
    grown = replace(scheme, train=diamond.Train(adapt=diamond.Lora(tokens=(10,))))
    for other, reason in ((tied, "is tied"), (grown, "cannot add")):
        refused = run._replace(scheme=other)
        with pytest.raises(ValueError, match=f"{reason}.*convert_hf_to_gguf"):
            write_gguf_adapter(refused, {}, to, metadata={}, note=print)
