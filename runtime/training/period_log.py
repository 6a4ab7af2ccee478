"""Tells the user and the metrics log which adaptive period is in force."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from diamond.compiler.plan import Plan
from diamond.compiler.plan.exchanges import Course
from diamond.compiler.program.program import Program
from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.vocabulary import ByLoss, Phase
from diamond.runtime.policy.sent_bytes import make_byte_counter
from diamond.runtime.reference import ReferenceEngine
from diamond.runtime.training.metrics import is_number, read_records


def read_wire_bytes(plan: Plan, metrics: Path) -> dict[str, float]:
    """Returns a finished run's mean bytes per step and device, by mesh axis.

    The plan only bounds those of `by_loss`, so they are taken from the run's log. They
    are left out if it has none, as with the reference engine.
    """
    if not any(isinstance(each.adaptive, ByLoss) for each in plan.agreements):
        return plan.wire_bytes()
    for record in reversed(read_records(metrics)):
        sent, step = record.get("sent_bytes"), record["step"]
        if step and isinstance(sent, dict) and all(map(is_number, sent.values())):
            return {axis: num_bytes / step for axis, num_bytes in sent.items()}
    return {}


class PeriodLog:
    """Follows the periods that an engine chooses in a phase, and what they send."""

    def __init__(
        self,
        engine: Program | ReferenceEngine,
        axis: str,
        phase: Phase[Any],
        note: Callable[[str], None],
    ) -> None:
        self._engine, self._axis, self._note = engine, axis, note
        self._stop = phase.stop
        self._course: Course = ()
        self._period: int | None = None
        self._count_bytes: Callable[[int], Mapping[str, int]] = lambda step: {}

    def observe(self, state: Any) -> None:
        """Must see each state before its step, also after a resume or a rollback."""
        engine, step = self._engine, int(state.step)
        if (course := engine.periods(state)) != self._course:
            self._course = course
            if isinstance(engine, Program):
                self._count_bytes = make_byte_counter(engine.plan_for(state))
        period = self._find_period(step)
        if period and period != self._period:
            steps = "step" if period == 1 else format_count(period, "step")
            self._note(f"step {step:,}: `{self._axis}` exchanges every {steps}")
        self._period = period

    def count_bytes(self, step: int) -> Mapping[str, int]:
        """Returns what a device sent in a zero-based step that has been observed."""
        return self._count_bytes(step)

    def describe(self, step: int) -> dict[str, Any]:
        """Returns the fields to log with a zero-based step that has been observed."""
        period = self._find_period(step)
        return {"period": period} if period else {}

    def _find_period(self, step: int) -> int | None:
        if self._stop is not None and step >= self._stop:
            return None
        return next((p for start, p in reversed(self._course) if start <= step), None)
