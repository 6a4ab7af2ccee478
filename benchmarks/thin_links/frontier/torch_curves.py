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
from unittest import mock

import torch
import torch.distributed as dist

from benchmarks.thin_links.frontier.contest import open_contest
from benchmarks.thin_links.frontier.torch_judging import keep_average
from benchmarks.thin_links.frontier.torch_methods import Peer, open_host, train_host
from benchmarks.thin_links.frontier.torch_model import Model
from benchmarks.thin_links.frontier.torch_reading import read_recipe
from benchmarks.thin_links.frontier.torch_recipe import Recipe

TIMEOUT = timedelta(minutes=5)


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
    models = (
        model for _, model in train_in_threads(recipe, 1, is_compiled=is_compiled)
    )
    for snapshot in keep_average(models, recipe):
        yield snapshot()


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
