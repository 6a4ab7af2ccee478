"""A whole step of AdamW on a PyTorch model: Diamond's against eager PyTorch's.

    python -m benchmarks.torch_graphs distilbert resnet18    # needs torch, transformers

Both train the same module in one process, which is held to one core and keeps the
memory that it frees. Times are of the processor, and ratios are Diamond's over
PyTorch's, pair by pair. PyTorch runs with its defaults, and then with each tuning.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import argparse
import copy
import functools
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

import diamond
from benchmarks.interleave import compared
from diamond.dsl.load import load_text
from diamond.runtime.devices import keep_memory

SCHEME = "train { optimizer = adamw(lr = 1e-5, weight_decay = 0.01); steps = 1000 }"
WAYS = {
    "distilbert": ("default", "fused"),
    "resnet18": ("default", "fused", "fused channels_last"),
}
Step = Callable[[], float]


def make_case(name: str, batch: int | None, size: int | None) -> tuple[Any, Any]:
    """Returns a module with random weights, in training mode, and a batch for it."""
    import transformers as hf

    random = np.random.default_rng(0)
    if name == "distilbert":
        model = hf.DistilBertForSequenceClassification(hf.DistilBertConfig())
        x = random.integers(1, 30_000, (batch or 4, size or 64))
        inputs = {"input_ids": x, "attention_mask": np.ones_like(x)}
    else:
        widths = [64, 128, 256, 512]
        config = hf.ResNetConfig(
            hidden_sizes=widths, depths=[2] * 4, layer_type="basic"
        )
        model = hf.ResNetForImageClassification(config)
        x = random.standard_normal((batch or 8, 3, size or 128, size or 128), "f")
        inputs = {"pixel_values": x}
    return model.train(), inputs | {"labels": random.integers(0, 2, len(x))}


def compute_loss(model: Any, batch: Any) -> Any:
    """The loss of both sides."""
    return model(**batch).loss


def make_diamond_step(model: Any, batch: Any) -> Step:
    """Returns a function that takes a step, waits for it, and returns its loss."""
    program = diamond.compile(load_text(SCHEME)[0], model, compute_loss, batch=batch)
    state = program.init(jax.random.key(0))

    def step() -> float:
        nonlocal state
        state, metrics = jax.block_until_ready(program.step(state, batch))
        return float(metrics["loss"])

    return step


def make_torch_step(model: Any, batch: Any, way: str) -> Step:
    """Returns the same for eager PyTorch, on a copy of the module."""
    import torch

    torch.set_num_threads(1)
    model, batch = copy.deepcopy(model), jax.tree.map(torch.tensor, batch)
    if "channels_last" in way:
        model.to(memory_format=torch.channels_last)
        images = batch["pixel_values"]
        batch["pixel_values"] = images.to(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(
        model.parameters(), 1e-5, fused="fused" in way or None
    )

    def step() -> float:
        loss = compute_loss(model, batch)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    return step


def time_step(step: Step) -> float:
    """Returns the processor seconds of a step."""
    start = time.process_time()
    assert np.isfinite(step())
    return time.process_time() - start


def main() -> None:
    """Prints a line for each model and each way to run PyTorch."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="+", choices=WAYS)
    parser.add_argument("--batch", type=int, help="default: 4 texts or 8 images")
    parser.add_argument("--size", type=int, help="default: 64 tokens or 128 pixels")
    parser.add_argument("--pairs", type=int, default=11)
    options = parser.parse_args()
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    keep_memory()
    for name in options.models:
        model, batch = make_case(name, options.batch, options.size)
        start = time.process_time()
        ours = functools.partial(time_step, make_diamond_step(model, batch))
        ours()
        print(f"{name}: first step after {time.process_time() - start:.0f} s")
        for way in WAYS[name]:
            theirs = functools.partial(time_step, make_torch_step(model, batch, way))
            ratio = compared(ours, theirs, pairs=options.pairs)
            print(
                f"  {way:20} {ratio.median:.2f} ({ratio.low:.2f} to {ratio.high:.2f}), "
                f"{ratio.ours * 1e3:.0f} ms against {ratio.theirs * 1e3:.0f} ms",
                flush=True,
            )


if __name__ == "__main__":
    main()
