"""Keeps the contest's measurements, and derives each contender's choices from them."""

import contextlib
import fcntl
import math
import tempfile
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.common.not_measured import NotMeasuredError
from benchmarks.common.paths import RESULTS
from benchmarks.thin_links.stage_contest.trials import (
    CONTENDERS,
    FIRST_TARGET,
    LEARNING_RATES,
    MAX_STEPS,
    TUNING_STEPS,
    Pace,
    Run,
    Schedule,
    Trial,
)
from diamond.runtime.tools.comparison.curves import Point, count_steps_to
from diamond.runtime.tools.comparison.journal import Journal, Key

JOURNAL = RESULTS / "stage_contest.jsonl"


class Results:
    """A journal, and the functions that may fill its gaps.

    Args:
        path: The journal.
        **measurers: By the kind of result: `curve` is like `curves.train`, `bytes` like
            `curves.count_bytes`, `paces` like `timing.measure_paces`, and `clock` like
            `timing.clock_run`.
    """

    def __init__(self, path: Path, **measurers: Callable[..., Any]) -> None:
        self._journal = Journal([path], print, needs_header=False)
        self._path = path.resolve()
        self._measurers = measurers

    def tune(self, trial: Trial) -> Trial:
        """Returns the trial with the rate that was best for its model on bytes."""

        def find_loss(num_steps: int, lr: float) -> float:
            short = Trial(trial.model, trial.optimizer, lr=lr)
            loss = self.recall("curve", short, num_steps, None)[-1][1]
            return loss if math.isfinite(loss) else math.inf

        rates = list(LEARNING_RATES[trial.optimizer])
        for num_steps in TUNING_STEPS[trial.optimizer]:
            rates.remove(max(rates, key=partial(find_loss, num_steps)))
        [best] = rates
        return trial._replace(lr=best)

    def find_curve(self, trial: Trial) -> list[Point]:
        """Returns the losses of the tuned trial, as far as the report needs them."""
        trial = self.tune(trial)
        last = trial.last_target
        if trial.model == "plain":
            return self.recall("curve", trial, last, None)
        target = None if trial.model == "lone" else self.find_target(trial, last)
        return self.recall("curve", trial, MAX_STEPS, target)

    def find_target(self, trial: Trial, step: int = FIRST_TARGET) -> float:
        """Returns the plain model's loss at a step, on the trial's seed."""
        return dict(self.find_curve(trial._replace(model="plain")))[step]

    def count_steps(self, trial: Trial, step: int = FIRST_TARGET) -> float:
        """Returns the steps to the plain model's loss at `step`, or infinity."""
        return count_steps_to(self.find_target(trial, step), self.find_curve(trial))

    def find_pace(self, name: str, schedule: Schedule, rate: str) -> Pace:
        """Returns a contender's step, which depends on no seed and no learning rate."""
        trial = Trial(CONTENDERS[name].model)
        return Pace(*self.recall("paces", trial, schedule)[rate])

    def choose_schedule(self, name: str, rate: str) -> Schedule:
        """Returns the schedule with which a contender's step is shortest."""

        def time_step(schedule: Schedule) -> float:
            return self.find_pace(name, schedule, rate).seconds

        best = min(CONTENDERS[name].schedules, key=time_step)
        # PyTorch takes minutes to compile each size of a microbatch, so only a winner
        # is compiled. The plain pipeline is not, because its links set its pace.
        if name == "subspace":
            return min(best, best._replace(is_compiled=True), key=time_step)
        return best

    def predict_run(self, name: str, rate: str, seed: int) -> Run:
        """Returns the counted steps to the first target, and those times the pace."""
        steps = self.count_steps(Trial(CONTENDERS[name].model, seed=seed))
        pace = self.find_pace(name, self.choose_schedule(name, rate), rate)
        return Run(steps, steps * pace.seconds)

    def find_run(self, name: str, rate: str, seed: int) -> Run:
        """Returns a whole run to the first target, by the clock."""
        trial = self.tune(Trial(CONTENDERS[name].model, seed=seed))
        schedule = self.choose_schedule(name, rate)
        target = self.find_target(trial)
        return Run(*self.recall("clock", trial, schedule, rate, target))

    def recall(self, kind: str, *arguments: Any) -> Any:
        """Returns a result from the journal, after measuring it if need be."""
        parts = (x if isinstance(x, tuple) else (x,) for x in arguments)
        key: Key = (kind, *(x for part in parts for x in part))
        if (value := self._journal.get(key)) is not None:
            return value
        if (measure := self._measurers.get(kind)) is None:
            raise NotMeasuredError(" ".join(map(str, key)))
        with _reserve((str(self._path), *key)):
            if (value := self._journal.get(key)) is None:
                self._journal.put(key, value := measure(*arguments))
                print(*key, value, flush=True)
        return value


@contextlib.contextmanager
def _reserve(key: Key) -> Iterator[None]:
    """Waits while another process measures this key, so that nothing runs twice."""
    with Path(tempfile.gettempdir(), "stage_contest.lock").open("a") as file:
        # Each key locks a byte of its own, which may lie beyond the file's end.
        fcntl.lockf(file, fcntl.LOCK_EX, 1, zlib.crc32(repr(key).encode()))
        yield
