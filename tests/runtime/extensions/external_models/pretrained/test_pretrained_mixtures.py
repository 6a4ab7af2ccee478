"""Mixtral and Qwen3 MoE in the built-in transformer, against `transformers`."""

import json

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary.external_models.hugging_face import (
    build_config,
    parse_settings,
)
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    from_hugging_face,
    write_adapter,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face_params import (
    map_params,
)

SIZES = {
    "vocab_size": 256,
    "hidden_size": 32,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
}
QWEN = {"moe_intermediate_size": 16, "num_experts": 8, "head_dim": 16}
FAMILIES = {
    "mixtral": ("Mixtral", {"num_local_experts": 4}),
    "mixtral of one": ("Mixtral", {"num_experts_per_tok": 1, "sliding_window": 5}),
    "qwen": ("Qwen3Moe", QWEN | {"num_experts_per_tok": 3, "norm_topk_prob": True}),
    "qwen unscaled": ("Qwen3Moe", QWEN | {"num_experts_per_tok": 2}),
}
MESHES = {
    "replicas": "replicas over a { }",
    "zero": "parallelism { zero(stage = 3) over a }",
    "tensor": "parallelism { tensor over a }",
    "pipeline": "parallelism { pipeline(microbatches = 2) over a }",
    "expert": "parallelism { expert(capacity = 2) over a }",
}
SCHEME = """
model transformer {{ context = 24; {model} }}
data text {{ batch = 4 }}
train {{ pretrained = "theirs"; steps = 3; optimizer = sgd(lr = 0.1); {train} }}
mesh {{ a = 2 }}
{mesh}
"""


def make_folder(folder, name, **options):
    """Writes and returns a random model, whose routers favour their first expert."""
    transformers = pytest.importorskip("transformers", reason="needs transformers")
    torch = pytest.importorskip("torch", reason="needs torch")
    kind, settings = FAMILIES[name]
    torch.manual_seed(0)
    config = getattr(transformers, f"{kind}Config")(**SIZES | settings)
    model = transformers.AutoModelForCausalLM.from_config(config)
    for parameter in model.parameters():
        parameter.data.add_(0.1 * torch.randn_like(parameter))
    model.model.embed_tokens.weight.data[:, 0] += 2
    for layer in model.model.layers:
        layer.mlp.gate.weight.data[0, 0] = 0.5
    model.save_pretrained(folder, **options)
    return model


def load(folder, mesh="replicas", model="", train=""):
    text = SCHEME.format(mesh=MESHES.get(mesh, mesh), model=model, train=train)
    (folder / "a.diamond").write_text(text)
    return diamond.load(folder / "a.diamond")


def compute_logits(model, tokens):
    import torch

    return model(torch.tensor(np.asarray(tokens)).long()).logits


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "mesh"),
    [
        *((name, mesh) for name in ("mixtral", "qwen") for mesh in [*MESHES][:4]),
        ("mixtral", "expert"),
        ("mixtral of one", "replicas"),
        ("qwen unscaled", "replicas"),
    ],
)
def test_three_steps_are_those_of_transformers(tmp_path, name, mesh):
    theirs = make_folder(tmp_path / "theirs", name)
    import torch
    import transformers

    scheme, losses, favoured = load(tmp_path, mesh), [], []
    theirs.model.layers[0].mlp.gate.register_forward_hook(
        lambda _, __, out: favoured.append(float((out[2] == 0).any(1).float().mean()))
    )
    data, optimizer = (
        diamond.open_data(scheme),
        torch.optim.SGD(theirs.parameters(), 0.1),
    )
    for batch in map(data.batch_at, range(3)):
        logits, y = compute_logits(theirs, batch["x"]), torch.tensor(batch["y"]).long()
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), y.flatten())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert favoured[0] > 0.9

    program = diamond.compile(scheme, root=tmp_path)
    program.certify()
    state = program.init(jax.random.key(0))
    for step, loss in enumerate(losses):
        state, metrics = program.step(state, data.batch_at(step))
        assert float(metrics["loss"].mean()) == pytest.approx(loss, abs=1e-5)
    diamond.run(scheme, tmp_path / "run", tmp_path)
    diamond.export(tmp_path / "run", tmp_path / "ours")
    before, after = (read_tensors(tmp_path / side) for side in ("theirs", "ours"))
    assert before.keys() == after.keys()
    ours = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "ours")
    for key, weight in theirs.state_dict().items():
        np.testing.assert_allclose(ours.state_dict()[key], weight, 0, 1e-5, err_msg=key)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "mesh"), [("mixtral", "tensor"), ("qwen", "zero")])
def test_lora_trains_the_experts_and_loads_in_peft(tmp_path, name, mesh):
    theirs = make_folder(tmp_path / "theirs", name, save_original_format=False)
    peft = pytest.importorskip("peft", reason="needs peft")
    import torch
    import transformers

    scheme = load(tmp_path, mesh, train="adapt = lora(rank = 4, alpha = 32)")
    result = diamond.run(scheme, tmp_path / "run", tmp_path)
    tokens = diamond.open_data(scheme).batch_at(0)["x"]
    expected = jax.jit(result.load_model())(tokens)
    diamond.export(tmp_path / "run", tmp_path / "merged")
    diamond.export(tmp_path / "run", tmp_path / "adapter", adapter=True)
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    key = "model.layers.0.mlp.experts.down_proj"
    assert (merged.state_dict()[key] - theirs.state_dict()[key]).abs().max() > 1e-3
    for model in merged, peft.PeftModel.from_pretrained(theirs, tmp_path / "adapter"):
        logits = compute_logits(model, tokens).detach()
        np.testing.assert_allclose(logits, expected, 0, 2e-5)
    ids = merged.generate(
        torch.tensor([[97]]), max_new_tokens=6, min_new_tokens=6, do_sample=False
    )
    text = bytes(ids[0].tolist()).decode(errors="replace")
    assert diamond.sample(tmp_path / "run", "a", 6, temperature=0) == text


