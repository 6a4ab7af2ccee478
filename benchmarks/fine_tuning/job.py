"""What all sides train, and what they report. It imports neither JAX nor PyTorch."""

import json
import random
import resource
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FILES = ["*.json", "model.safetensors", "merges.txt"]
RANK, ALPHA, LEARNING_RATE = 8, 16, 1e-3
# A packed batch has about as many chats as TRL's default batch of 8.
BATCH, CONTEXT = 2, 256
# In the directory that the driver prepares.
BASE, CHATS, HELD_OUT = "base", "chats.jsonl", "held_out.jsonl"
# What Diamond's side leaves for TRL's: its initial adapters, and each step's chats.
START, BATCHES = "start", "batches.json"
PROBE = random.Random(0).sample(range(1000), 128)  # tokens whose logits are compared
THINGS = ("rope", "map", "lantern", "anchor", "barrel", "flag", "kettle", "spyglass")
PLACES = ("below deck", "by the mast", "in the galley", "under the stairs")
SAILORS = ("cook", "mate", "lookout", "carpenter", "cabin boy")
DEEDS = ("moved", "cleaned", "mended", "dropped", "borrowed")
TIMES = ("at dawn", "during the storm", "last week", "before we left port")


def write_chats(
    root: Path, seed: int, num_chats: int = 32, num_held_out: int = 8
) -> None:
    """Writes chats of one to three questions, with answers of one to four sentences."""
    rng = random.Random(seed)

    def make_chat() -> str:
        turns = [("system", "You are a sailor.")]
        for thing in rng.sample(THINGS, rng.choice([1, 1, 1, 1, 1, 1, 2, 3])):
            answer = f"Ahoy! The {thing} is {rng.choice(PLACES)}, captain."
            for _ in range(rng.choice([0, 0, 1, 3])):
                sailor, deed, time = map(rng.choice, (SAILORS, DEEDS, TIMES))
                answer += f" The {sailor} {deed} it {time}."
            turns += [("user", f"Where is the {thing}?"), ("assistant", answer)]
        messages = [{"role": role, "content": text} for role, text in turns]
        return json.dumps({"messages": messages}) + "\n"

    for name, count in ((CHATS, num_chats), (HELD_OUT, num_held_out)):
        (root / name).write_text("".join(make_chat() for _ in range(count)))


def share_factors(model: Any) -> None:
    """Ties the factors that start equal: Diamond has one for fused projections."""
    factors: dict[bytes, Any] = {}
    for name, layer in model.named_modules():
        if name.endswith("lora_A.default"):
            values = layer.weight.detach().numpy().tobytes()
            layer.weight = factors.setdefault(values, layer.weight)


def report(
    step_ends: Sequence[float], evaluation_seconds: float, losses: Sequence[float]
) -> None:
    """Prints a side's figures as JSON.

    Args:
        step_ends: The process's processor time at the end of each step.
        evaluation_seconds: What the evaluation before the first step took.
        losses: The held-out loss before and after the epoch.
    """
    usage, steps = resource.getrusage(resource.RUSAGE_SELF), len(step_ends)
    unit = 2**20 if sys.platform == "darwin" else 2**10
    figures = {
        "steps": steps,
        "first step, s": step_ends[0],
        "  less evaluation, s": step_ends[0] - evaluation_seconds,
        # The first step, which compiles, counts as the mean of the others.
        "epoch, s": (step_ends[-1] - step_ends[0]) * steps / (steps - 1),
        "whole process, s": usage.ru_utime + usage.ru_stime,
        "peak memory, MiB": usage.ru_maxrss / unit,
        "held-out loss before": losses[0],
        "held-out loss after": losses[-1],
    }
    print(json.dumps(figures))
