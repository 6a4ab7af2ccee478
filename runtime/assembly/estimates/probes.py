"""Measures the speeds of this machine on fixed programs.

On a CPU, three small models train: one that is bound by products, one by memory, and
one by the time to start a step. The speeds are those with which the cost model gives
their step times. An accelerator would idle on such models, and runs one large product
and one large sum instead.
"""

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.backend.cores import count_cores
from diamond.compiler.cost.compute import count_memory_bytes
from diamond.compiler.cost.machine import (
    BARE_MEMORY_EFFICIENCY,
    BARE_PRODUCT_EFFICIENCY,
    CODING_BYTES,
    MEMORY_EFFICIENCY,
    PRODUCT_EFFICIENCY,
    Machine,
)
from diamond.compiler.exchange.compression.int8 import int8
from diamond.compiler.exchange.payloads.compressed_mean import compressed_mean
from diamond.compiler.exchange.wire import MessageRecorder
from diamond.compiler.program.estimation.estimates import add_work
from diamond.compiler.program.program import Program
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.hardware import MEASURED
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.system.memory import find_host_memory
from diamond.runtime.gpus import read_gpu_share

# Runs a program once, and returns when its results are there.
Probe = Callable[[], Any]

_MODELS = (
    "model mlp { width = 768; layers = 2 }; data digits { batch = 1024 }",
    "model transformer { layers = 1; width = 56; heads = 2; context = 80 };"
    "data text { batch = 24 }",
    "model mlp { width = 8; layers = 4 }; data digits { batch = 8 }",
)
CODED_VALUES = 2**19
# The probes take short turns for this long. The speed of a shared machine changes from
# second to second, and so affects them all alike.
SECONDS, _TURN_SECONDS = 6.0, 0.04


def measure_machine(precision: str, duration: float | None = None) -> Machine:
    """Returns the speeds of JAX's first local device. See `time_probes`."""
    device = jax.local_devices()[0]
    if device.platform != "cpu":
        return measure_accelerator(device, precision, seconds=duration)
    probes, counts = zip(
        *(_prepare_training(m, precision) for m in _MODELS), strict=True
    )
    (*seconds, coding_seconds), busy_cores = time_probes(
        [*probes, prepare_coding()], duration
    )
    per_flop, per_byte, per_step = fit_prices(counts, seconds)
    return Machine(
        MEASURED,
        memory=find_host_memory(),
        product_flops=1 / per_flop,
        bandwidth=1 / per_byte,
        coding_rate=CODED_VALUES / coding_seconds,
        step_seconds=per_step,
        core_share=min(busy_cores / count_cores(), 1.0),
    )


def measure_accelerator(
    device: jax.Device, precision: str, size: int = 8192, seconds: float | None = None
) -> Machine:
    """Returns the speeds of a step, from a product and a sum of two square matrices.

    On a GPU, a step sustains less than such a bare operation does.
    """
    dtype = {"bf16": jnp.bfloat16, "fp32": jnp.float32, "fp64": jnp.float64}[precision]
    x = jax.random.normal(jax.random.key(0), (size, size), dtype)
    y = x.T
    multiply, add = jax.jit(jnp.matmul), jax.jit(jnp.add)
    # Ten at a time, so that the wait for the result does not count.
    (product, total), _ = time_probes(
        [lambda f=f: [f(x, y) for _ in range(10)] for f in (multiply, add)],
        seconds,
    )
    flops, bandwidth = 10 * 2 * size**3 / product, 10 * 3 * x.nbytes / total
    memory = (device.memory_stats() or {}).get("bytes_limit", 2**63)
    if device.platform == "gpu":
        # Unless the environment names a share, this process's limit is the whole GPU.
        memory = int(memory * read_gpu_share() / read_gpu_share(default=1.0))
        flops *= PRODUCT_EFFICIENCY / BARE_PRODUCT_EFFICIENCY
        bandwidth *= MEMORY_EFFICIENCY / BARE_MEMORY_EFFICIENCY
    return Machine(
        MEASURED,
        memory=memory,
        product_flops=flops,
        bandwidth=bandwidth,
        coding_rate=bandwidth / CODING_BYTES,
        platform=device.platform,
    )


