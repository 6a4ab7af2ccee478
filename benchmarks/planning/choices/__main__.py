"""Asks the planner in drawn situations, then trains its choice and the rivals.

    python -m benchmarks.planning.choices calibrate --seed 7  # on an idle machine
    python -m benchmarks.planning.choices predict --seed 7
    python -m benchmarks.planning.choices train --seed 7      # steps to the loss
    python -m benchmarks.planning.choices time --seed 7       # idle, and as root
    python -m benchmarks.planning.choices report --seed 7

Results are kept in `benchmarks/results/choices.jsonl`, and what is there is not
measured again, so each stage goes on after a kill. The seed draws the links. The steps
to the loss do not depend on a link, so all seeds share them.

The tasks are a transformer with AdamW and one with Muon on two hosts, and a convnet on
four. On thin links the choice meets the runner-up and six fixed rivals, which train to
the loss of synchronous training on the reference engine. On 20 fast links, the planner
is held to `synchronous`, and chooses only the codec. Its rivals there are `none`,
`cast`, `int8` and `int4`. The report has the choice's time over that of the best
candidate, which may be the choice itself.
"""

import argparse
import itertools
import math
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from pathlib import Path

from benchmarks.planning.choices import situations
from benchmarks.planning.choices.report import (
    FILE,
    SEEDS,
    format_report,
    list_situations,
)
from benchmarks.planning.choices.rotation import time_in_turns
from benchmarks.planning.prediction.timing import CORES
from diamond.compiler.cost.machine import Machine
from diamond.dsl.load import load_text
from diamond.runtime.tools.autoconfig import step_ratio
from diamond.runtime.tools.comparison.journal import Journal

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
    parser.add_argument("--seed", type=int, required=True, help="of the links")
    parser.add_argument("--links", choices=DRAWS, help="by default, both kinds")
    parser.add_argument("--file", type=Path, default=FILE, help="of the results")
    arguments = parser.parse_args()
    results, seed = Journal([arguments.file], print), arguments.seed
    if arguments.stage == "calibrate":
        _calibrate(results, seed)
        return
    for kind in [arguments.links] if arguments.links else DRAWS:
        if arguments.stage == "predict":
            if not results.get(("machines", seed)):
                parser.error(f"run `calibrate --seed {seed}` first")
            _predict(results, kind, seed)
        elif not list_situations(results, kind, seed):
            parser.error(f"run `predict --seed {seed} --links {kind}` first")
        elif arguments.stage == "train":
            _train(results, kind, seed)
        elif arguments.stage == "time":
            _time(results, kind, seed)
        else:
            print(format_report(results, kind, seed))


def _calibrate(results: Journal, seed: int) -> None:
    if results.get(("machines", seed)):
        return
    # A host has one core, and the other hosts keep the rest busy. Cores slow each
    # other, so all of them are timed at once.
    context = multiprocessing.get_context("spawn")
    ranks = range(min(len(CORES), max(x.hosts for x in situations.TASKS.values())))
    with ProcessPoolExecutor(len(ranks), context) as pool:
        first, *_ = pool.map(situations.measure_host, ranks)
    results.put(("machines", seed), first)


def _predict(results: Journal, kind: str, seed: int) -> None:
    speeds = results.get(("machines", seed))
    machines = {task: Machine(**each) for task, each in speeds.items()}
    draw, count = DRAWS[kind]
    if not list_situations(results, kind, seed):
        results.put(("predicted", kind, seed), list(draw(seed, count, machines)))
        # The manual's figures are tested against the latest seed.
        results.put(("seed", kind), seed)


def _train(results: Journal, kind: str, link_seed: int) -> None:
    trials = {
        (situation.task, exchange): None
        for situation in list_situations(results, kind, link_seed)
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


def _time(results: Journal, kind: str, seed: int) -> None:
    for task in situations.TASKS:
        missing = {
            index: situation
            for index, situation in enumerate(list_situations(results, kind, seed))
            if situation.task == task
            and not results.get(("seconds", kind, seed, index))
        }
        # TCP is slow to find a faster rate.
        order = sorted(missing, key=lambda index: -missing[index].rate)
        timings = time_in_turns([missing[index] for index in order]) if order else ()
        for index, seconds in zip(order, timings, strict=True):
            results.put(("seconds", kind, seed, index), [round(x, 5) for x in seconds])
            print(kind, task, missing[index].rate, *seconds, flush=True)


if __name__ == "__main__":
    main()
