"""Times a study from its first command to the model, in Diamond and in Flower.

    python -m benchmarks.sites.flower small --rounds 100 --flower VENV --out DIR
    python -m benchmarks.sites.flower large --rounds 5 --flower VENV --out DIR

Both start from the same weights and see the same batches. Every process runs in a
network namespace without a way out, which needs root.

Flower runs its deployment runtime with NumPy sites that evaluate nothing, and polls
every 0.25 s in place of its 1 s and 3 s. It still starts a process for each site and
round. Diamond has its defaults, and its time includes making keys, compiling, an
evaluation and checkpoints. At a load above 20, Flower may reject a task's token.
"""

import argparse
import contextlib
import os
import sys
import time
from pathlib import Path

import jax
import numpy as np
import psutil

from benchmarks.common.network import NetworkError, opened
from benchmarks.sites.flower import contenders
from benchmarks.sites.flower.contenders import NUM_SITES, Terminal
from benchmarks.sites.flower.study import MODELS, ROUND_STEPS, SITE_BATCH, write_scheme
from diamond.dsl.load import load_text
from diamond.runtime.core.data import Batch
from diamond.runtime.core.data.readers.digits import open_digits
from diamond.runtime.federation.replicas.spec import plan_replicas

CONTENDERS = {"diamond": contenders.Diamond, "flower": contenders.Flower}


def write_inputs(folder: Path, model: str, num_rounds: int) -> Batch:
    """Writes the scheme, its first weights and its batches. Returns held-out data."""
    scheme = load_text(write_scheme(folder, model, NUM_SITES, num_rounds))[0]
    data = open_digits(scheme.data, scheme.train.seed)
    params = plan_replicas(scheme, folder, data, print, is_traced=True).init().params
    tensors = {
        str(path): np.asarray(x) for path, x in jax.tree.leaves_with_path(params)
    }
    np.savez(folder / "start.npz", *contenders.list_weights(tensors))
    batches = [data.batch_at(step) for step in range(scheme.train.steps)]
    shape = num_rounds, ROUND_STEPS, NUM_SITES, SITE_BATCH
    x = np.reshape([batch["x"] for batch in batches], (*shape, -1))
    y = np.reshape([batch["y"] for batch in batches], shape)
    for site in range(NUM_SITES):
        np.savez(folder / f"site{site}.npz", x=x[:, :, site], y=y[:, :, site])
    return data.held_out()


def count_processor_seconds() -> float:
    """Returns the processor time of all our descendants, ended or not."""
    total = os.times().children_user + os.times().children_system
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


def compute_accuracy(weights: list[np.ndarray], batch: Batch) -> float:
    x = batch["x"].reshape(len(batch["y"]), -1)
    for kernel, bias in zip(weights[::2], weights[1::2], strict=True):
        logits = x @ kernel + bias
        x = np.maximum(logits, 0)
    return float(np.mean(logits.argmax(axis=1) == batch["y"]))


def measure(name: str, options: argparse.Namespace) -> tuple[float, list[np.ndarray]]:
    """Prints a contender's figures, and returns its seconds and its model."""
    folder = options.out.resolve() / name
    folder.mkdir(parents=True)
    held_out = write_inputs(folder, options.model, options.rounds)
    environment = options.flower.resolve() if name == "flower" else Path(sys.prefix)
    with opened(hosts=1) as network:
        terminal = Terminal(network.hosts[0], folder, environment)
        contender = CONTENDERS[name](terminal, options.rounds)
        load, used, start = os.getloadavg()[0], count_processor_seconds(), time.time()
        contender.train()
        seconds, used = time.time() - start, count_processor_seconds() - used
    weights, rounds = contender.read_weights(), np.diff(contender.list_round_ends())
    print(
        f"{name}: {seconds:.1f} s, {used:.1f} processor s; a round "
        f"{np.median(rounds):.3f} s, at best {rounds.min():.3f}; accuracy "
        f"{compute_accuracy(weights, held_out):.4f}; load {load:.1f} before and "
        f"{os.getloadavg()[0]:.1f} after",
        flush=True,
    )
    return seconds, weights


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.sites.flower",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("model", choices=MODELS)
    add("--rounds", type=int, default=100)
    add("--flower", type=Path, help="an environment with flwr; else only Diamond runs")
    add("--out", type=Path, required=True, help="a new folder for models and logs")
    options = parser.parse_args()
    if options.out.exists():
        parser.error(f"{options.out} exists; name a new folder")
    if options.rounds < 2:
        parser.error("timing a round takes at least two")
    if options.flower is None:
        measure("diamond", options)
        return
    their_seconds, theirs = measure("flower", options)
    our_seconds, ours = measure("diamond", options)
    gap = max(np.abs(a - b).max() for a, b in zip(ours, theirs, strict=True))
    print(
        f"Flower / Diamond: {their_seconds / our_seconds:.1f}; weights within {gap:.1e}"
    )


if __name__ == "__main__":
    try:
        main()
    except NetworkError as error:
        sys.exit(str(error))
