"""Takes the steps of a job with Diamond, and times those of either side."""

import itertools
import statistics
import time
from pathlib import Path
from typing import Any, Protocol

import jax
import numpy as np

import diamond
from benchmarks.gpu.jobs import LOCAL_STEPS, Job, write_job
from diamond.compiler.kernels.choice import list_choices

TURN_SECONDS = 0.6
NUM_BATCHES = 4


class Training(Protocol):
    """A model with its optimizer, and a few batches on its device."""

    def take_steps(self, count: int) -> list[float]:
        """Returns the losses of the next steps, once the last update has ended."""


class DiamondTraining:
    """A job that is compiled for one device."""

    def __init__(self, job: Job, folder: Path) -> None:
        self.scheme = diamond.load(write_job(job, folder))
        data = diamond.open_data(self.scheme, root=folder)
        self.batches = [data.batch_at(step) for step in range(NUM_BATCHES)]
        self._program = diamond.compile(self.scheme, root=folder, devices=1)
        self._state = self._program.init(jax.random.key(0))
        self._sharded = itertools.cycle(map(self._program.shard, self.batches))

    def describe_kernels(self) -> list[str]:
        """Says which kernels a step has, and why if a faster one was passed over."""
        traced = self._program.executables.trace_step(frozenset())
        choices = list_choices(traced.jaxpr.jaxpr)
        texts = (
            f"{x.operation.name}: {x.implementation.name}"
            + f", since {x.reason}" * bool(x.reason)
            for x in choices
        )
        return list(dict.fromkeys(texts))

    def read_weights(self) -> dict[str, Any]:
        """Returns the weights, by their paths with dots."""
        pairs = jax.tree.leaves_with_path(self._program.params(self._state))
        return {
            jax.tree_util.keystr(x, simple=True, separator="."): w for x, w in pairs
        }

    def take_steps(self, count: int) -> list[float]:
        """Returns the losses of the next steps, once the last update has ended."""
        losses = []
        for batch in itertools.islice(self._sharded, count):
            self._state, metrics = self._program.step(self._state, batch)
            losses.append(metrics["loss"])
        jax.block_until_ready(self._state)
        return [float(np.mean(loss)) for loss in jax.device_get(losses)]


def count_turn_steps(training: Training) -> int:
    """Compiles all steps, and returns how many fill a turn with whole rounds."""
    training.take_steps(LOCAL_STEPS)
    num_rounds = round(TURN_SECONDS / _time_steps(training, LOCAL_STEPS))
    return LOCAL_STEPS * max(1, num_rounds)


def time_step(training: Training) -> float:
    """Returns the seconds of a step, as the median of three turns."""
    count = count_turn_steps(training)
    return statistics.median(_time_steps(training, count) for _ in range(3)) / count


def _time_steps(training: Training, count: int) -> float:
    start = time.perf_counter()
    training.take_steps(count)
    return time.perf_counter() - start
