"""Held-out loss against steps of a PyTorch contender, in one process and without root.

    python -m benchmarks.frontier.torch_curves sparseloco --set ...

The hosts are threads that exchange over the loopback. Prints a line of JSON an
evaluation, as `curves.py` does.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")  # only draws the initial weights
os.environ.setdefault("RUST_LOG", "error")

import argparse
import contextlib
import itertools
import json
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest import mock

import torch
import torch.distributed as dist

from benchmarks.frontier.contest import open_contest
from benchmarks.frontier.torch_methods import Peer, open_host, train_host
from benchmarks.frontier.torch_model import Model
from benchmarks.frontier.torch_reading import read_recipe
from benchmarks.frontier.torch_recipe import METHODS, Recipe
from benchmarks.frontier.torch_training import tensors
from diamond.runtime.devices import keep_memory

TIMEOUT = timedelta(minutes=5)
EVALUATED_AT_ONCE = 32


def torch_curve(
    overrides: Sequence[str], method: str, every: int, *, is_compiled: bool = True
) -> Iterator[tuple[int, float]]:
    """Trains, and yields steps and the first host's held-out losses.

    Args:
        overrides: Into `schemes/ddp.diamond`, as after `--set`.
        method: One of `METHODS`.
        every: Steps between evaluations. The last step has one too.
        is_compiled: Whether to use `torch.compile`, which saves a third of a step.

    Raises:
        ValueError: If the scheme does not describe the method.
    """
    recipe = read_recipe(open_contest("ddp", overrides), method)
    if method == "ddp":
        recipe = recipe._replace(num_hosts=1)  # The same gradient, and one update.
    for step, model in train_in_threads(recipe, every, is_compiled=is_compiled):
        yield step, evaluate(model, recipe)


def train_in_threads(
    recipe: Recipe, every: int, *, is_compiled: bool = False
) -> Iterator[tuple[int, Model]]:
    """Trains all hosts, and yields the steps done and the first host's model."""
    if every < 1:
        raise ValueError(f"`every` must be at least 1, not {every}")
    torch.set_num_threads(1)
    store, steps = dist.HashStore(), len(recipe.optimizer.rates)
    store.set_timeout(TIMEOUT)
    with (
        mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME="lo"),
        contextlib.ExitStack() as stack,
        ThreadPoolExecutor(
            recipe.num_hosts, initializer=torch.set_flush_denormal, initargs=(True,)
        ) as threads,
    ):
        peers = [Peer(r, "127.0.0.1", store, TIMEOUT) for r in range(recipe.num_hosts)]
        hosts = [open_host(recipe, p, stack, is_compiled=is_compiled) for p in peers]
        trainings = [train_host(host) for host in hosts]
        for done in range(0, steps, every):
            count = min(every, steps - done)
            list(threads.map(list, (itertools.islice(t, count) for t in trainings)))
            yield done + count, hosts[0].model


@torch.no_grad()
def evaluate(model: Model, recipe: Recipe) -> float:
    """Returns the mean loss of the held-out windows."""
    x, y = (each.split(EVALUATED_AT_ONCE) for each in tensors(recipe.judged))
    # `forward` is not compiled, which would take longer than all evaluations.
    losses = (float(model.forward(a, b)) * len(a) for a, b in zip(x, y, strict=True))
    return sum(losses) / len(recipe.judged["x"])


def main() -> None:
    """Trains and prints the curve."""
    parser = argparse.ArgumentParser("python -m benchmarks.frontier.torch_curves")
    parser.add_argument("method", choices=METHODS)
    parser.add_argument("--every", type=int, default=25, help="steps an evaluation")
    parser.add_argument(
        "--eager", action="store_true", help="does without torch.compile"
    )
    parser.add_argument(
        "--set", action="append", default=[], help="into schemes/ddp.diamond"
    )
    arguments = parser.parse_args()
    keep_memory()
    for step, loss in torch_curve(
        arguments.set,
        arguments.method,
        arguments.every,
        is_compiled=not arguments.eager,
    ):
        print(json.dumps({"step": step, "held_out": loss}), flush=True)


if __name__ == "__main__":
    main()
