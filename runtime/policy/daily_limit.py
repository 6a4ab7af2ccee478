"""Enforces a site's quotas on outgoing bytes, per run and per rolling 24 hours.

A site is one participant in a federated run, and its policy file may cap its daily
traffic. Usage is shared by all runs under that policy, through a `Ledger` beside it. In
this module, an "exchange" is a step that sends anything to other sites.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from diamond.compiler.plan import Plan
from diamond.compiler.program.program import MAX_STEPS_IN_FLIGHT
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.legality.finding import raise_findings
from diamond.dsl.legality.policy import check_policy
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.roles import find_inter_site_axis
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.policy.evaluations import (
    averages_after,
    count_average_bytes,
    count_averages,
)
from diamond.runtime.policy.ledger import Ledger
from diamond.runtime.policy.sent_bytes import make_byte_counter


@dataclass
class DailyLimit:
    """Reserves quota for upcoming steps, and tells the training loop when to stop.

    Attributes:
        ledger: Path of the ledger. Created on first use.
        max_bytes: Bytes that may leave the site within any 24 hours.
        bytes_at: Maps a zero-based step to the bytes that the site sends in it.
        total_steps: Length of the run.
        final_bytes: What the last evaluation sends, which a finished run repeats.

    Example:
        >>> import tempfile
        >>> ledger = Path(tempfile.mkdtemp()) / "site.diamond.sent"
        >>> limit = DailyLimit(ledger, 100, bytes_at=lambda _: 30, total_steps=9)
        >>> limit.reserve_bytes(0) is None, limit.reserve_bytes(2)
        (True, "this site's policy allows 100 B a day, and 90 B ... resume after ...")
    """

    ledger: Path
    max_bytes: float
    bytes_at: Callable[[int], float]
    total_steps: int
    final_bytes: float = 0
    _last_step: int | None = None
    _reserved_until: int = 0  # All earlier steps are recorded in the ledger.
    _next_check_step: int = 0  # No new reservation is needed before this step.

    def reserve_bytes(self, step: int) -> str | None:
        """Reserves quota for continuing. Call at startup and after every step.

        Args:
            step: Number of steps taken so far.

        Returns:
            None on success, or a message that explains why the run must stop.

        Raises:
            SetupError: If the ledger cannot be read or written.
        """
        if self._last_step is None:
            self._reserved_until = step
            if step >= self.total_steps and self.final_bytes:
                return Ledger(self.ledger).charge(self.final_bytes, self.max_bytes)
        elif step <= self._last_step:
            # The run rolled back and has since repeated one step. Repeated steps send
            # their bytes again, so they are charged again.
            self._reserved_until = step - 1
            self._next_check_step = 0
        self._last_step = step
        if step < self._next_check_step:
            return None
        # Reserve two exchanges ahead. Processes can only stop together, and by the time
        # this one asks to stop, its peers may be in the next exchange with another step
        # in flight. It has to follow them, so that exchange must already be covered.
        exchange_step = self._find_exchange(step)
        end = self._find_exchange(exchange_step + 1) + MAX_STEPS_IN_FLIGHT
        end = min(end, self.total_steps)
        if end > self._reserved_until:
            num_bytes = sum(map(self.bytes_at, range(self._reserved_until, end)))
            # Reserve up to 1% of the quota at once to avoid a file write per step.
            budget = self.max_bytes / 100
            while end < self.total_steps and num_bytes + self.bytes_at(end) <= budget:
                num_bytes += self.bytes_at(end)
                end += 1
            if refusal := Ledger(self.ledger).charge(num_bytes, self.max_bytes):
                return refusal
            self._reserved_until = end
        self._next_check_step = exchange_step + 1
        return None

    def _find_exchange(self, step: int) -> int:
        """Returns the first exchange at or after `step`, or a step past the last."""
        while step < self.total_steps and not self.bytes_at(step):
            step += 1
        return step


def enforce_policy(
    scheme: Scheme, plan: Plan, policy: Policy, ledger: Path, *, evaluates: bool
) -> DailyLimit | None:
    """Checks a site's total quota before training, and returns its daily limit.

    Args:
        scheme: The training configuration, with epochs converted to steps.
        plan: The compiler's schedule of messages for `scheme`.
        policy: The site's restrictions.
        ledger: Path of the site's ledger.
        evaluates: Whether there are held-out examples.

    Returns:
        The limit, or None if the policy has no daily quota or no axis connects sites.

    Raises:
        LegalityError: If a duration that was given in epochs violates the policy.
        InvalidSchemeError: If the run would exceed the total quota.
    """
    axis = find_inter_site_axis(scheme)
    if axis is None:
        return None
    # Labels would point into the policy, which may be in another file.
    findings = check_policy(replace(scheme, policy=policy))
    raise_findings(replace(finding, labels=()) for finding in findings)
    check_total_bytes(scheme, plan, policy, evaluates=evaluates)
    devices_per_site = plan.num_devices // axis.size
    average_bytes = count_average_bytes(plan, axis.name) if evaluates else 0
    if policy.daily is None:
        return None
    count_bytes = make_byte_counter(plan)

    def bytes_at(step: int) -> int:
        num_bytes = devices_per_site * count_bytes(step)[axis.name]
        return num_bytes + average_bytes * averages_after(scheme, step + 1)

    final_bytes = average_bytes * averages_after(scheme, plan.steps)
    return DailyLimit(ledger, policy.daily, bytes_at, plan.steps, final_bytes)


def check_total_bytes(
    scheme: Scheme, plan: Plan, policy: Policy, *, evaluates: bool
) -> None:
    """Raises `InvalidSchemeError` if a run would exceed a policy's total quota."""
    axis = find_inter_site_axis(scheme)
    if axis is None:
        return
    # `wire_bytes` is per device and per average step, and every device of a site sends.
    devices_per_site = plan.num_devices // axis.size
    sent_bytes = plan.wire_bytes()[axis.name] * devices_per_site * plan.steps
    average_bytes = count_average_bytes(plan, axis.name) if evaluates else 0
    evaluation_bytes = average_bytes * count_averages(scheme)
    if policy.bytes is not None and sent_bytes + evaluation_bytes > policy.bytes:
        share = f" ({format_bytes(evaluation_bytes)} for evaluations)"
        raise InvalidSchemeError(
            f"{format_bytes(sent_bytes + evaluation_bytes)} would leave this site in "
            f"{plan.steps:,} steps{share if evaluation_bytes else ''}, and its policy "
            f"allows {format_bytes(policy.bytes)}: exchange less often, use a smaller "
            "codec, or train for fewer steps"
        )
