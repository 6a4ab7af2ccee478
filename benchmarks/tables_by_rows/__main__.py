"""The time of a step under `rows`: by the table's length, and beside PyTorch.

    python -m benchmarks.tables_by_rows growth     # needs 14 GB of memory
    python -m benchmarks.tables_by_rows pytorch    # needs PyTorch
    python -m benchmarks.tables_by_rows host       # the cost of `store = host`

Each model looks up 1,024 x 8 rows of width 16, and has one linear layer on top. A step
starts from NumPy arrays, so it includes finding and routing the rows.
"""

import argparse
import os
import time
from collections.abc import Callable
from functools import partial

import jax
import numpy as np
from flax import nnx

import diamond
from benchmarks.common.interleave import compared

BATCH, COLUMNS, WIDTH, RATE = 1024, 8, 16, 0.05
ROWS = 500_000
STEPS = 20  # of one timing, each on a new batch
Batch = dict[str, np.ndarray]
Train = Callable[[list[Batch]], None]
Model = tuple[Train, int]  # with the length of its table
Clock = Callable[[], float]


class Net(nnx.Module):
    """The table starts at zero, since sampling it takes a CPU several copies."""

    def __init__(self, num_rows: int, rngs: nnx.Rngs) -> None:
        zeros = nnx.initializers.zeros
        self.table = nnx.Embed(num_rows, WIDTH, embedding_init=zeros, rngs=rngs)
        self.out = nnx.Linear(COLUMNS * WIDTH, 1, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Returns a logit for each example."""
        return self.out(self.table(x).reshape(len(x), -1))[:, 0]


def draw_batch(rng: np.random.Generator, num_rows: int, law: str) -> Batch:
    """Draws rows uniformly, or by Zipf's law and scattered over the table."""
    shape = BATCH, COLUMNS
    ids = rng.zipf(1.2, shape) if law == "zipf" else rng.integers(num_rows, size=shape)
    x = (ids % num_rows * 2_654_435_761 % num_rows).astype(np.int32)
    return {"x": x, "y": rng.integers(0, 2, BATCH).astype(np.float32)}


def make_ours(num_rows: int, store: str = "device") -> Train:
    """Returns a function that trains Diamond's model on some batches."""
    adagrad = diamond.Call("adagrad", (("lr", RATE),))
    scheme = diamond.Scheme(
        "rows",
        train=diamond.Train(adagrad, diamond.BinaryCrossEntropy()),
        mesh=(diamond.Axis("host", 1),),
        parallelism=(diamond.Parallel(diamond.Rows(store), "host"),),
    )
    example = draw_batch(np.random.default_rng(0), num_rows, "zipf")
    program = diamond.compile(scheme, lambda rngs: Net(num_rows, rngs), batch=example)
    state = program.init(jax.random.key(0))

    def train(batches: list[Batch]) -> None:
        nonlocal state
        for batch in batches:
            state, _ = program.step(state, batch)
        jax.block_until_ready(state)

    return train


def make_theirs(num_rows: int, num_threads: int) -> Train:
    """Returns the same for PyTorch's sparse `Embedding`."""
    import torch

    net = torch.nn.Sequential(
        torch.nn.Embedding(num_rows, WIDTH, sparse=True),
        torch.nn.Flatten(),
        torch.nn.Linear(COLUMNS * WIDTH, 1),
    )
    optimizer = torch.optim.Adagrad(
        net.parameters(), RATE, initial_accumulator_value=0.1
    )
    loss = torch.nn.BCEWithLogitsLoss()

    def train(batches: list[Batch]) -> None:
        torch.set_num_threads(num_threads)
        for batch in batches:
            optimizer.zero_grad()
            logits = net(torch.from_numpy(batch["x"]))[:, 0]
            loss(logits, torch.from_numpy(batch["y"])).backward()
            optimizer.step()

    return train


def compare(name: str, first: Model, second: Model, clock: Clock) -> None:
    """Prints the ratio of two models' times for each law of the row numbers."""
    rng = np.random.default_rng(0)

    def time_step(train: Train, num_rows: int, law: str) -> float:
        batches = [draw_batch(rng, num_rows, law) for _ in range(STEPS)]
        start = clock()
        train(batches)
        return (clock() - start) / STEPS

    for law in ("zipf", "uniform"):
        r = compared(*(partial(time_step, *model, law) for model in (first, second)))
        print(
            f"{name}, {law}: {r.ours * 1e3:.2f} ms / {r.theirs * 1e3:.2f} ms = "
            f"{r.median:.2f} (quartiles {r.low:.2f} and {r.high:.2f})",
            flush=True,
        )


def main(subject: str, is_wall: bool) -> None:
    """Runs one comparison, in processor time unless `is_wall`."""
    clock = time.perf_counter if is_wall else time.process_time
    if subject == "growth":
        large, small = ((make_ours(n), n) for n in (10**8, 10**5))
        compare("10^8 rows / 10^5 rows", large, small, clock)
        return
    ours = make_ours(ROWS), ROWS
    if subject == "host":
        compare("host / device", (make_ours(ROWS, "host"), ROWS), ours, clock)
        return
    # More threads cannot save processor time.
    for threads in (1, os.cpu_count() or 1) if is_wall else (1,):
        theirs = make_theirs(ROWS, threads), ROWS
        compare(f"Diamond / PyTorch with {threads} threads", ours, theirs, clock)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("subject", choices=("growth", "pytorch", "host"))
    parser.add_argument("--wall", action="store_true", help="measure elapsed time")
    options = parser.parse_args()
    main(options.subject, options.wall)
