"""Defines a *trial* of a hyperparameter search, and its form in JSON.

A trial is one training run, with one value for each setting in the `vary` block of a
`.diamond` file. The search stores its trials in a file, the *journal*, to resume.
"""

import contextlib
import math
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any, get_args

from diamond.dsl.syntax.tree_builder import parse_number
from diamond.dsl.vocabulary.base.units import QUANTITY_BY_UNIT, UNITS
from diamond.runtime.core.training.trial import Status


@dataclass
class Trial:
    """What the journal keeps of a trial.

    Attributes:
        number: Its position in the search, from 1.
        values: The value of each varied setting by its path, as `--set` takes it.
        status: `paused` until it has ended, and `failed` if it could not be trained.
        step: The latest step at which it was evaluated.
        value: The held-out metric at that step, or None if unknown or not finite.
        points: The metric at each of its regular evaluations, by step.
        seconds: All the time that it took.
        reason: Why it failed or diverged.
    """

    number: int
    values: dict[str, str]
    status: Status = "paused"
    step: int = 0
    value: float | None = None
    points: dict[int, float] = field(default_factory=dict)
    seconds: float = 0.0
    reason: str | None = None

    @property
    def overrides(self) -> tuple[str, ...]:
        """Its values as arguments of `--set`. A term comes before its arguments."""
        paths = sorted(self.values, key=lambda path: path.count("."))
        return tuple(f"{path}={self.values[path]}" for path in paths)

    @property
    def numbers(self) -> dict[str, float]:
        """Those of its values that are numbers, in base units: `5 %` is 0.05."""
        numbers = {}
        for path, text in self.values.items():
            digits, _, unit = text.partition(" ")
            with contextlib.suppress(ValueError, KeyError):  # It may be no number.
                number = parse_number(digits)
                factor = UNITS[QUANTITY_BY_UNIT[unit]][unit] if unit else 1
                exact = Fraction(str(number)) * factor
                numbers[path] = number if factor == 1 else float(exact)
        return numbers

    def to_json(self) -> dict[str, Any]:
        """Returns the trial in the form that the journal stores."""
        return {**vars(self), "points": sorted(self.points.items())}


def read_trial(data: Any, paths: set[str]) -> Trial | None:
    """Inverts `Trial.to_json`, or returns None if `data` is missing or damaged."""
    try:
        points = {int(step): float(value) for step, value in data["points"]}
        trial = Trial(**{**data, "points": points})
        trial.seconds, trial.step = float(trial.seconds), int(trial.step)
        lacks_value = trial.value is None and trial.status != "finished"
        is_whole = (
            trial.values.keys() == paths
            and all(isinstance(text, str) for text in trial.values.values())
            and trial.status in get_args(Status)
            and (lacks_value or math.isfinite(data["value"]))
        )
    except TypeError, ValueError, KeyError, AttributeError, OverflowError:
        return None
    return trial if is_whole else None
