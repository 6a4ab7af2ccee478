"""The trials that every contender gets, and which of them wins at a rate.

Tuning has seven trials with one seed. After the first, each changes one thing in the
best so far: the learning rate, twice the momentum, the learning rate again, the outer
rate, and the exchange. One that lacks an outer rate or a second exchange tries another
learning rate instead.
"""

import json
import math
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from benchmarks.thin_links.frontier.contenders import (
    BATCHES,
    CONTENDERS,
    FIRST_OUTER_LR,
    FRESH_SEEDS,
    MOMENTA,
    TARGET,
    Contender,
    Trial,
    make_first_trial,
)
from benchmarks.thin_links.frontier.results import Outcome, Points, Results


def iter_tuning(contender: Contender, batch: int, results: Results) -> Iterator[Trial]:
    """Yields the trials of tuning, as far as the outcomes so far decide them."""
    best = make_first_trial(contender, batch)
    yield best
    for change in _list_changes(contender, batch):
        if (record := results.get_outcome(best)) is None:
            return
        yield (trial := change(best))
        if (outcome := results.get_outcome(trial)) is None:
            return
        best = trial if outcome < record else best


def _list_changes(contender: Contender, batch: int) -> list[Callable[[Trial], Trial]]:
    def scale(name: str, factor: float) -> Callable[[Trial], Trial]:
        return lambda x: x._replace(**{name: round(factor * getattr(x, name), 8)})

    _, *momenta = MOMENTA[contender.optimizer]
    _, *others = contender.settings[batch]
    has_outer = contender.method in FIRST_OUTER_LR
    return [
        scale("lr", 2),
        *(partial(Trial._replace, momentum=each) for each in momenta),
        scale("lr", 1.5),
        scale("outer_lr", 1.25) if has_outer else scale("lr", 0.75),
        partial(Trial._replace, setting=others[0]) if others else scale("lr", 1.25),
    ]


def list_tuned(
    contender: Contender, batch: int, results: Results
) -> list[tuple[Trial, Outcome]]:
    """Returns the best trial of each setting, or nothing until all trials have run."""
    best: dict[str, tuple[Trial, Outcome]] = {}
    for trial in iter_tuning(contender, batch, results):
        outcome, name = results.get_outcome(trial), trial.setting.name
        if outcome is None:
            return []
        if name not in best or outcome < best[name][1]:
            best[name] = trial, outcome
    return list(best.values())


def find_synchronous(ours: Contender) -> Contender:
    """Returns PyTorch's DDP with the optimizer of one of Diamond's contenders."""
    [ddp] = [
        c for c in CONTENDERS if (c.method, c.optimizer) == ("ddp", ours.optimizer)
    ]
    return ddp


def list_planned(
    ours: Contender, batch: int, results: Results
) -> list[tuple[Trial, Outcome]]:
    """Returns the trial of the planner's choice, or nothing if it was not asked.

    That trial is not tuned. It takes the rate and the momentum of the tuned DDP, and is
    expected to need DDP's steps times the planner's factor. Only the clock tests that.
    """
    if (choice := results.get_choice(ours, batch)) is None:
        return []
    return [
        (
            trial._replace(contender=ours, setting=choice.setting),
            Outcome(choice.factor * steps, loss, math.ceil(choice.factor * last_step)),
        )
        for trial, (steps, loss, last_step) in list_tuned(
            find_synchronous(ours), batch, results
        )
    ]


class Time(NamedTuple):
    """A trial's steps times its step time. `is_bound` if it gave up after those."""

    trial: Trial
    steps: float
    seconds: float
    is_bound: bool


def find_winner(
    contender: Contender, batch: int, rate: str | None, results: Results
) -> Time | None:
    """Returns the tuned trial that takes the least time at a rate, if any was timed.

    A trial that gave up counts with the steps it took, so that its time is a lower
    bound, which is to the contender's advantage. One that diverged does not count.
    Without a limit, the planner's choice takes the place of Diamond's tuned trials.
    """
    times = []
    planned = list_planned(contender, batch, results) if rate is None else []
    for trial, outcome in planned or list_tuned(contender, batch, results):
        pace = results.get_pace(contender, batch, trial.setting, rate)
        if pace and math.isfinite(outcome.loss):
            steps = min(outcome.steps, outcome.last_step)
            times.append(Time(trial, steps, steps * pace[0], steps < outcome.steps))
    return min(times, key=lambda time: time.seconds, default=None)


def find_pair(
    ours: Contender, batch: int, rate: str | None, results: Results
) -> tuple[Time, Time] | None:
    """Returns Diamond's winner and the best rival's with its optimizer.

    It is None unless all of them were measured, and Diamond reached the target.
    """
    own = find_winner(ours, batch, rate, results)
    rivals = [c for c in CONTENDERS if c.method and c.optimizer == ours.optimizer]
    times = [t for c in rivals if (t := find_winner(c, batch, rate, results))]
    if own is None or own.is_bound or len(times) < len(rivals):
        return None
    return own, min(times, key=lambda time: time.seconds)


def iter_repeats(contender: Contender, batch: int, results: Results) -> Iterator[Trial]:
    """Yields tuned synchronous training with the seeds that are run by the clock."""
    if contender.method == "ddp" and batch == BATCHES[0]:
        for trial, _ in list_tuned(contender, batch, results):
            yield from (trial._replace(seed=seed) for seed in FRESH_SEEDS)


def run_trial(trial: Trial, core: int) -> Points:
    """Trains in a process of its own on one core, and returns its held-out losses.

    Raises:
        subprocess.CalledProcessError: If the training fails.
    """
    method = trial.contender.method
    command = ["taskset", "-c", str(core), sys.executable]
    command += ["-m", "benchmarks.thin_links.frontier.curves", f"--to={TARGET}"]
    command += [f"--method={method}"] if method else []
    command += [f"--set={override}" for override in trial.overrides]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout
    return [(step, loss) for step, loss in map(json.loads, output.splitlines())]
