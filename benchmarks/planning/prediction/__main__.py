"""Predicts the step times of drawn schemes and links, then measures them. Needs root.

    python -m benchmarks.planning.prediction --seed 3 FILE

All predictions are written to the file before the first scheme runs. The command then
measures what the file lacks, and prints the errors. No draw is dropped. The cost model
was developed on seeds 0 to 2, so only later seeds test it. In
`benchmarks/results/prediction.jsonl`, the predictions are newer than the timings:
`predict` made them from the stored machine.

The predictions are told that four hosts share two cores, and what the threads cost that
delay the frames. Those threads limit all hosts together to 40 Mbit/s.
"""

import argparse
import dataclasses
import json
import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from benchmarks.planning.prediction.draws import Draw, draw_schemes
from benchmarks.planning.prediction.report import SLOWDOWNS, format_report
from benchmarks.planning.prediction.timing import (
    CORES,
    RELAY_BYTE_SECONDS,
    RELAY_SECONDS,
    share_cores,
    time_scheme,
)
from benchmarks.planning.prediction.witness import watch_cores
from benchmarks.thin_links.frontier import footing
from diamond.compiler.cost.machine import Machine
from diamond.compiler.cost.step_time import StepTime, estimate_step_time
from diamond.compiler.plan import Plan
from diamond.compiler.program.estimation.estimates import add_work
from diamond.dsl.load import load_text
from diamond.runtime.assembly.estimates import probes
from diamond.runtime.assembly.session import open_session

Record = dict[str, Any]


def main() -> None:
    """Goes on from what the file holds."""
    parser = argparse.ArgumentParser("python -m benchmarks.planning.prediction")
    parser.add_argument("file", type=Path, help="of predictions and measurements")
    parser.add_argument("--seed", type=int, default=3, help="if the file is new")
    parser.add_argument("--schemes", type=int, default=10, help="if the file is new")
    parser.add_argument("--at-most", type=int, help="schemes to measure this time")
    arguments = parser.parse_args()
    file = arguments.file
    if not file.exists():
        _append(file, _predict_all(arguments.seed, arguments.schemes))
    records = _read(file)
    done = {r["timed"] for r in records if "timed" in r}
    todo = [r for r in records if "scheme" in r and r["scheme"] not in done]
    for record in todo[: arguments.at_most]:
        timings = time_scheme(record["text"], record["rates"], record["latency"])
        rows = [timing._asdict() for timing in timings]
        _append(file, [{"timed": record["scheme"], "timings": rows}])
    print(format_report(_read(file)))


def _predict_all(seed: int, count: int) -> Iterator[Record]:
    footing.take(0)  # A host has one core.
    with watch_cores(CORES[:1]) as witness:
        machine = probes.measure_machine("fp32")
        now = time.monotonic()
        speed = witness(now - probes.SECONDS, now)
    os.sched_setaffinity(0, CORES)
    yield {"seed": seed, "machine": dataclasses.asdict(machine), "witness": speed}
    for index, draw in enumerate(draw_schemes(seed, count)):
        yield {"scheme": index, **draw._asdict(), "predictions": predict(draw, machine)}


def predict(draw: Draw, machine: Machine) -> list[Record]:
    """Returns for each rate the step's parts, and its time at each of `SLOWDOWNS`."""
    session = open_session(load_text(draw.text)[0], Path(), engine=None)
    plan = add_work(session.plan, session.task, session.data.example_shapes())
    [axis] = plan.axes
    machine = share_cores(machine, axis.size)
    predictions, latency = [], draw.latency + RELAY_SECONDS
    for rate in draw.rates:
        link = dataclasses.replace(axis, bandwidth=rate, latency=latency)
        linked = dataclasses.replace(plan, axes=(link,))
        slowed = [_predict_step(linked, machine, x).seconds for x in SLOWDOWNS]
        step = _predict_step(linked, machine, 1.0)
        predictions.append(step._asdict() | {"slowed": slowed})
    return predictions


def _predict_step(plan: Plan, machine: Machine, slowdown: float) -> StepTime:
    """Adds the test bed's relay to the work of a core, which idle time can absorb."""
    step = estimate_step_time(plan, _slow(machine, slowdown))
    relaying = sum(plan.wire_bytes().values()) * machine.num_hosts * RELAY_BYTE_SECONDS
    busy = step.compute + sum(step.coding.values()) + relaying * slowdown
    return step._replace(seconds=max(step.seconds, busy))


def _slow(machine: Machine, factor: float) -> Machine:
    return dataclasses.replace(
        machine,
        product_flops=machine.product_flops / factor,
        bandwidth=machine.bandwidth / factor,
        coding_rate=machine.coding_rate / factor,
        step_seconds=machine.step_seconds * factor,
    )


def _read(file: Path) -> list[Record]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def _append(file: Path, records: Iterable[Record]) -> None:
    """Writes all records or none, with five digits of each float."""
    rounded = json.loads(
        json.dumps(list(records)), parse_float=lambda text: float(f"{float(text):.5g}")
    )
    with file.open("a") as output:
        output.write("".join(f"{json.dumps(record)}\n" for record in rounded))


if __name__ == "__main__":
    main()
