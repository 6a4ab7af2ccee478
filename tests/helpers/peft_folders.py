"""Writes folders for `peft` as another tool would, for the Llama of `model_folders`."""

import json

import numpy as np

from diamond.runtime.base.weights.safetensors import write_tensors
from tests.helpers.model_folders import make_tensors

RANKS = {
    "model.layers.0.self_attn.q_proj": 2,
    "model.layers.0.self_attn.v_proj": 3,
    "model.layers.1.self_attn.o_proj": 2,
    "model.layers.1.mlp.up_proj": 1,
}


def write_peft_folder(folder, extra=(), **config):
    """Returns the unscaled update of each layer. `extra` has further tensors."""
    random = np.random.default_rng(0)
    base = make_tensors()
    tensors = {}
    updates = {}
    for layer, rank in RANKS.items():
        num_outputs, num_inputs = base[f"{layer}.weight"].shape
        a = tensors[f"{layer}.lora_A.weight"] = random.normal(
            0, 0.2, (rank, num_inputs)
        )
        b = tensors[f"{layer}.lora_B.weight"] = random.normal(
            0, 0.2, (num_outputs, rank)
        )
        updates[layer] = b @ a
    tensors.update(extra)
    folder.mkdir()
    named = {f"base_model.model.{k}": x.astype(np.float32) for k, x in tensors.items()}
    write_tensors(folder / "adapter_model.safetensors", named, {})
    config = {"peft_type": "LORA", "r": 2, "lora_alpha": 5} | config
    (folder / "adapter_config.json").write_text(json.dumps(config))
    return updates
