"""Tiny mixtures of experts from `transformers`, whose routers favour one expert."""

import pytest

from tests.runtime.extensions.external_models.graphs.architectures import DECODER

CHOICES = {"num_experts_per_tok": 2}
NARROW = CHOICES | {"moe_intermediate_size": 12}
GROUPS = NARROW | {"n_routed_experts": 8, "n_group": 2, "topk_group": 1}
GROUPS |= {"first_k_dense_replace": 1}
MIXTURES = {
    "GptOss": CHOICES | {
        "num_local_experts": 8, "head_dim": 4, "sliding_window": 4, "swiglu_limit": 0.8,
    },
    "DeepseekV3": GROUPS | {
        "num_key_value_heads": 4, "kv_lora_rank": 8, "q_lora_rank": 8, "v_head_dim": 4,
        "qk_rope_head_dim": 4, "qk_nope_head_dim": 4,
    },
    # These experts have no gate, and each has a norm of its own.
    "Ergo": NARROW | {"num_experts": 8, "num_dense_blocks": 0},
    "Glm4Moe": GROUPS | {"head_dim": 8},
    "Mixtral": CHOICES | {"num_local_experts": 8},
    "Olmoe": CHOICES | {"num_experts": 8},
    "Qwen2Moe": NARROW | {"num_experts": 8, "shared_expert_intermediate_size": 12},
    "Qwen3Moe": NARROW | {"num_experts": 8},
}  # fmt: skip


def make_mixture(name, **settings):
    """Returns a causal language model in which nearly all tokens choose expert 1."""
    torch = pytest.importorskip("torch", reason="needs torch")
    library = pytest.importorskip("transformers", reason="needs transformers")
    torch.manual_seed(0)
    kind = getattr(library, f"{name}ForCausalLM")
    settings = DECODER | MIXTURES.get(name, {}) | settings
    model = kind(kind.config_class(initializer_range=0.2, **settings))
    with torch.no_grad():
        # All tokens get a large first feature, which that expert's router reads.
        model.get_input_embeddings().weight[:, 0] = 3
        for key, x in model.state_dict().items():
            if (
                key.endswith(("gate.weight", "router.weight"))
                and x.ndim == 2
                and len(x) > 1
            ):
                x[1, 0] = 1
            elif key.endswith("bias"):  # At zero, a bias would hide errors.
                x.normal_(0, 0.05)
    return model.train()
