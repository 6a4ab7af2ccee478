"""The trials that every contender gets, and which of them wins at a rate.

Tuning has three trials with the first seed: the first setting at a learning rate and
at twice that, then the other setting at the better rate. A contender with one setting
goes on by another factor of two instead. Whatever is fastest at some rate of the links
is then trained with the other seeds.
"""

import json
import math
import subprocess
import sys
from collections.abc import Iterator

from benchmarks.frontier.contenders import (
    RATES,
    SEEDS,
    TARGET,
    Contender,
    Trial,
    make_first_trial,
)
from benchmarks.frontier.results import Outcome, Points, Results


def iter_tuning(contender: Contender, batch: int, results: Results) -> Iterator[Trial]:
    """Yields the trials of tuning, as far as the outcomes so far decide them."""
    low = make_first_trial(contender, batch)
    high = low._replace(lr=2 * low.lr)
    yield from (low, high)
    at_low, at_high = results.get_outcome(low), results.get_outcome(high)
    if at_low is None or at_high is None:
        return
    best, factor = (high, 2) if at_high < at_low else (low, 1 / 2)
    _, *others = contender.settings[batch]
    yield (
        best._replace(setting=others[0])
        if others
        else best._replace(lr=best.lr * factor)
    )


def list_tuned(
    contender: Contender, batch: int, results: Results
) -> list[tuple[Trial, Outcome]]:
    """Returns the best trial of each setting that has run."""
    best: dict[str, tuple[Trial, Outcome]] = {}
    for trial in iter_tuning(contender, batch, results):
        outcome, name = results.get_outcome(trial), trial.setting.name
        if outcome is not None and (name not in best or outcome < best[name][1]):
            best[name] = trial, outcome
    return list(best.values())


def find_winner(
    contender: Contender, batch: int, rate: str | None, results: Results
) -> Trial | None:
    """Returns the tuned trial that takes the least time at a rate, if any was timed.

    A trial that gave up counts with the steps it took, so that its time is a lower
    bound, which is to the contender's advantage. One that diverged does not count.
    """
    times = {}
    tuned = list_tuned(contender, batch, results)
    for index, (trial, outcome) in enumerate(tuned):
        pace = results.get_pace(contender, batch, trial.setting, rate)
        if pace and math.isfinite(outcome.loss):
            times[index] = min(outcome.steps, outcome.last_step) * pace[0]
    return tuned[min(times, key=times.__getitem__)][0] if times else None


def iter_repeats(contender: Contender, batch: int, results: Results) -> Iterator[Trial]:
    """Yields other seeds of the trials that reach the target and win at a rate."""
    winners = [find_winner(contender, batch, rate, results) for rate in RATES]
    for trial, outcome in list_tuned(contender, batch, results):
        if trial in winners and math.isfinite(outcome.steps):
            yield from (trial._replace(seed=seed) for seed in SEEDS[1:])


def run_trial(trial: Trial, core: int) -> Points:
    """Trains in a process of its own on one core, and returns its held-out losses.

    Raises:
        subprocess.CalledProcessError: If the training fails.
    """
    method = trial.contender.method
    command = ["taskset", "-c", str(core), sys.executable]
    command += ["-m", "benchmarks.frontier.curves", f"--to={TARGET}"]
    command += [f"--method={method}"] if method else []
    command += [f"--set={override}" for override in trial.overrides]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout
    return [(step, loss) for step, loss in map(json.loads, output.splitlines())]
