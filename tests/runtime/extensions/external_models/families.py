"""Tiny random models of recent families, saved in the layout of their downloads.

`test_families.py` tunes each of them, and the guide's table is made from `FAMILIES`.
Only `save_family` needs PyTorch and `transformers`.
"""

import copy
import json
from typing import NamedTuple

import numpy as np

from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from tests.helpers.chats import TURNS, make_byte_tokenizer
from tests.helpers.downloads import MXFP4, draw_mxfp4


class Family(NamedTuple):
    """A row of the table, and the config from which `architecture` builds its model."""

    title: str
    traits: str
    architecture: str
    config: dict
    is_served_in_nf4: bool = False


SPECIAL = ("<go>", "<end>", "<pad>")
TEXT = {
    "vocab_size": 288,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "bos_token_id": 256,
    "eos_token_id": 257,
    "pad_token_id": 258,
}
WINDOWS = {
    "sliding_window": 7,
    "layer_types": ["sliding_attention", "full_attention"] * 2,
}
EXPERTS = {
    "first_k_dense_replace": 1,
    "n_routed_experts": 12,
    "num_experts_per_tok": 3,
    "moe_intermediate_size": 16,
}
ENCODER = {"hidden_size": 16, "intermediate_size": 16, "patch_size": 4}
VISION = ENCODER | {"num_hidden_layers": 2, "num_attention_heads": 2, "image_size": 16}
GEMMA4 = {
    "global_head_dim": 32,
    "num_kv_shared_layers": 2,
    "vocab_size_per_layer_input": 288,
    "hidden_size_per_layer_input": 8,
    "use_double_wide_mlp": True,
    "final_logit_softcapping": 30.0,
}
QWEN = {
    "head_dim": 32,
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 12,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "layer_types": ["linear_attention"] * 3 + ["full_attention"],
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 1e7,
        "partial_rotary_factor": 0.25,
        "mrope_section": [2, 1, 1],
    },
}
DEEPSEEK = {
    "num_key_value_heads": 4,
    "head_dim": 8,
    "kv_lora_rank": 16,
    "q_lora_rank": 24,
    "qk_rope_head_dim": 8,
    "qk_nope_head_dim": 16,
    "v_head_dim": 16,
    "n_group": 3,
    "topk_group": 2,
}
PHI = {
    "tie_word_embeddings": True,
    "max_position_embeddings": 131072,
    "original_max_position_embeddings": 4096,
    "rope_parameters": {
        "rope_type": "longrope",
        "rope_theta": 1e4,
        "partial_rotary_factor": 0.75,
        "short_factor": [1.0, 1.1, 1.2, 1.3, 1.4, 1.5],
        "long_factor": [4.0] * 6,
    },
}
FAMILIES = {
    "gemma3": Family(
        "Gemma 3",
        "sliding windows, a tied head and an image encoder",
        "Gemma3ForConditionalGeneration",
        {
            "text_config": TEXT | WINDOWS,
            "vision_config": VISION | {"vision_use_head": False},
            "mm_tokens_per_image": 4,
        },
    ),
    "gemma4": Family(
        "Gemma 4",
        "wider global heads, shared keys and values, an input for each block and an "
        "image encoder",
        "Gemma4ForConditionalGeneration",
        {
            "text_config": TEXT | WINDOWS | GEMMA4,
            "vision_config": VISION
            | {"num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 16},
        },
    ),
    "qwen3_5": Family(
        "Qwen 3.5",
        "linear and full attention, and an image encoder",
        "Qwen3_5ForConditionalGeneration",
        {
            "text_config": TEXT | QWEN,
            "vision_config": ENCODER
            | {"depth": 2, "num_heads": 2, "out_hidden_size": 64}
            | {"num_position_embeddings": 16},
        },
        is_served_in_nf4=True,
    ),
    "deepseek_v3": Family(
        "DeepSeek V3",
        "latent attention, and a dense block before the mixtures",
        "DeepseekV3ForCausalLM",
        TEXT | EXPERTS | DEEPSEEK,
    ),
    "glm4_moe": Family(
        "GLM-4 MoE",
        "a dense block before the mixtures",
        "Glm4MoeForCausalLM",
        TEXT | EXPERTS | {"attention_bias": True, "use_qk_norm": True},
    ),
    "ministral3": Family(
        "Ministral 3",
        "YaRN and an image encoder",
        "Mistral3ForConditionalGeneration",
        {
            "text_config": TEXT | {"model_type": "ministral3"},
            "vision_config": VISION | {"model_type": "pixtral"},
        },
    ),
    "phi4_mini": Family(
        "Phi-4 mini", "LongRoPE and a tied head", "Phi3ForCausalLM", TEXT | PHI
    ),
    "olmo3": Family("OLMo 3", "sliding windows", "Olmo3ForCausalLM", TEXT | WINDOWS),
    "gpt_oss": Family(
        "gpt-oss",
        "experts in MXFP4, sliding windows and attention sinks",
        "GptOssForCausalLM",
        TEXT | WINDOWS | {"num_local_experts": 5, "num_experts_per_tok": 2},
    ),
}


def save_family(name, folder):
    """Writes a download in bf16, in several files and with a template for chats."""
    import torch
    import transformers as hf

    family = FAMILIES[name]
    build = getattr(hf, family.architecture)
    torch.manual_seed(0)
    model = build(build.config_class(**copy.deepcopy(family.config)))
    # Equal norms and biases of zero would hide a tensor that is read in a wrong place.
    for x in model.state_dict().values():
        if x.is_floating_point():
            x += torch.randn_like(x) * 0.08
    model.bfloat16().save_pretrained(folder, max_shard_size="100KB")
    hf.PreTrainedTokenizerFast(
        tokenizer_object=make_byte_tokenizer(SPECIAL),
        eos_token="<end>",
        pad_token="<pad>",
        chat_template=TURNS,
    ).save_pretrained(folder)
    (folder / "LICENSE").write_text("The terms of this model.\n")
    if "vision_config" in family.config:
        (folder / "preprocessor_config.json").write_text('{"patch_size": 4}')
    if name == "gpt_oss":
        _quantize_experts(folder)
    return folder


def _quantize_experts(folder):
    """Replaces the experts by random codes, since the library quantizes on a GPU."""
    rng, index = np.random.default_rng(0), {}
    for path in sorted(folder.glob("*.safetensors")):
        tensors = read_tensors(path)
        for name in [name for name in tensors if name.endswith("_proj")]:
            parts, _ = draw_mxfp4(rng, tensors.pop(name).swapaxes(1, 2).shape)
            tensors |= {name + end: x for end, x in parts.items()}
        write_tensors(path, tensors, {"format": "pt"})
        index |= dict.fromkeys(tensors, path.name)
    _update_json(folder / "model.safetensors.index.json", weight_map=index)
    _update_json(folder / "config.json", quantization_config=MXFP4)


def _update_json(path, **keys):
    path.write_text(json.dumps(json.loads(path.read_text()) | keys))
