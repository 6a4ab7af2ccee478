"""Asks the planner in drawn situations, then trains its choice and the rivals.

    python -m benchmarks.planning.choices calibrate # the speeds of one core
    python -m benchmarks.planning.choices predict   # before any training or timing
    python -m benchmarks.planning.choices train     # steps to the loss
    python -m benchmarks.planning.choices time      # step times; needs root
    python -m benchmarks.planning.choices report

Results are kept in `benchmarks/results/choices.jsonl`, and what is there is not
measured again.

The tasks are a transformer with AdamW and one with Muon on two hosts, and a convnet on
four. On thin links the choice meets the runner-up and six fixed rivals, which train to
the loss of synchronous training on the reference engine. On 20 fast links, the planner
is held to `synchronous`, and chooses only the codec. It is right if no other of
`none`, `cast`, `int8` and `int4` reaches the loss sooner.
"""

import argparse
import dataclasses
import itertools
import math
from functools import cache
from pathlib import Path

from benchmarks.planning.choices import situations
from benchmarks.planning.choices.report import (
    FILE,
    SEEDS,
    format_tables,
    list_situations,
)
from benchmarks.planning.choices.rotation import time_in_turns
from benchmarks.thin_links.frontier import footing
from diamond.compiler.cost.machine import Machine
from diamond.dsl.load import load_text
from diamond.runtime.comparison.journal import Journal
from diamond.runtime.planning import step_ratio
from diamond.runtime.planning.probes import measure_machine

DRAWS = {
    "thin": (situations.draw_thin_links, 10),
    "fast": (situations.draw_fast_links, 20),
}


def main() -> None:
    """Runs one stage."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.planning.choices",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    stages = "calibrate", "predict", "train", "time", "report"
    parser.add_argument("stage", choices=stages)
    parser.add_argument("--seed", type=int, default=1, help="of the situations")
    arguments, results = parser.parse_args(), Journal([FILE], print)
    match arguments.stage:
        case "calibrate":
            footing.take(0)  # A host has one core.
            results.put(("machine",), dataclasses.asdict(measure_machine("fp32")))
        case "predict":
            _predict(results, arguments.seed)
        case "train":
            _train(results)
        case "time":
            _time(results)
        case "report":
            print(format_tables(results))


def _predict(results: Journal, seed: int) -> None:
    machine = Machine(**results.get(("machine",)))
    for kind, (draw, count) in DRAWS.items():
        if not list_situations(results, kind):
            results.put(("predicted", kind), list(draw(seed, count, machine)))


def _train(results: Journal) -> None:
    trials = {
        (situation.task, exchange): None
        for kind in DRAWS
        for situation in list_situations(results, kind)
        for exchange in situation.exchanges
    }
    for (task, exchange), seed in itertools.product(trials, SEEDS):
        key = ("steps", task, *exchange, seed)
        if results.get(key) is not None:
            continue
        ratio = 1.0
        if exchange != situations.RIVALS[0]:
            scheme, _ = load_text(situations.write_scheme(task, exchange))
            ratio = step_ratio.measure_ratio(
                scheme, Path(), seed, _find_goal(task, seed)
            )
        results.put(key, round(ratio, 3) if math.isfinite(ratio) else 0)
        print(*key, ratio, flush=True)


@cache
def _find_goal(task: str, seed: int) -> step_ratio.Goal:
    scheme, _ = load_text(situations.write_scheme(task, situations.RIVALS[0]))
    return step_ratio.find_goal(step_ratio.make_baseline(scheme), Path(), seed)


def _time(results: Journal) -> None:
    for kind, task in itertools.product(DRAWS, situations.TASKS):
        missing = {
            index: situation
            for index, situation in enumerate(list_situations(results, kind))
            if situation.task == task and not results.get(("seconds", kind, index))
        }
        # TCP is slow to find a faster rate.
        order = sorted(missing, key=lambda index: -missing[index].rate)
        timings = time_in_turns([missing[index] for index in order]) if order else ()
        for index, seconds in zip(order, timings, strict=True):
            results.put(("seconds", kind, index), [round(x, 5) for x in seconds])
            print(kind, task, missing[index].rate, *seconds, flush=True)


if __name__ == "__main__":
    main()
