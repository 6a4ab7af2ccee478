"""A step of a mixture of 32 experts: the built-in model's against `transformers`'.

    python -m benchmarks.step_time.mixture_speed small wide

It needs torch and transformers.

Both train a Qwen3 MoE with the same random weights by AdamW, in one process that is
held to one core. Times are of the processor, and ratios are Diamond's over PyTorch's,
pair by pair. PyTorch has the fused optimizer, and each of its two implementations of
experts that do not copy the kernels for each token. `--compile` adds `torch.compile`.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import argparse
import functools
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

import diamond
from benchmarks.common.interleave import compared
from benchmarks.step_time.against_pytorch import (
    Pair,
    make_diamond_step,
    make_torch_step,
    time_step,
)
from diamond.runtime.devices import keep_memory

SCHEME = """
model transformer {{ context = {context} }}
data text {{ batch = {batch} }}
train {{
  pretrained = "base"
  optimizer = adamw(lr = 1e-5, weight_decay = 0.01)
  steps = 1000
}}
"""
# A shape has the width, an expert's hidden units, `top_k`, the batch and the context.
SHAPES = {
    "small": (256, 128, 4, 8, 256),
    "wide": (512, 512, 2, 4, 256),
    "few_tokens": (256, 256, 2, 2, 128),
}


def make_model(width: int, hidden_size: int, top_k: int) -> Any:
    """Returns a Qwen3 MoE of two blocks with random weights."""
    import torch
    import transformers as hf

    torch.manual_seed(0)
    config = hf.Qwen3MoeConfig(
        vocab_size=256,
        hidden_size=width,
        moe_intermediate_size=hidden_size,
        num_hidden_layers=2,
        num_attention_heads=width // 64,
        num_key_value_heads=2,
        num_experts=32,
        num_experts_per_tok=top_k,
        norm_topk_prob=True,
        use_cache=False,
    )
    return hf.Qwen3MoeForCausalLM(config).train()


def open_pair(name: str) -> Pair:
    """Returns both sides of a shape, which start from the same weights."""
    import torch

    width, hidden_size, top_k, batch, context = SHAPES[name]
    model = make_model(width, hidden_size, top_k)
    tokens = np.random.default_rng(0).integers(0, 256, (batch, context + 1), np.int32)
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(Path(folder, "base"))
        path = Path(folder, "mixture.diamond")
        path.write_text(SCHEME.format(batch=batch, context=context))
        program = diamond.compile(diamond.load(path), root=folder)

    def compute_loss(module: Any, batch: Any) -> Any:
        logits = module(batch["x"]).logits.flatten(0, 1)
        return torch.nn.functional.cross_entropy(logits, batch["y"].flatten())

    return Pair(
        program=program,
        module=model,
        compute_loss=compute_loss,
        batch={"x": tokens[:, :-1], "y": tokens[:, 1:]},
    )


def main() -> None:
    """Prints a line for each shape and each way to run PyTorch."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shapes", nargs="+", choices=SHAPES)
    parser.add_argument("--pairs", type=int, default=11)
    parser.add_argument("--compile", action="store_true")
    options = parser.parse_args()
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    keep_memory()
    ways = ["eager", "grouped_mm", *["grouped_mm compiled"] * options.compile]
    for name in options.shapes:
        pair = open_pair(name)
        ours = functools.partial(time_step, make_diamond_step(pair))
        for way in ways:
            experts, _, mode = way.partition(" ")
            pair.module.set_experts_implementation(experts)
            theirs = functools.partial(time_step, make_torch_step(pair, mode))
            ratio = compared(ours, theirs, pairs=options.pairs)
            print(
                f"{name:10} {way:20} {ratio.median:.2f} ({ratio.low:.2f} to "
                f"{ratio.high:.2f}), {ratio.ours * 1e3:.0f} ms against "
                f"{ratio.theirs * 1e3:.0f} ms",
                flush=True,
            )


if __name__ == "__main__":
    main()
