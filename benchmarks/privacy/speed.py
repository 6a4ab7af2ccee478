"""Processor time of a private step of 128 examples, over that of each mode of Opacus.

Ours includes drawing the sample and computing its padding, 179 rows in all. Opacus gets
a ready batch of exactly 128. Pin the process to one core, e.g. with `taskset -c 0`.
"""

import time
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path

import jax
import numpy as np
import torch
from opacus import PrivacyEngine
from torch import nn

import diamond
from benchmarks.common.interleave import compared
from diamond.runtime.assembly.session import open_session
from diamond.runtime.extensions.privacy.method import find_sampling
from diamond.runtime.extensions.privacy.sampling import PrivateBatches

BATCH, REPEATS = 128, 4


def make_mlp() -> nn.Module:
    hidden = nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU()
    return nn.Sequential(*hidden, nn.Linear(256, 10))


def make_convnet() -> nn.Module:
    stages = [
        layer
        for channels in ((1, 16), (16, 32))
        for layer in (nn.Conv2d(*channels, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2))
    ]
    head = nn.Flatten(), nn.Linear(32 * 49, 32), nn.ReLU(), nn.Linear(32, 10)
    return nn.Sequential(*stages, *head)


MODELS = {
    "mlp": (diamond.Mlp(width=256, layers=2, activation="relu"), make_mlp, (64,)),
    "convnet": (diamond.ConvNet(16, 2, 32), make_convnet, (28, 28, 1)),
}


def open_ours(model: object, x: np.ndarray, y: np.ndarray) -> Callable[[], None]:
    sgd = diamond.Call("sgd", (("lr", 0.1),))
    train = diamond.Train(sgd, privacy=diamond.Private(3))
    data = diamond.dataset({"x": x, "y": y}, batch=BATCH, held_out=0)
    session = open_session(
        diamond.Scheme("a", model, train=train), Path(), user_data=data
    )
    batches = PrivateBatches(
        session.data, find_sampling(session), 100, lambda parts: None
    )
    states = [session.program.init(jax.random.key(0))]

    def step() -> None:
        state, _ = session.program.step(states.pop(), batches.batch_at(0))
        states.append(jax.block_until_ready(state))

    return step


def open_opacus(
    model: nn.Module, mode: str, x: np.ndarray, y: np.ndarray
) -> Callable[[], None]:
    rows = torch.tensor(x).movedim(-1, 1), torch.tensor(y)
    inputs, targets = (each[:BATCH].contiguous() for each in rows)
    criterion = nn.CrossEntropyLoss()
    model, optimizer, *rest = PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), 0.1),
        criterion=criterion,
        data_loader=torch.utils.data.DataLoader(
            torch.utils.data.TensorDataset(*rows), BATCH
        ),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        grad_sample_mode=mode,
    )
    criterion = rest[0] if mode == "ghost" else criterion

    def step() -> None:
        optimizer.zero_grad()
        criterion(model(inputs), targets).backward()
        optimizer.step()

    return step


def time_steps(step: Callable[[], None]) -> float:
    start = time.process_time()
    for _ in range(REPEATS):
        step()
    return (time.process_time() - start) / REPEATS


def main() -> None:
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    rng = np.random.default_rng(0)
    for name, (model, make_peer, shape) in MODELS.items():
        x, y = rng.random((2048, *shape), np.float32), rng.integers(10, size=2048)
        ours = partial(time_steps, open_ours(model, x, y))
        for mode in ("ghost", "hooks", "functorch", "ew"):
            theirs = partial(time_steps, open_opacus(make_peer(), mode, x, y))
            ratio = compared(ours, theirs, pairs=9)
            print(
                f"{name}, {mode}: {ratio.median:.2f} ({ratio.low:.2f} to "
                f"{ratio.high:.2f}), {ratio.ours * 1e3:.1f} ms against "
                f"{ratio.theirs * 1e3:.1f} ms",
                flush=True,
            )