@pytest.mark.parametrize("qk_norm", [False, True])
def test_experts_are_stacked_from_either_stored_form(tmp_path, qk_norm):
    model = diamond.Transformer(1, 4, 2, vocabulary=3, qk_norm=qk_norm, experts=3)
    (tmp_path / "config.json").write_text(json.dumps(build_config(model)))
    random = np.random.default_rng(0)
    stored = {
        name: random.random(mapping.hf_shape)
        for mapping in map_params(model)
        for name in mapping.hf_names
    }
    layers = ["gate_proj", "up_proj", "down_proj"] if qk_norm else ["w1", "w3", "w2"]
    prefix = f"model.layers.0.{'mlp' if qk_norm else 'block_sparse_moe'}.experts"
    gate, up, down = (
        np.stack([stored[f"{prefix}.{i}.{layer}.weight"] for i in range(3)])
        for layer in layers
    )
    fused = {
        name.replace("block_sparse_moe", "mlp"): tensor
        for name, tensor in stored.items()
        if ".experts." not in name
    }
    fused["model.layers.0.mlp.experts.gate_up_proj"] = np.hstack([gate, up])
    fused["model.layers.0.mlp.experts.down_proj"] = down
    for tensors in stored, fused:
        params = from_hugging_face(model, tmp_path, tensors)
        expected = np.stack([gate.mT, up.mT], axis=2)
        assert (params["blocks.0.mlp.up.kernel"][()] == expected).all()
        assert (params["blocks.0.mlp.down.kernel"][()] == down.mT).all()


def write_config(folder, **changed):
    model = diamond.Transformer(2, 32, vocabulary=256, qk_norm=True, experts=6)
    (folder / "theirs").mkdir()
    (folder / "theirs/config.json").write_text(
        json.dumps(build_config(model) | changed)
    )


def test_absent_keys_mean_what_they_mean_to_transformers():
    sizes = SIZES | {"moe_intermediate_size": 16}
    mixtral = parse_settings(sizes | {"model_type": "mixtral"})
    qwen = parse_settings(sizes | {"model_type": "qwen3_moe"})
    names = [
        "experts",
        "top_k",
        "top_k_norm",
        "expansion",
        "norm_eps",
        "rope_theta",
        "window",
    ]
    assert [mixtral[name] for name in names] == [8, 2, None, 0.75, 1e-5, 1e6, None]
    assert [qwen[name] for name in names] == [128, 8, False, 0.5, 1e-6, 1e4, None]


def test_a_pretrained_mixture_is_balanced_only_on_request(tmp_path):
    write_config(tmp_path)
    assert load(tmp_path).model.balance == 0
    assert load(tmp_path, model="balance = 0.01").model.balance == 0.01


@pytest.mark.parametrize("model", ["", "balance = 0.01"])
def test_the_balance_of_a_pretrained_mixture_survives_as_text(tmp_path, model):
    write_config(tmp_path)
    scheme = load(tmp_path, model=model)
    (tmp_path / "a.diamond").write_text(emit_scheme(scheme))
    assert diamond.load(tmp_path / "a.diamond") == scheme


@pytest.mark.parametrize(
    ("changed", "mesh", "message"),
    [
        ({"mlp_only_layers": [0]}, "zero", "`mlp_only_layers = .0.` of qwen3_moe"),
        ({"num_local_experts": 4}, "zero", "`num_local_experts` must be equal"),
        (
            {},
            "parallelism { expert(experts = 8) over a }",
            "8 here, but 6 in the model",
        ),
        ({"num_experts": 5}, "expert", "5 experts cannot be spread evenly"),
    ],
)
def test_refusals(tmp_path, changed, mesh, message):
    write_config(tmp_path, **changed)
    with pytest.raises(SchemeError, match=message):
        load(tmp_path, mesh)


def test_a_capacity_warns_that_it_drops_tokens(tmp_path):
    write_config(tmp_path)
    with pytest.warns(UserWarning, match="`capacity = 1.25` drops the tokens"):
        load(tmp_path, "parallelism { expert(capacity = 1.25) over a }")


def test_an_adapter_names_experts_and_routers_as_peft_can_convert_them(tmp_path):
    # `peft` finds the fused experts of `transformers` 5 only by their last names.
    write_config(tmp_path)
    scheme = load(tmp_path, train='adapt = lora(rank = 1, targets = ["*/mlp/*"])')
    tensors = {"embed": np.zeros((256, 32))}
    for name, a, b in ("router", (32, 1), (1, 6)), ("down", (6, 128, 1), (6, 1, 32)):
        for block in range(2):
            prefix = f"blocks.{block}.mlp.{name}.adapter"
            tensors |= {f"{prefix}.a": np.zeros(a), f"{prefix}.b": np.zeros(b)}
    write_adapter(scheme, tensors, tmp_path / "adapter", None)
    config = json.loads((tmp_path / "adapter/adapter_config.json").read_text())
    assert config["target_modules"] == ["down_proj", "gate"]
