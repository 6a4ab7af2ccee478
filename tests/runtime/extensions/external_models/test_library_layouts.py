"""A layout gives a model the same tensors as `from_pretrained`, bit for bit.

The import cannot notice a wrong layout, since it feeds PyTorch through the same one.
"""

import numpy as np
import pytest

from diamond.runtime.base.weights.downloads import read_weights
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.extensions.external_models.imported.download import (
    open_weights,
    write_weights,
)
from diamond.runtime.extensions.external_models.imported.layout import read_layout
from tests.runtime.extensions.external_models.families import FAMILIES, save_family

pytestmark = pytest.mark.slow
torch = pytest.importorskip("torch", reason="needs torch")
hf = pytest.importorskip("transformers", reason="needs transformers")
SIZES = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
SIZES |= {"intermediate_size": 24, "vocab_size": 31, "num_key_value_heads": 1}


def save(root, kind, edit=dict, **settings):
    """Saves a model in which no two tensors are equal, and edits its file."""
    kind = getattr(hf, kind)
    model = kind(kind.config_class(**SIZES | settings))
    for x in model.state_dict().values():
        x.copy_(torch.rand(x.shape) * 9 + 1)
    model.save_pretrained(root / "hub")
    file = root / "hub/model.safetensors"
    write_tensors(file, edit(read_tensors(file)), {"format": "pt"})


def compare(root, task="CausalLM", **settings):
    """Checks the layout of `root / "hub"` in both directions, and returns `Found`."""
    from diamond.runtime.extensions.external_models.imported.library_layout import (
        find_layout,
    )

    source = root / "hub"
    auto = getattr(hf, f"AutoModelFor{task}")
    stored = getattr(hf.AutoConfig.from_pretrained(source), "quantization_config", None)
    if stored:
        is_fp8 = stored["quant_method"] == "fp8"
        kind = hf.FineGrainedFP8Config if is_fp8 else hf.Mxfp4Config
        settings["quantization_config"] = kind(dequantize=True)
    settings |= {"ignore_mismatched_sizes": True, "output_loading_info": True}
    theirs, info = auto.from_pretrained(source, dtype=torch.float32, **settings)
    with torch.device("meta"):
        model = type(theirs)(theirs.config)
    found = find_layout(model, source)
    assert found.missing == sorted(info["missing_keys"])
    assert found.mismatched == sorted(name for name, *_ in info["mismatched_keys"])
    write_weights(source, root, found.layout, found.computed, print)
    weights, layout = open_weights(root), read_layout(root)
    state, first_names = model.state_dict(keep_vars=True), {}
    for name, x in theirs.state_dict().items():
        if name not in found.missing + found.mismatched:
            first = first_names.setdefault(state[name], name)
            ours = weights[first][()] if x.is_floating_point() else state[name].numpy()
            np.testing.assert_array_equal(ours.astype(np.float32), x.float(), name)
    assert len([*model.parameters()]) == len([*theirs.parameters()])
    assert not layout.list_files(dict(model.named_buffers()))
    published, back = read_weights(source), layout.split(weights)
    assert sorted([*back, *layout.unused]) == sorted(published)
    for name, x in back.items():
        np.testing.assert_array_equal(x[()], published[name][()], name, strict=True)
    return found


@pytest.mark.parametrize("name", FAMILIES)
def test_a_family_needs_no_computed_tensor(tmp_path, name):
    save_family(name, tmp_path / "hub")
    kind = type(hf.AutoConfig.from_pretrained(tmp_path / "hub"))
    is_decoder = kind in hf.MODEL_FOR_CAUSAL_LM_MAPPING
    found = compare(tmp_path, "CausalLM" if is_decoder else "ImageTextToText")
    assert not (found.missing or found.mismatched or found.layout.computed)


@pytest.mark.parametrize(
    ("kind", "task", "settings"),
    [
        ("GPT2Model", "CausalLM", {}),
        ("MixtralForCausalLM", "CausalLM", {"num_local_experts": 11}),
        ("NomicBertModel", "SequenceClassification", {}),  # It cuts q, k and v apart.
        (
            "ResNetModel",
            "ImageClassification",
            {"hidden_sizes": [8], "depths": [1]},
        ),
    ],
)
def test_prefixes_experts_cuts_and_counters(tmp_path, kind, task, settings):
    save(tmp_path, kind, **settings)
    assert not compare(tmp_path, task).layout.computed


def test_legacy_names_and_a_missing_head(tmp_path):
    def age(tensors):
        return {k.replace("Norm.weight", "Norm.gamma"): x for k, x in tensors.items()}

    save(tmp_path, "BertForPreTraining", age)
    found = compare(tmp_path, "SequenceClassification")
    assert found.missing == ["classifier.bias", "classifier.weight"]


def test_a_head_of_another_size_is_replaced(tmp_path):
    save(tmp_path, "ViTForImageClassification", image_size=16)
    found = compare(tmp_path, "ImageClassification", num_labels=5)
    assert found.layout.replaced == ["classifier.bias", "classifier.weight"]


@pytest.mark.parametrize("head", ["equal", "other", "alone"])
def test_a_tied_head_may_be_stored(tmp_path, head):
    def add_head(tensors):
        take = tensors.pop if head == "alone" else tensors.get
        values = take("model.embed_tokens.weight").copy()
        values[-1, -1] += head == "other"
        return tensors | {"lm_head.weight": values}

    sizes = {"tie_word_embeddings": True, "vocab_size": 4099}
    save(tmp_path, "LlamaForCausalLM", add_head, **sizes)
    assert bool(compare(tmp_path).layout.copies) == (head == "equal")


def test_an_extra_layer_for_prediction_is_left_unused(tmp_path):
    save(tmp_path, "MixtralForCausalLM")
    unused = compare(tmp_path, num_hidden_layers=1).layout.unused
    assert {name[:15] for name in unused} == {"model.layers.1."}


def test_a_conversion_without_a_recipe_is_computed(tmp_path, monkeypatch):
    from transformers import conversion_mapping
    from transformers import core_model_loading as loading

    def find_table(name):
        steps = {"q_proj": loading.Interleave(), "o_proj": loading.Transpose()}
        table = [loading.WeightConverter(k, k, [x]) for k, x in steps.items()]
        return table if name == "legacy" else None

    save(tmp_path, "LlamaForCausalLM", num_hidden_layers=1)
    monkeypatch.setattr(
        conversion_mapping, "get_checkpoint_conversion_mapping", find_table
    )
    assert compare(tmp_path).layout.computed == [
        "model.layers.0.self_attn.q_proj.weight"
    ]
