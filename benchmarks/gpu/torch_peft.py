"""The Llama of `transformers` with the adapters of `peft`, from a job's weights."""

import peft
import torch
import transformers
from torch import Tensor, nn

from benchmarks.gpu.torch_transformer import Transformer


class PeftLlama(nn.Module):
    """Has the values of a twin with grouped heads and LoRA, and the same call.

    Where the twin has one adapter for two matrices, each gets a copy of its first
    factor, so the losses agree only as long as the copies stay close.
    """

    def __init__(self, twin: Transformer) -> None:
        super().__init__()
        model, lora = twin.scheme.model, twin.scheme.train.adapt
        config = transformers.LlamaConfig(
            vocab_size=model.vocabulary,
            hidden_size=model.width,
            intermediate_size=len(twin.blocks[0].mlp.down.kernel),
            num_hidden_layers=model.layers,
            num_attention_heads=model.heads,
            num_key_value_heads=model.kv_heads,
            rms_norm_eps=model.norm_eps,
            use_cache=False,
        )
        with twin.embed.device:
            base = transformers.AutoModelForCausalLM.from_config(
                config, dtype=twin.embed.dtype
            )
        base.gradient_checkpointing_enable({"use_reentrant": False})
        adapters = peft.LoraConfig(
            r=lora.rank, lora_alpha=lora.alpha, target_modules="all-linear"
        )
        self.llama = peft.get_peft_model(base, adapters).train()
        with torch.no_grad():
            _copy_weights(twin, base)

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        return self.llama(input_ids=tokens, labels=targets, shift_labels=targets).loss


def _copy_weights(twin: Transformer, base: nn.Module) -> None:
    """Copies all but the norms and the adapters' second factors, which begin alike."""
    base.model.embed_tokens.weight.copy_(twin.embed)
    base.lm_head.weight.copy_(twin.head.T)
    for block, layer in zip(twin.blocks, base.model.layers, strict=True):
        (q, kv), attention, mlp = (
            block.attention.projections,
            layer.self_attn,
            layer.mlp,
        )
        pairs = {
            q: [attention.q_proj],
            kv: [attention.k_proj, attention.v_proj],
            block.attention.out: [attention.o_proj],
            block.mlp.up: [mlp.gate_proj, mlp.up_proj],
            block.mlp.down: [mlp.down_proj],
        }
        for source, parts in pairs.items():
            kernels = source.kernel.T.chunk(len(parts))
            for part, kernel in zip(parts, kernels, strict=True):
                part.base_layer.weight.copy_(kernel)
                part.lora_A["default"].weight.copy_(source.a.T)
