"""Enforces a site's quotas on outgoing bytes, per run and per rolling 24 hours.

A site is one participant in a federated run, and its policy file may cap its daily
traffic. All runs under that policy share the quota. They record what they send in one
*ledger*, a file in the same folder as the policy file. In this module, an "exchange" is
a step that sends anything to other sites.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from diamond.compiler.plan import Plan
from diamond.compiler.plan.step_bytes import make_byte_counter
from diamond.compiler.program.program import MAX_STEPS_IN_FLIGHT
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.legality.finding import raise_findings
from diamond.dsl.legality.policy import check_policy
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.queries.roles import find_inter_site_axis
from diamond.runtime.base.storage.run_layout import LEDGER_FILE
from diamond.runtime.extensions.policy.ledger import Ledger
from diamond.runtime.extensions.policy.sent_bytes import (
    averages_after,
    count_average_bytes,
    count_averages,
)
from diamond.runtime.failures import InvalidSchemeError


@dataclass
class DailyLimit:
    """Reserves quota for upcoming steps, and tells the training loop when to stop.

    Attributes:
        ledger: The path of the ledger, which is created on first use.
        max_bytes: Bytes that may leave the site within any 24 hours.
        bytes_at: Maps a zero-based step to the bytes that the site sends in it.
        total_steps: Length of the run.
        final_bytes: The bytes that the last evaluation sends. A finished run repeats
            that evaluation whenever it is started again, so these bytes are then
            charged to the quota once more.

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
        """Reserves the next steps' bytes. Call it at the start and after each step.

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
            # The step number has not advanced, so the run has gone back to a
            # checkpoint, and has taken one step from there. Repeated steps send their
            # bytes again, so the reservation starts anew with that step.
            self._reserved_until = step - 1
            self._next_check_step = 0
        self._last_step = step
        if step < self._next_check_step:
            return None
        # The reservation covers the next two exchanges, and the steps that the devices
        # may have queued after them. One exchange would not be enough, since all
        # processes must stop at the same step. When this process finds its quota used
        # up and asks to stop, the others may have begun the next exchange, and it has
        # to take part. So that exchange's bytes must already be reserved.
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


def collect_policies(
    scheme: Scheme, run_dir: Path, own: Mapping[Path, Policy]
) -> dict[Path, Policy]:
    """Returns a site's own policies and the scheme's, by the path of their ledger."""
    return {**own, run_dir / LEDGER_FILE: scheme.policy} if scheme.policy else {**own}


def enforce_policies(
    scheme: Scheme, plan: Plan, policies: Mapping[Path, Policy], *, evaluates: bool
) -> list[DailyLimit]:
    """Checks a run's planned traffic against the policies, before it trains.

    This function is for a run in which all sites execute one compiled program, whose
    traffic is known from the plan. A site that joins a coordinator uses `charge_bytes`
    instead.

    Args:
        scheme: The training configuration, with epochs converted to steps.
        plan: The compiler's schedule of messages for `scheme`.
        policies: The result of `collect_policies`.
        evaluates: Whether there are held-out examples.

    Returns:
        A `DailyLimit` for each policy with a daily quota. The list is empty if no mesh
            axis connects sites.

    Raises:
        LegalityError: If a duration that was given in epochs violates a policy.
        InvalidSchemeError: If the run would exceed a total quota.
    """
    axis = find_inter_site_axis(scheme)
    if axis is None or not policies:
        return []
    check_run(scheme, policies.values(), *_count_run_bytes(scheme, plan, evaluates))
    devices_per_site = plan.num_devices // axis.size
    average_bytes = count_average_bytes(plan, axis.name) if evaluates else 0
    count_bytes = make_byte_counter(plan)

    def bytes_at(step: int) -> int:
        num_bytes = devices_per_site * count_bytes(step)[axis.name]
        return num_bytes + average_bytes * averages_after(scheme, step + 1)

    final_bytes = average_bytes * averages_after(scheme, plan.steps)
    return [
        DailyLimit(ledger, policy.daily, bytes_at, plan.steps, final_bytes)
        for ledger, policy in policies.items()
        if policy.daily is not None
    ]


def check_run(
    scheme: Scheme, policies: Iterable[Policy], total: float, in_evaluations: float = 0
) -> None:
    """Raises an error if a run's length or traffic violates one of the policies.

    The checks of the scheme's settings against a policy are repeated here, since a
    duration that was given in epochs can be converted to steps only once the data is
    open. `total` is the number of bytes that the site would send, and `in_evaluations`
    is the part of it that evaluations send.
    """
    for policy in policies:
        # An error's labels underline further places in the scheme's file. Here they
        # would refer to the policy, which may be in another file, so they are dropped.
        findings = check_policy(replace(scheme, policy=policy))
        raise_findings(replace(finding, labels=()) for finding in findings)
        _check_total(policy, scheme.train.steps, total, in_evaluations)


def allows_extra_evaluations(scheme: Scheme) -> bool:
    """Returns whether a sweep or a comparison may evaluate more often than planned.

    An evaluation sends metrics, and also the weights if the sites' models differ and
    have to be averaged for it. The check against a policy has counted only the planned
    evaluations, so a scheme with a policy allows no others.
    """
    return scheme.policy is None


def check_varied(scheme: Scheme, paths: Iterable[str]) -> None:
    """Refuses a sweep over the settings at `paths` if it would weaken a policy.

    The trials must have the same policy and the same rows. If their rows differed, the
    difference of two trials' statistics would reveal the rows that only one has. With
    differential privacy (`privacy`), the epsilons of all trials add up, so the policy
    must also set a limit on their sum.
    """
    if scheme.train.privacy and not (scheme.policy and scheme.policy.epsilon):
        raise InvalidSchemeError(
            "every trial spends its own `epsilon`, and they add up: state their total "
            "in `policy { epsilon = ...; delta = ... }`, or sweep on public data"
        )
    for path in paths if scheme.policy else ():
        if path.startswith(("policy", "data", "train.seed")) and path != "data.batch":
            raise InvalidSchemeError(
                f"`{path}` cannot vary under a `policy`, which needs the same limits "
                "and rows in all trials: remove it from `vary`"
            )


def find_quota_share(scheme: Scheme, plan: Plan) -> tuple[float, float]:
    """Returns the bytes that one run would send, and the policy's limit on them.

    The trials of a sweep together must stay within that limit. If the scheme has no
    policy with a limit on `bytes`, the result is `(0, inf)`.
    """
    if scheme.policy is None or scheme.policy.bytes is None:
        return 0, float("inf")
    total, in_evaluations = _count_run_bytes(scheme, plan, evaluates=True)
    _check_total(scheme.policy, plan.steps, total, in_evaluations)
    return total, scheme.policy.bytes


def _count_run_bytes(scheme: Scheme, plan: Plan, evaluates: bool) -> tuple[float, int]:
    """Returns the bytes that a site sends in all, and the evaluations' part of them."""
    axis = find_inter_site_axis(scheme)
    if axis is None:
        return 0, 0
    # `wire_bytes` is what one device sends in a step, averaged over the run. Every
    # device of a site sends that much.
    devices_per_site = plan.num_devices // axis.size
    sent_bytes = plan.wire_bytes()[axis.name] * devices_per_site * plan.steps
    average_bytes = count_average_bytes(plan, axis.name) if evaluates else 0
    in_evaluations = average_bytes * count_averages(scheme)
    return sent_bytes + in_evaluations, in_evaluations


