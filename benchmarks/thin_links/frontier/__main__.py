"""The frontier: time to one held-out loss against the bandwidth of the links.

Run `python -m benchmarks.thin_links.frontier COMMAND` with each of these in turn:

    tune [CONTENDER ...]    # steps to the loss
    plan [CONTENDER ...]    # the scheme without a limit
    paces [CONTENDER ...]   # step times; needs root
    repeat                  # synchronous, fresh seeds
    clock [CONTENDER ...]   # beside its rival; needs root
    slowdown                # by a thin link; needs root
    report                  # the tables

Results are kept in `benchmarks/results/frontier.jsonl`, and what is there is not
measured again: delete its lines to measure anew. The stages that time need a quiet
machine.

The task is a byte-level transformer on the source of Python's standard library, at a
constant rate after a warm-up. What is judged is a moving average of the first host's
own parameters, so that no schedule has to fit a step count that is not known yet, and
judging needs no exchange. Steps are counted without a network. Step times come from
four namespaces, two on each core, over whole periods. `same_model` checks that the
rivals in PyTorch compute what Diamond's equivalent schemes do.
"""

import argparse
import functools
import itertools
import math
import os
import queue
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from benchmarks.thin_links.frontier import tuning
from benchmarks.thin_links.frontier.contenders import (
    BATCHES,
    BY_NAME,
    CLOCKED_SEEDS,
    CONTENDERS,
    FRESH_SEEDS,
    RATES,
    Contender,
    Trial,
    make_first_trial,
)
from benchmarks.thin_links.frontier.meter import watch_machine
from benchmarks.thin_links.frontier.paces import (
    clock_run,
    measure_paces,
    measure_slowdown,
)
from benchmarks.thin_links.frontier.planned import ask_planner, measure_host
from benchmarks.thin_links.frontier.report import format_tables
from benchmarks.thin_links.frontier.results import Results

Entries = Sequence[tuple[Contender, int]]
BY_RATE = {rate or "unlimited": rate for rate in RATES}
# A run by the clock has so many times the steps that its tuning took.
MARGIN = 1.2
DISTURBED = "not kept, since a hypervisor took the cores: repeat the command"


def main() -> None:
    """Measures or reports."""
    arguments, results = _parse_arguments(), Results()
    # Runs end at the target, so it does not matter how their last step would fall.
    # Tuning begins with the usual momentum, although Diamond warns of it.
    warnings.filterwarnings("ignore", "D063|D212")
    os.environ["PYTHONWARNINGS"] = "ignore:D063,ignore:D212"
    contenders = [BY_NAME[name] for name in arguments.contenders] or CONTENDERS
    entries = [(each, batch) for batch in arguments.batch for each in contenders]
    rates = [rate for name, rate in BY_RATE.items() if name in arguments.rate]
    match arguments.what:
        case "tune":
            _train(entries, tuning.iter_tuning, results)
        case "plan":
            _ask_planner(entries, results)
        case "paces":
            _time_steps(entries, rates, results)
        case "repeat":
            _train(entries, tuning.iter_repeats, results)
        case "clock":
            _time_runs(entries, rates, results)
        case "slowdown":
            _compare_steps(entries, rates, results)
        case "report":
            print(format_tables(results))


def _train(
    entries: Entries,
    iter_trials: Callable[[Contender, int, Results], Iterator[Trial]],
    results: Results,
) -> None:
    """Runs the missing trials, one contender on each core."""
    cores: queue.SimpleQueue[int] = queue.SimpleQueue()
    for core in os.sched_getaffinity(0):
        cores.put(core)

    def train(entry: tuple[Contender, int]) -> None:
        core = cores.get()
        try:
            for trial in iter_trials(*entry, results):
                if results.get_outcome(trial) is None:
                    results.put_curve(trial, tuning.run_trial(trial, core))
                    _show(trial, results.get_outcome(trial))
        finally:
            cores.put(core)

    with ThreadPoolExecutor(cores.qsize()) as threads:
        list(threads.map(train, entries))


