"""Tells the user and the metrics log how often the replicas currently exchange.

Under `local`, replicas train apart for a *period* of some steps before they average
their models. An adaptive period changes during the run, and the traffic changes with
it.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from diamond.compiler.plan import Plan
from diamond.compiler.plan.exchanges import Course
from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.vocabulary import ByLoss, Phase
from diamond.runtime.core.training.engine import Backend, Pause, Wrapper
from diamond.runtime.core.training.metrics import is_number, iter_records


def read_wire_bytes(plan: Plan, metrics: Path) -> dict[str, float]:
    """Returns a finished run's mean bytes per step and device, by mesh axis.

    Under `by_loss`, the period follows the loss, so the plan has only an upper bound
    and the bytes are taken from the run's log. The result is empty if the log has none,
    as with the reference engine.
    """
    if not any(isinstance(each.adaptive, ByLoss) for each in plan.agreements):
        return plan.wire_bytes()
    for record in iter_records(metrics, ["sent_bytes"], backwards=True):
        sent, step = record.get("sent_bytes"), record["step"]
        if step and isinstance(sent, dict) and all(map(is_number, sent.values())):
            return {axis: num_bytes / step for axis, num_bytes in sent.items()}
    return {}


class PeriodLog(Wrapper):
    """Wraps an engine to report each change of the period, and to recount its bytes."""

    def __init__(
        self, engine: Backend, axis: str, phase: Phase[Any], note: Callable[[str], None]
    ) -> None:
        super().__init__(engine)
        self._axis, self._stop, self._note = axis, phase.stop, note
        self._course: Course = ()
        self._period: int | None = None

    def begin_step(self, state: Any, pause: Pause) -> Any:
        engine, step = self.engine, int(state.step)
        if (course := engine.core.periods(state)) != self._course:
            self._course = course
            engine.recount_bytes(state)
        period = self._find_period(step)
        if period and period != self._period:
            steps = "step" if period == 1 else format_count(period, "step")
            self._note(f"step {step:,}: `{self._axis}` exchanges every {steps}")
        self._period = period
        return engine.begin_step(state, pause)

    def describe_step(self, step: int) -> dict[str, Any]:
        period = self._find_period(step)
        return self.engine.describe_step(step) | ({"period": period} if period else {})

    def _find_period(self, step: int) -> int | None:
        if self._stop is not None and step >= self._stop:
            return None
        return next((p for start, p in reversed(self._course) if start <= step), None)
