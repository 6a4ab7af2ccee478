"""Defines what the planner minimizes, and the user's limits on time and money."""

import math
import re
from typing import Literal, NamedTuple

from diamond.compiler.cost.machine import Engine
from diamond.compiler.cost.money import RunCost
from diamond.dsl.vocabulary.base.units import UNITS

Objective = Literal["time", "money", "memory"]
_TIME_UNITS = {**UNITS["seconds"], "m": 60, "d": 24 * 3600}
_BUDGET = re.compile(r"\s*(\d[\d_]*(?:\.\d+)?(?:e\d+)?)\s*([A-Za-z]+)\s*", re.ASCII)


class Goal(NamedTuple):
    """What to minimize, and the limits of a run.

    Attributes:
        objective: What to minimize.
        seconds: The longest run.
        money: The highest rent.
        currency: That of `money`, if there is such a limit.
        engine: The only engine to plan for, or None for the better one.
        is_direct: Whether stages with hosts of their own bypass the coordinator.
        takes_first_fit: Whether the first strategy that fits is good enough.
    """

    objective: Objective = "time"
    seconds: float = math.inf
    money: float = math.inf
    currency: str | None = None
    engine: Engine | None = None
    is_direct: bool = False
    takes_first_fit: bool = False

    def with_budget(self, text: str) -> Goal:
        """Returns the goal with one more limit.

        Raises:
            ValueError: If the text is neither a time nor money.

        Example:
            >>> Goal().with_budget("1.5 h").with_budget("80 EUR")[:4]
            ('time', 5400.0, 80.0, 'EUR')
        """
        match = _BUDGET.fullmatch(text)
        amount, unit = (float(match[1]), match[2]) if match else (0.0, "")
        if amount and unit in _TIME_UNITS:
            seconds = amount * float(_TIME_UNITS[unit])
            return self._replace(seconds=min(seconds, self.seconds))
        if amount and re.fullmatch("[A-Z]{3}", unit):
            return self._replace(money=min(amount, self.money), currency=unit)
        raise ValueError(
            f'`{text}` is no budget: write money such as "500 USD", or a time in s, '
            'min, h or d, such as "12 h"'
        )

    def measure_excess(self, run: RunCost) -> float:
        """Returns the largest factor by which a run exceeds a limit, or else 1."""
        spent = (run.seconds, self.seconds), (run.money or 0.0, self.money)
        return max([1.0, *(x / limit for x, limit in spent if limit < math.inf)])

    def rank_run(self, run: RunCost) -> tuple[float, float, float]:
        """Returns a key by which better ways to run sort first."""
        costs = run.seconds, run.money or 0.0
        first, second = reversed(costs) if self.objective == "money" else costs
        return self.measure_excess(run), first, second
