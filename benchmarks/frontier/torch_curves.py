"""Trains a PyTorch contender in one process and without root, for `curves.py`.

The hosts are threads that exchange over the loopback.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")  # only draws the initial weights
os.environ.setdefault("RUST_LOG", "error")

import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from unittest import mock

import torch
import torch.distributed as dist

from benchmarks.frontier.contenders import AVERAGE_DECAY
from benchmarks.frontier.contest import open_contest
from benchmarks.frontier.torch_methods import Peer, open_host, train_host
from benchmarks.frontier.torch_model import Model, loaded
from benchmarks.frontier.torch_reading import read_recipe
from benchmarks.frontier.torch_recipe import Recipe
from benchmarks.frontier.torch_training import tensors

TIMEOUT = timedelta(minutes=5)
EVALUATED_AT_ONCE = 32


def train_with_torch(
    overrides: Sequence[str], method: str, *, is_compiled: bool = True
) -> Iterator[Callable[[], float]]:
    """Takes a step whenever it is advanced, and yields what judges the first host.

    Args:
        overrides: Into `schemes/ddp.diamond`, as after `--set`.
        method: One of `METHODS`.
        is_compiled: Whether to use `torch.compile`, which saves a third of a step.

    Raises:
        ValueError: If the scheme does not describe the method.
    """
    recipe = read_recipe(open_contest("ddp", overrides), method)
    if method == "ddp":
        recipe = recipe._replace(num_hosts=1)  # The same gradient, and one update.
    average = loaded(recipe.model, recipe.weights).requires_grad_(False)
    for step, model in train_in_threads(recipe, 1, is_compiled=is_compiled):
        decay = min(AVERAGE_DECAY, (1 + step) / (10 + step))  # As in Diamond's `ema`.
        for old, new in zip(average.parameters(), model.parameters(), strict=True):
            old.lerp_(new.detach(), 1 - decay)
        yield partial(evaluate, average, recipe)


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
