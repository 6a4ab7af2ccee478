"""What was measured, as JSON lines, so that the contest can go on after a stop."""

import math
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common.paths import RESULTS
from benchmarks.thin_links.frontier.clock import Run
from benchmarks.thin_links.frontier.contenders import (
    CODEC,
    RULE,
    TARGET,
    Contender,
    Setting,
    Trial,
)
from diamond.runtime.tools.comparison.curves import Point, count_steps_to
from diamond.runtime.tools.comparison.journal import Journal

FILE = RESULTS / "frontier.jsonl"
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


class Choice(NamedTuple):
    """The planner's rule and codec, and its factor on the steps without them."""

    rule: str
    codec: str
    factor: float

    @property
    def setting(self) -> Setting:
        """The choice as a setting of a contender."""
        overrides = f"{RULE}={self.rule}", f"{CODEC}={self.codec}"
        return Setting(f"{self.rule}, {self.codec}", overrides)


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

    def get_choice(self, contender: Contender, batch: int) -> Choice | None:
        """Returns the planner's choice without a limit, or None if it was not asked."""
        choice = self._journal.get(("plan", contender.name, batch))
        return None if choice is None else Choice(*choice)

    def put_choice(self, contender: Contender, batch: int, choice: Choice) -> None:
        """Keeps the planner's choice for the link without a limit."""
        self._journal.put(("plan", contender.name, batch), choice)

    def get_pace(
        self, contender: Contender, batch: int, setting: Setting, rate: str | None
    ) -> tuple[float, float] | None:
        """Returns the seconds and the bytes of a step, or None if not measured."""
        pace = self._journal.get(("pace", contender.name, batch, setting.name, rate))
        return None if pace is None else (pace[0], pace[1])

    def put_pace(
        self, trial: Trial, rate: str | None, seconds: float, sent: float
    ) -> None:
        """Keeps what a step takes, which holds for every optimizer's numbers."""
        key = "pace", trial.contender.name, trial.batch, trial.setting.name, rate
        self._journal.put(key, (round(seconds, 4), round(sent)))

    def get_clock(self, trial: Trial, rate: str | None) -> Run | None:
        """Returns a run by the clock, or None."""
        run = self._journal.get((*_name_trial("clock", trial), rate))
        return None if run is None else Run(*run)

    def put_clock(self, trial: Trial, rate: str | None, run: Run) -> None:
        """Keeps a run by the clock."""
        rounded = round(run.steps, 1), round(run.seconds, 2), run.is_reached
        self._journal.put((*_name_trial("clock", trial), rate), rounded)


def _name_trial(kind: str, trial: Trial) -> tuple[Any, ...]:
    contender, batch, setting, *numbers = trial
    return kind, contender.name, batch, setting.name, *numbers
