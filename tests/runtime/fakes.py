"""An engine and data so small that a run takes no time, with exact results."""

import signal
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.runtime.base.console.progress import NoProgress, ProgressLines
from diamond.runtime.base.processes import ALONE
from diamond.runtime.core.data.dataset import Fingerprint
from diamond.runtime.core.training import loop
from diamond.runtime.core.training.engine import Engine, Evaluation
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.saving.run_store import RunStore
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.failures import Failure


class State(NamedTuple):
    step: np.ndarray
    params: dict[str, Any]


class Drift(Engine):
    """x <- 0.9 x + mean of the batch; not finite after a chosen step."""

    def __init__(
        self, *, sleep=0.0, compiles=True, bad_loss_at=None, bad_params_at=None
    ):
        self.sleep = sleep
        self.compiles = compiles
        self.bad_loss_at = bad_loss_at
        self.bad_params_at = bad_params_at
        self.evaluated = []

    def init(self, key):
        x = np.asarray(jax.random.uniform(key, (4,)))
        return State(np.asarray(0, np.int32), {"x": x})

    def step(self, state, batch):
        time.sleep(self.sleep)
        done = int(state.step) + 1
        x = (0.9 * state.params["x"] + batch["x"].mean()).astype(np.float32)
        loss = np.array([x[0], x[1]])
        if done == self.bad_loss_at:
            loss = np.array([x[0], np.nan])
        if done == self.bad_params_at:
            x = x * np.inf
        return State(np.asarray(done, np.int32), {"x": x}), {"loss": loss}

    def evaluate(self, state, data):
        self.evaluated.append(int(state.step))
        return Evaluation({"mean": float(state.params["x"].mean())})

    def is_compiled(self, state):
        return int(state.step) > 0 or not self.compiles


class Numbers:
    """Batches that are a function of the step."""

    num_classes = None
    fingerprint = Fingerprint({"data contents": "numbers"})

    def __init__(self, held=3):
        self.held = held

    def batch_at(self, step, rows=None):
        return {"x": np.random.default_rng(step).normal(size=5)}

    def held_out(self):
        return {"x": np.zeros(self.held)}

    def example_shapes(self):
        return {"x": jax.ShapeDtypeStruct((5,), np.float64)}


def train(engine, data, schedule, run, *, meta=None, peers=ALONE, progress=None):
    """Runs the training loop in an opened run directory, without a session."""
    progress = progress or NoProgress()
    store = RunStore(run, data.fingerprint, meta or {}, {}, peers, progress.note)
    return loop.train(engine, data, schedule, store, progress=progress)


def final_params(steps, seed=0):
    """Returns what an undisturbed run ends with."""
    engine, data = Drift(), Numbers()
    state = engine.init(jax.random.key(seed))
    for step in range(steps):
        state, _ = engine.step(state, data.batch_at(step))
    return state.params["x"]


def main(out, steps, sleep, compiles=""):
    """Trains in a process that a test may kill, and that Ctrl-C ends as the command."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    schedule = TrainingSchedule(int(steps), checkpoint_every=3)
    engine = Drift(sleep=float(sleep), compiles=bool(compiles))
    try:
        with open_run(Path(out), "drift") as run:
            train(engine, Numbers(), schedule, run, progress=ProgressLines(sys.stderr))
    except Failure as failure:
        print(failure, file=sys.stderr)
        sys.exit(failure.exit_code)


if __name__ == "__main__":
    main(*sys.argv[1:])
