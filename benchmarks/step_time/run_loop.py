"""The step time of a run, over that of the same program in a loop of one's own."""

import itertools
import tempfile
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import diamond
from benchmarks.common.interleave import Ratio, compared
from diamond.runtime.core.training.backends import MeshEngine
from diamond.runtime.core.training.loop import train
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.saving.run_store import RunStore
from diamond.runtime.core.training.schedule import TrainingSchedule

STEPS, FEATURES, WIDTH = 200, 256, 1024


def _make_model(rngs: nnx.Rngs) -> nnx.Module:
    return nnx.Sequential(
        nnx.Linear(FEATURES, WIDTH, rngs=rngs),
        nnx.relu,
        nnx.Linear(WIDTH, 1, rngs=rngs),
    )


def _loss(model: nnx.Module, batch: dict[str, jax.Array]) -> jax.Array:
    return jnp.mean((model(batch["x"]) - batch["y"]) ** 2)


def measure() -> Ratio:
    """Compares a model of one's own over four devices, which average its gradients."""
    x = np.random.default_rng(0).normal(size=(4096, FEATURES)).astype(np.float32)
    data = diamond.dataset({"x": x, "y": x[:, :1]}, batch=512)
    scheme = diamond.Scheme(
        "own", mesh=(diamond.Axis("host", 4),), replicas=(diamond.Replicas("host"),)
    )
    program = diamond.compile(
        scheme, _make_model, _loss, optax.adam(1e-3), batch=data.batch_at(0)
    )
    numbers = itertools.count()

    with tempfile.TemporaryDirectory() as folder:

        def in_a_run() -> float:
            with open_run(Path(folder, str(next(numbers))), "own") as run:
                engine, store = (
                    MeshEngine(program, data),
                    RunStore(run, data.fingerprint),
                )
                result = train(engine, data, TrainingSchedule(STEPS), store)
            assert result.steps_per_second is not None
            return STEPS / result.steps_per_second

        def in_a_loop() -> float:
            state = program.init(jax.random.key(0))
            start = time.perf_counter()
            for step in range(STEPS):
                state, metrics = program.step(state, data.batch_at(step))
                if step % 10 == 9:
                    float(metrics["loss"].mean())
            jax.block_until_ready(state.params)
            return time.perf_counter() - start

        return compared(in_a_run, in_a_loop, pairs=11)
