"""Keeps the contest's measurements, and derives each contender's choices from them."""

import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.common.not_measured import NotMeasuredError
from benchmarks.common.paths import RESULTS
from benchmarks.thin_links.frontier.contenders import TARGET
from benchmarks.thin_links.stage_contest.trials import (
    MAX_STEPS,
    ORDERS,
    Run,
    Schedule,
    Trial,
    choose_schedule,
    tune,
)
from diamond.runtime.comparison.curves import count_steps_to
from diamond.runtime.comparison.journal import Journal, Key

JOURNAL = RESULTS / "stage_contest.jsonl"


class Results:
    """A journal, and the functions that may fill its gaps.

    Args:
        path: The journal.
        **measurers: By the kind of result: `curve` returns a trial's held-out losses
            within a number of steps. Given a trial, a schedule and a rate, `pace`
            returns the seconds of a step, `estimate` the prediction of `explain`, and
            `clock` a whole run.
    """

    def __init__(self, path: Path, **measurers: Callable[..., Any]) -> None:
        self._journal = Journal([path], print, needs_header=False)
        self._measurers = measurers

    def count_steps(self, trial: Trial, limit: float = math.inf) -> float:
        """Returns the steps to the target, or infinity if they exceed `limit`."""
        num_steps = math.ceil(min(limit, MAX_STEPS))
        return count_steps_to(TARGET, self.recall("curve", trial, num_steps))

    def time_step(self, trial: Trial, schedule: Schedule, rate: str) -> float:
        """Returns a rival's measured step, or Diamond's as `explain` predicts it."""
        # Only the width matters, so trials that differ otherwise share a result.
        trial = Trial(trial.contender, trial.narrow)
        if trial.contender == "diamond":
            return self.recall("estimate", trial, schedule, rate)[0]
        return self.recall("pace", trial, schedule, rate)

    def find_entry(self, contender: str, rate: str) -> tuple[Trial, Schedule]:
        """Returns the width, and then the schedule, that promise the shortest run."""
        # PyTorch takes minutes to compile each size of a microbatch, so its schedules
        # are compared without that.
        firsts = [Schedule(8, order, is_compiled=False) for order in ORDERS]
        firsts = [Schedule(8)] if contender == "diamond" else firsts
        trial, _ = min(
            tune(contender, self.count_steps),
            key=lambda pair: pair[1] * self.time_step(pair[0], firsts[0], rate),
        )
        time_step = partial(self.time_step, trial, rate=rate)
        schedules = (choose_schedule(first, time_step) for first in firsts)
        return trial, min(schedules, key=time_step)

    def find_run(self, contender: str, rate: str, seed: int) -> Run:
        """Returns a run by the clock, or for the plain pipeline steps times pace."""
        trial, schedule = self.find_entry(contender, rate)
        trial = trial._replace(seed=seed)
        if contender == "plain":
            steps = self.count_steps(trial)
            return Run(steps, steps * self.time_step(trial, schedule, rate), [])
        compiled = schedule._replace(is_compiled=True)
        return Run(*self.recall("clock", trial, compiled, rate))

    def recall(self, kind: str, *arguments: Any) -> Any:
        """Returns a result from the journal, after measuring it if need be."""
        parts = (x if isinstance(x, tuple) else (x,) for x in arguments)
        key: Key = (kind, *(x for part in parts for x in part))
        if (value := self._journal.get(key)) is None:
            if (measure := self._measurers.get(kind)) is None:
                raise NotMeasuredError(" ".join(map(str, key)))
            self._journal.put(key, value := measure(*arguments))
            print(*key, value, flush=True)
        return value
