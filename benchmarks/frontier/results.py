"""What was measured, as JSON lines, so that the contest can go on after a stop."""

import json
import math
import threading
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.frontier.contenders import TARGET, Contender, Setting, Trial

FILE = Path(__file__).parents[2] / "docs" / "frontier.jsonl"
Points = list[tuple[int, float]]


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
        self._path, self._lock = path, threading.Lock()
        lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
        self._values = {tuple(row[:-1]): row[-1] for row in map(json.loads, lines)}

    def get_outcome(self, trial: Trial) -> Outcome | None:
        """Returns how a trial ended, or None if it has not run."""
        points = self._values.get(_name_trial("curve", trial))
        if points is None:
            return None
        last_step, loss = points[-1]
        steps = count_steps_to(TARGET, points)
        return Outcome(steps, loss if math.isfinite(loss) else math.inf, last_step)

    def put_curve(self, trial: Trial, points: Points) -> None:
        """Keeps the held-out losses of a trial."""
        self._put(_name_trial("curve", trial), [(s, round(x, 4)) for s, x in points])

    def get_pace(
        self, contender: Contender, batch: int, setting: Setting, rate: str | None
    ) -> tuple[float, float] | None:
        """Returns the seconds and the bytes of a step, or None if not measured."""
        pace = self._values.get(("pace", contender.name, batch, setting.name, rate))
        return None if pace is None else (pace[0], pace[1])

    def put_pace(
        self, trial: Trial, rate: str | None, seconds: float, sent: float
    ) -> None:
        """Keeps what a step takes, which holds for every rate of learning and seed."""
        key = "pace", trial.contender.name, trial.batch, trial.setting.name, rate
        self._put(key, (round(seconds, 4), round(sent)))

    def get_clock(self, trial: Trial, rate: str | None) -> tuple[float, float] | None:
        """Returns the seconds and the last loss of a run by the clock, or None."""
        run = self._values.get((*_name_trial("clock", trial), rate))
        return None if run is None else (run[0], run[1])

    def put_clock(
        self, trial: Trial, rate: str | None, seconds: float, loss: float
    ) -> None:
        """Keeps a run from its first step to the step of the target."""
        self._put(
            (*_name_trial("clock", trial), rate), (round(seconds, 2), round(loss, 4))
        )

    def _put(self, key: tuple[Any, ...], value: Any) -> None:
        with self._lock, self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps([*key, value]) + "\n")
            self._values[key] = value


def _name_trial(kind: str, trial: Trial) -> tuple[Any, ...]:
    contender, batch, setting, lr, seed = trial
    return kind, contender.name, batch, setting.name, lr, seed


def count_steps_to(target: float, points: Points) -> float:
    """Returns the steps after which a loss is first reached, or infinity.

    Example:
        >>> count_steps_to(2.5, [(10, 3.0), (20, 2.0)])
        15.0
    """
    for index, (step, loss) in enumerate(points):
        if loss <= target:
            if index == 0:
                return float(step)
            done, last = points[index - 1]
            return done + (step - done) * (last - target) / (last - loss)
    return math.inf
