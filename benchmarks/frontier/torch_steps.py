"""Trains by a pickled recipe on one host of a network, until it is killed.

`paces.py` starts it on every host. Rank 0 prints a line a step.
"""

import os

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("RUST_LOG", "error")
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")

import contextlib
import gc
import pickle
import sys
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.frontier import footing
from benchmarks.frontier.meter import print_step
from benchmarks.frontier.torch_methods import Peer, open_host, train_host

# An uncompressed exchange takes minutes on a thin link.
TIMEOUT = timedelta(hours=1)


def main() -> None:
    """Trains."""
    rank = int(os.environ["RANK"])
    footing.take(rank)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # As XLA does.
    recipe = pickle.loads(Path(sys.argv[1]).read_bytes())
    first = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    store = dist.TCPStore(*first, recipe.num_hosts, rank == 0, TIMEOUT)
    peer = Peer(rank, os.environ["HOST_ADDRESS"], store, TIMEOUT)
    with contextlib.ExitStack() as stack:
        if rank != 0:
            store.wait(["compiled"])  # And then find it in the compiler's cache.
        host = open_host(recipe, peer, stack, is_compiled=True)
        store.set("compiled", "")
        gc.freeze()  # Or a collection would walk the compiler's many objects.
        for step, _ in enumerate(train_host(host), start=1):
            if rank == 0:
                print_step(step)


if __name__ == "__main__":
    main()