def _ask_planner(entries: Entries, results: Results) -> None:
    """Keeps the planner's choice without a limit, for each of Diamond's entries."""
    find_machine = functools.cache(measure_host)
    for ours, batch in entries:
        if ours.method or results.get_choice(ours, batch):
            continue
        ddp = tuning.find_synchronous(ours)
        for trial, outcome in tuning.list_tuned(ddp, batch, results):
            trial = trial._replace(contender=ours)
            choice = ask_planner(trial, outcome.last_step, find_machine())
            results.put_choice(ours, batch, choice)
            _show(trial, choice)


def _time_steps(
    entries: Entries, rates: Sequence[str | None], results: Results
) -> None:
    for contender, batch in entries:
        first = make_first_trial(contender, batch)
        planned = [x for x, _ in tuning.list_planned(contender, batch, results)]
        # The planner's choice has the link without a limit to itself, and no other.
        limited = [rate for rate in rates if rate or not planned]
        timed = [
            (first._replace(setting=x), limited) for x in contender.settings[batch]
        ]
        timed += [(trial, [None]) for trial in planned if None in rates]
        for trial, wanted in timed:
            missing = [r for r in wanted if not results.get_pace(*trial[:3], r)]
            if not missing:
                continue
            was_calm = watch_machine()
            for pace in measure_paces(trial.overrides, contender.method, missing):
                if is_kept := was_calm():
                    results.put_pace(trial, *pace)
                _show(trial, pace, "" if is_kept else DISTURBED)


def _time_runs(entries: Entries, rates: Sequence[str | None], results: Results) -> None:
    """Runs Diamond and its best rival in turns, since the cores drift."""
    for seed, (ours, batch), rate in itertools.product(FRESH_SEEDS, entries, rates):
        if ours.method or seed not in CLOCKED_SEEDS[batch]:
            continue
        pair = tuning.find_pair(ours, batch, rate, results)
        if pair is None:
            raise SystemExit(f"{ours.name} or a rival lacks `tune` or `paces`")
        for time in pair[:: -1 if seed % 2 else 1]:
            trial = time.trial._replace(seed=seed)
            if results.get_clock(trial, rate) is None:
                steps, was_calm = math.ceil(MARGIN * time.steps), watch_machine()
                run = clock_run(trial.overrides, trial.contender.method, rate, steps)
                if is_kept := was_calm():
                    results.put_clock(trial, rate, run)
                _show(trial, rate, run, "" if is_kept else DISTURBED)


def _compare_steps(
    entries: Entries, rates: Sequence[str | None], results: Results
) -> None:
    """Prints how much Diamond's best exchange for a link is slowed by that link."""
    for (ours, batch), rate in itertools.product(entries, rates):
        if ours.method or batch != BATCHES[0] or rate is None:
            continue
        best = tuning.find_winner(ours, batch, rate, results)
        if best is None:
            raise SystemExit(f"{ours.name} lacks `tune` or `paces`")
        was_calm = watch_machine()
        ratio = measure_slowdown(best.trial.overrides, rate)
        _show(best.trial, rate, ratio, "" if was_calm() else DISTURBED)


def _show(trial: Trial, *values: object) -> None:
    contender, batch, setting, *numbers = trial
    print(contender.name, batch, setting.name, *numbers, *values, flush=True)


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.thin_links.frontier",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    stages = "tune", "plan", "paces", "repeat", "clock", "slowdown", "report"
    parser.add_argument("what", choices=stages)
    parser.add_argument("contenders", nargs="*", choices=[*BY_NAME, []], metavar="NAME")
    parser.add_argument(
        "--batch",
        type=int,
        choices=BATCHES,
        nargs="+",
        default=BATCHES,
        help="sequences",
    )
    parser.add_argument(
        "--rate", choices=BY_RATE, nargs="+", default=[*BY_RATE], help="of the links"
    )
    return parser.parse_args()


if __name__ == "__main__":
    main()
