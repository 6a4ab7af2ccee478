"""Trains to a held-out loss without a network, which the numbers do not depend on.

    python -m benchmarks.thin_links.frontier.curves
        --to 1.85 [--method sparseloco] --set ...

Diamond runs on four virtual devices, and a method of PyTorch's in four threads. What
is judged is the moving average of the first host's own parameters, which needs no
further exchange. Prints `[step, loss]` for each evaluation.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")
os.environ.setdefault("XLA_FLAGS", "--xla_force_host_platform_device_count=4")

import argparse
import json
from collections.abc import Iterator, Sequence

import jax

import diamond
from benchmarks.thin_links.frontier.contest import open_contest
from benchmarks.thin_links.frontier.torch_recipe import METHODS
from diamond.runtime.devices import keep_memory
from diamond.runtime.tools.comparison.curves import Judge, Spacing, Target, follow

SPACING = Spacing(first=20, usual=12, least=4, most=50, is_relative=False)


def train_with_diamond(overrides: Sequence[str]) -> Iterator[Judge]:
    """Takes a step whenever it is advanced."""
    contest = open_contest("ddp", overrides)
    program = diamond.compile(contest.scheme, devices=jax.devices())
    state = program.init(jax.random.key(contest.scheme.train.seed))
    snapshot = contest.make_snapshot(program.plan)
    for step in range(contest.scheme.train.steps):
        state, _ = program.step(state, contest.data.batch_at(step))
        yield snapshot(state)


def main() -> None:
    """Trains and prints the curve."""
    parser = argparse.ArgumentParser("python -m benchmarks.thin_links.frontier.curves")
    parser.add_argument("--to", type=float, required=True, help="the loss to reach")
    parser.add_argument("--method", choices=METHODS, help="PyTorch's, not Diamond")
    parser.add_argument(
        "--set", action="append", default=[], help="into schemes/ddp.diamond"
    )
    arguments = parser.parse_args()
    keep_memory()
    if arguments.method is None:
        judges = train_with_diamond(arguments.set)
    else:
        from benchmarks.thin_links.frontier.torch_curves import train_with_torch

        judges = train_with_torch(arguments.set, arguments.method)
    for point in follow(judges, Target(arguments.to), SPACING):
        print(json.dumps(point), flush=True)


if __name__ == "__main__":
    main()