def fit_prices(
    counts: Sequence[tuple[float, float]], seconds: Sequence[float]
) -> tuple[float, float, float]:
    """Returns the seconds of a FLOP, a byte and a step, from `(FLOPs, bytes)` of three.

    Example:
        >>> prices = fit_prices([(8, 1), (1, 8), (0, 0)], [20, 27, 1])
        >>> [round(price, 6) for price in prices]
        [2.0, 3.0, 1.0]
    """
    rows = np.array([(*row, 1.0) for row in counts])
    per_flop, per_byte, per_step = np.linalg.solve(rows, seconds).tolist()
    if min(per_flop, per_byte) <= 0:
        # Other load has distorted a time. Take each model as half bound by its own.
        per_flop, per_byte = seconds[0] / rows[0, 0] / 2, seconds[1] / rows[1, 1] / 2
    return float(per_flop), float(per_byte), max(per_step, 0.0)


def time_probes(
    probes: Sequence[Probe], duration: float | None = None
) -> tuple[list[float], float]:
    """Returns the mean seconds of a call of each probe, and the cores in use.

    The probes take turns for `duration` seconds, by default for `SECONDS`.
    """
    for probe in probes:
        jax.block_until_ready(probe())  # This compiles.
    turns: list[list[tuple[float, float]]] = []
    deadline = time.perf_counter() + (duration or SECONDS)
    while not turns or time.perf_counter() < deadline:
        turns.append([_take_turn(probe) for probe in probes])
    seconds, used = np.mean(turns, axis=0).T
    busy_cores = max(1.0, float(used.sum() / seconds.sum()))
    if jax.default_backend() == "cpu":
        # A probe that got less than one core has waited for other programs.
        seconds = np.minimum(seconds, used)
    return seconds.tolist(), busy_cores


def _take_turn(probe: Probe) -> tuple[float, float]:
    """Returns the time of a call, by the clock and on all cores together."""
    started, used, count = time.perf_counter(), time.process_time(), 0
    while not count or time.perf_counter() - started < _TURN_SECONDS:
        jax.block_until_ready(probe())
        count += 1
    return (time.perf_counter() - started) / count, (time.process_time() - used) / count


def prepare_coding() -> Probe:
    """Returns the unit of all codecs: what one of two members computes for `int8`."""
    compressor = compressed_mean(int8(), num_members=2)
    stub = MessageRecorder().wire("host", 2)
    # The barrier keeps XLA from noticing that both members have sent the same.
    wire = stub._replace(
        all_gather=lambda x: jax.lax.optimization_barrier(stub.all_gather(x))
    )
    values = [jnp.asarray(np.random.default_rng(0).normal(size=CODED_VALUES), float)]
    state = jax.jit(compressor.init)(values)
    mean = jax.jit(lambda values, state: compressor.mean(values, state, wire, 0))
    return lambda: mean(values, state)


def _prepare_training(model: str, precision: str) -> tuple[Probe, tuple[float, float]]:
    """Returns a step of a model, and its FLOPs and bytes."""
    scheme, _ = load_text(
        f"{model}; mesh {{ host = 1 }}; replicas over host {{ }};"
        f"train {{ precision = {precision}; steps = 1_000_000 }}"
    )
    session = open_session(scheme, Path())
    plan = add_work(session.plan, session.task, session.data.example_shapes())
    assert plan.work is not None
    counts = plan.work.product_flops, count_memory_bytes(plan, "cpu")
    return repeat_step(session.program, session.data.batch_at), counts


def repeat_step(program: Program, batch_at: Callable[[int], Any]) -> Probe:
    """Returns a probe that takes a program's next step, from a state of constants."""
    # The values do not matter, and compiling the initializers would double the wait.
    state = jax.tree.map(
        lambda x: np.full(x.shape, 0.01).astype(x.dtype), program.abstract_state
    )

    def train() -> Any:
        nonlocal state
        state, metrics = program.step(state, batch_at(int(state.step)))
        return metrics

    return train
