"""Trains by a pickled recipe on one host of a network.

`paces.py` starts it on every host. Rank 0 prints a line a step until it is killed, or
with `--stop` a `clock.Run` at the end.
"""

import os

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("RUST_LOG", "error")
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")

import argparse
import contextlib
import gc
import itertools
import json
import pickle
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.thin_links.frontier import footing
from benchmarks.thin_links.frontier.clock import time_training
from benchmarks.thin_links.frontier.meter import print_step
from benchmarks.thin_links.frontier.torch_judging import keep_average
from benchmarks.thin_links.frontier.torch_methods import Peer, open_host, train_host

# An uncompressed exchange takes minutes on a thin link.
TIMEOUT = timedelta(hours=1)


def main() -> None:
    """Trains."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.thin_links.frontier.torch_steps"
    )
    parser.add_argument("recipe", type=Path)
    parser.add_argument("--stop", type=int, help="ends the run after so many steps")
    arguments, rank = parser.parse_args(), int(os.environ["RANK"])
    footing.take(rank)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # As XLA does.
    recipe = pickle.loads(arguments.recipe.read_bytes())
    first = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    store = dist.TCPStore(*first, recipe.num_hosts, rank == 0, TIMEOUT)
    peer = Peer(rank, os.environ["HOST_ADDRESS"], store, TIMEOUT)
    with contextlib.ExitStack() as stack:
        if rank != 0:
            store.wait(["compiled"])  # And then find it in the compiler's cache.
        host = open_host(recipe, peer, stack, is_compiled=True)
        store.set("compiled", "")
        gc.freeze()  # Or a collection would walk the compiler's many objects.
        steps = train_host(host)
        first_step = next(steps)  # It connects the hosts, which is not to be timed.
        training = itertools.islice(
            itertools.chain([first_step], steps), arguments.stop
        )
        # On every host, as with Diamond. A pace is timed without it.
        snapshots = keep_average((host.model for _ in training), recipe)
        store.set(f"ready {rank}", "")
        store.wait([f"ready {each}" for each in range(recipe.num_hosts)])
        if arguments.stop and rank == 0:
            print(json.dumps(time_training(snapshots, arguments.stop)), flush=True)
        for step, _ in enumerate(snapshots if arguments.stop else training, start=1):
            if rank == 0:
                print_step(step)
        store.set(f"done {rank}", "")
        store.wait([f"done {each}" for each in range(recipe.num_hosts)])


if __name__ == "__main__":
    main()
