"""Holds that each PyTorch contender forms the numbers of its scheme in Diamond.

    python -m benchmarks.thin_links.frontier.same_model

Both sides train four hosts for three rounds or more, from the same weights on the same
batches. In fp64, two correct programs agree to many digits. In fp32, the contest's
type, rounding may decide which values are the largest of a tile, and runs then part.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")
os.environ.setdefault("XLA_FLAGS", "--xla_force_host_platform_device_count=4")

import argparse
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import torch
from torch.nn.utils import parameters_to_vector

import diamond
from benchmarks.thin_links.frontier.contenders import CODEC, MODEL, RULE
from benchmarks.thin_links.frontier.contest import Contest, open_contest
from benchmarks.thin_links.frontier.torch_curves import train_in_threads
from benchmarks.thin_links.frontier.torch_judging import evaluate
from benchmarks.thin_links.frontier.torch_model import loaded
from benchmarks.thin_links.frontier.torch_reading import read_recipe

TYPES = {"fp32": torch.float32, "fp64": torch.float64}
RATE = "lr = warmup_cosine(peak = 2e-3, warmup = 2 steps, end = 1e-3)"
ADAMW = f"train.optimizer=adamw({RATE}, weight_decay = 0.1)"
MUON = f"train.optimizer=muon({RATE}, weight_decay = 0.1, consistent_rms = 0.2)"
STREAMING = (
    f"{RULE}=local(every = 4, fragments = 2, delay = 1, merge = 0.25, "
    "outer = nesterov(lr = 0.7, momentum = 0.8))",
    "train.steps=13",
)
SPARSELOCO = (
    f"{RULE}=local(every = 3, outer = nesterov(lr = 0.8, momentum = 0))",
    f"{CODEC}=tile_topk(density = 0.03125, bits = 2, mean = senders, decay = 0.95)",
    "train.steps=9",
)
DEMO = (
    f"{CODEC}=tile_topk(density = 0.0078125, at_least = 32, bits = 16, mean = senders, "
    "decay = 0.999, transform = dct)",
    "train.steps=4",
)
# By name: the method, and its overrides. DeMo's rate is constant, since the authors put
# it inside the momentum and Diamond does not.
CASES = {
    "ddp": ("ddp", (ADAMW, "train.steps=5")),
    "ddp-muon": ("ddp", (MUON, "train.steps=5")),
    "torchft": ("torchft", (ADAMW, *STREAMING)),
    "torchft-muon": ("torchft", (MUON, *STREAMING)),
    "sparseloco": ("sparseloco", (ADAMW, *SPARSELOCO)),
    "sparseloco-muon": ("sparseloco", (MUON, *SPARSELOCO)),
    # A power of two, so that both sides round their values to 16 bits alike.
    "demo": ("demo", (f"train.optimizer=sign_sgd(lr = {2**-10})", *DEMO)),
}


class Difference(NamedTuple):
    """How far apart the first host's models are after the last step.

    Attributes:
        parameters: Their distance, over the distance that Diamond's has moved.
        loss: The difference of their held-out losses, in nats.
    """

    parameters: float
    loss: float


def compare(overrides: Sequence[str], method: str) -> Difference:
    """Trains on both sides. `train.precision=fp64` needs `jax.enable_x64`."""
    contest = open_contest("ddp", overrides)
    recipe, dtype = read_recipe(contest, method), TYPES[contest.scheme.train.precision]
    ((_, theirs),) = train_in_threads(recipe, contest.scheme.train.steps)
    ours = loaded(contest.model, _train_diamond(contest), dtype)
    initial = loaded(contest.model, recipe.weights, dtype)
    a, b, start = (
        parameters_to_vector(model.parameters()).detach()
        for model in (ours, theirs, initial)
    )
    return Difference(
        float(torch.dist(a, b) / torch.dist(a, start)),
        abs(evaluate(ours, recipe) - evaluate(theirs, recipe)),
    )


def _train_diamond(contest: Contest) -> dict[str, Any]:
    scheme = contest.scheme
    program = diamond.compile(scheme, devices=jax.devices()[: scheme.mesh[0].size])
    state = program.init(jax.random.key(scheme.train.seed))
    for step in range(scheme.train.steps):
        state, _ = program.step(state, contest.data.batch_at(step))
    return program.member_params(state, 0)


def main() -> None:
    """Prints a line a contender."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.thin_links.frontier.same_model"
    )
    parser.add_argument("cases", nargs="*", choices=[*CASES, []], metavar="NAME")
    parser.add_argument("--precision", choices=TYPES, default="fp64")
    parser.add_argument("--set", action="append", default=[], help="into every scheme")
    arguments = parser.parse_args()
    jax.config.update("jax_enable_x64", arguments.precision == "fp64")
    common = (f"train.precision={arguments.precision}", *arguments.set)
    for name in arguments.cases or CASES:
        method, overrides = CASES[name]
        apart = compare((*MODEL, *overrides, *common), method)
        print(
            f"{name:16} parameters {apart.parameters:.1e}, loss {apart.loss:.1e}",
            flush=True,
        )


if __name__ == "__main__":
    main()