def _check_total(
    policy: Policy, steps: int, total: float, in_evaluations: float
) -> None:
    if policy.bytes is not None and total > policy.bytes:
        share = f" ({format_bytes(in_evaluations)} for evaluations)"
        raise InvalidSchemeError(
            f"{format_bytes(total)} would leave this site in {steps:,} steps"
            f"{share if in_evaluations else ''}, and its policy allows "
            f"{format_bytes(policy.bytes)}: exchange less often, use a smaller codec, "
            "train for fewer steps, or raise `bytes`"
        )


def charge_bytes(
    policies: Mapping[Path, Policy], num_sent: int, num_recorded: int, total: int
) -> str | None:
    """Records more bytes in the ledgers, unless that would exceed a quota.

    A site that joins a coordinator calls this, since it measures the traffic on its
    connection and does not rely on a plan.

    Args:
        policies: The result of `collect_policies`.
        num_sent: The bytes that the run has sent so far, which a refusal quotes.
        num_recorded: The run's bytes that the ledgers already have.
        total: The run's bytes that the ledgers should have afterwards.

    Returns:
        None if the bytes may be sent, and otherwise the reason why not.
    """
    for policy in policies.values():
        if policy.bytes is not None and total > policy.bytes:
            return (
                f"this site's policy allows {format_bytes(policy.bytes)} in a run, and "
                f"{format_bytes(num_sent)} have been sent: raise `bytes` to go on"
            )
    for path, policy in policies.items():
        if policy.daily is not None and (
            refusal := Ledger(path).charge(total - num_recorded, policy.daily)
        ):
            return refusal
    return None
