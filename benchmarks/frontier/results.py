"""What was measured, as JSON lines, so that the contest can go on after a stop."""

import itertools
import math
import statistics
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.frontier.contenders import TARGET, Contender, Setting, Trial
from diamond.runtime.comparison.curves import Point, count_steps_to
from diamond.runtime.comparison.journal import Journal

FILE = Path(__file__).parents[2] / "docs" / "frontier.jsonl"
Points = list[Point]


class Outcome(NamedTuple):
    """How a trial ended. Better outcomes sort first.

    Attributes:
        steps: Steps to the target, or infinity if it was not reached.
        loss: The last held-out loss.
        last_step: Steps that were trained.
    """

    steps: float
    loss: float
    last_step: int


class Results:
    """The measurements so far. A later line replaces an earlier one of the same key."""

    def __init__(self, path: Path = FILE) -> None:
        self._journal = Journal([path], print, needs_header=False)

    def get_outcome(self, trial: Trial) -> Outcome | None:
        """Returns how a trial ended, or None if it has not run."""
        points = self._journal.get(_name_trial("curve", trial))
        if points is None:
            return None
        last_step, loss = points[-1]
        steps = count_steps_to(TARGET, points)
        return Outcome(steps, loss if math.isfinite(loss) else math.inf, last_step)

    def put_curve(self, trial: Trial, points: Points) -> None:
        """Keeps the held-out losses of a trial."""
        self._journal.put(
            _name_trial("curve", trial), [(s, round(x, 4)) for s, x in points]
        )

    def get_pace(
        self, contender: Contender, batch: int, setting: Setting, rate: str | None
    ) -> tuple[float, float] | None:
        """Returns the median seconds and bytes of a step, or None if not measured."""
        paces = self.list_paces(contender, batch, setting, rate)
        if not paces:
            return None
        seconds, sent = map(statistics.median, zip(*paces, strict=True))
        return seconds, sent

    def list_paces(
        self, contender: Contender, batch: int, setting: Setting, rate: str | None
    ) -> list[list[float]]:
        """Returns the seconds and the bytes of a step, for each time it was timed."""
        key = "pace", contender.name, batch, setting.name, rate
        found = (self._journal.get(_number(key, n)) for n in itertools.count())
        return list(itertools.takewhile(bool, found))

    def put_pace(
        self, trial: Trial, rate: str | None, seconds: float, sent: float
    ) -> None:
        """Adds what a step takes, which holds for every rate of learning and seed."""
        key = "pace", trial.contender.name, trial.batch, trial.setting.name, rate
        count = len(self.list_paces(*trial[:3], rate))
        self._journal.put(_number(key, count), (round(seconds, 4), round(sent)))

    def get_clock(self, trial: Trial, rate: str | None) -> tuple[float, float] | None:
        """Returns the seconds and the last loss of a run by the clock, or None."""
        run = self._journal.get((*_name_trial("clock", trial), rate))
        return None if run is None else (run[0], run[1])

    def put_clock(
        self, trial: Trial, rate: str | None, seconds: float, loss: float
    ) -> None:
        """Keeps a run from its first step to the step of the target."""
        self._journal.put(
            (*_name_trial("clock", trial), rate), (round(seconds, 2), round(loss, 4))
        )


def _number(key: tuple[Any, ...], index: int) -> tuple[Any, ...]:
    return (*key, index) if index else key


def _name_trial(kind: str, trial: Trial) -> tuple[Any, ...]:
    contender, batch, setting, lr, seed = trial
    return kind, contender.name, batch, setting.name, lr, seed
