"""Times codecs between the devices of one process, beside the cost model's predictions.

    python -m benchmarks.planning.prediction.one_process --devices 4

The devices are joined by a link as fast as a bus. All schemes take turns, and each line
has a step's time by the clock, its processor time, and the predicted time.
"""

import argparse
import time
from collections.abc import Callable
from pathlib import Path

import jax
import numpy as np

from diamond.compiler.cost.machine import Machine
from diamond.compiler.cost.step_time import estimate_step_time
from diamond.compiler.program.estimation.estimates import add_work
from diamond.dsl.load import load_text
from diamond.runtime.assembly.estimates.probes import measure_machine
from diamond.runtime.assembly.session import open_session
from diamond.runtime.devices import prepare_devices

SCHEME = """
model mlp {{ width = 1024; layers = 2 }}
data digits {{ batch = 128 }}
train {{ optimizer = adamw(lr = 1e-3); steps = 1_000_000 }}
hardware {{ link chip = 400 Gbit/s, 1 us }}
mesh {{ chip = {} }}
replicas over chip {{ {} }}
"""
WAYS = {
    "no exchange": "consistency = local(every = 100_000)",
    "none": "compression = none",
    "int8": "compression = int8",
}
STEPS = 3


def prepare(text: str, machine: Machine) -> tuple[Callable[[], list[float]], float]:
    """Returns a function that times a scheme's step, and the predicted seconds."""
    session = open_session(load_text(text)[0], Path())
    plan = add_work(session.plan, session.task, session.data.example_shapes())
    state = session.program.init(jax.random.key(0))

    def measure() -> list[float]:
        nonlocal state
        clock, processor = time.perf_counter(), time.process_time()
        for _ in range(STEPS):
            batch = session.data.batch_at(int(state.step))
            state, _ = jax.block_until_ready(session.program.step(state, batch))
        spent = time.perf_counter() - clock, time.process_time() - processor
        return [seconds / STEPS for seconds in spent]

    measure()  # This compiles.
    return measure, estimate_step_time(plan, machine).seconds


def main() -> None:
    """Prints a line for each of `WAYS`."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.planning.prediction.one_process"
    )
    parser.add_argument("--devices", type=int, default=4)
    parser.add_argument("--turns", type=int, default=21)
    arguments = parser.parse_args()
    prepare_devices(arguments.devices)
    machine = measure_machine("fp32")
    texts = (SCHEME.format(arguments.devices, way) for way in WAYS.values())
    measures, predictions = zip(*(prepare(x, machine) for x in texts), strict=True)
    turns = [[measure() for measure in measures] for _ in range(arguments.turns)]
    rows = zip(WAYS, np.median(turns, axis=0) * 1e3, predictions, strict=True)
    for name, (clock, processor), predicted in rows:
        print(
            f"{name}: {clock:.1f} ms, {processor:.1f} ms of processor time, "
            f"predicted {predicted * 1e3:.1f} ms"
        )


if __name__ == "__main__":
    main()
