"""Rejects values for `auto` that the checker accepts, but the planner must not choose.

A user may write any legal scheme. The planner, however, takes whatever looks cheapest,
and so would favor exactly those values whose cost it does not know. Most rules here
therefore apply only to the settings that the file leaves open.
"""

from dataclasses import replace

from diamond.compiler.parallelism.rows import find_rows_axis
from diamond.compiler.plan import Exchange, Plan
from diamond.dsl.vocabulary import Local, Scheme
from diamond.runtime.extensions.policy.daily_limit import find_quota_share
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.tools.autoconfig.decisions import Values
from diamond.runtime.tools.autoconfig.priors import (
    Penalty,
    estimate_penalty,
    knows_codec,
)

# With fewer, replicas would be an ensemble more than one model.
MIN_ROUNDS = 2


def check_quota(scheme: Scheme, plan: Plan) -> None:
    """Raises `InvalidSchemeError` if a run of the plan's length exceeds the policy."""
    train = replace(scheme.train, steps=plan.steps)
    find_quota_share(replace(scheme, train=train), plan)


def _is_open(values: Values, prefix: str) -> bool:
    return any(f"{path}.".startswith(f"{prefix}.") for path in values)


def check_choice(scheme: Scheme, plan: Plan, values: Values) -> None:
    """Raises `InvalidSchemeError` for values that would win because they look free."""
    for exchange in plan.exchanges:
        is_open = _is_open(values, f"replicas.{exchange.agreement.axis}.consistency")
        if is_open and exchange.every > max(plan.steps // MIN_ROUNDS, 1):
            raise InvalidSchemeError(
                f"{plan.steps:,} steps have fewer than {MIN_ROUNDS} such rounds"
            )
        _check_timing(scheme, exchange, values)
    axis = find_rows_axis(plan.axes)
    is_chosen = axis is not None and f"parallelism.{axis.name}" in values
    if is_chosen and plan.optimizer is not None and plan.optimizer.name == "adam":
        raise InvalidSchemeError("it would make `adam` lazy, which trains differently")
    for traffic in plan.traffic:
        if traffic.by_partitioner and f"parallelism.{traffic.axis}" in values:
            raise InvalidSchemeError(
                "XLA divides this model, so its messages are unknown before compiling"
            )


def _check_timing(scheme: Scheme, exchange: Exchange, values: Values) -> None:
    """Raises `InvalidSchemeError` for a chosen timing that no trial is like."""
    rule = exchange.agreement.consistency
    if not isinstance(rule, Local):
        return
    # What `vary` lists is the user's choice.
    free = values.keys() - {domain.path for domain in scheme.vary}
    path = f"replicas.{exchange.agreement.axis}.consistency"
    chosen = [f"{path}.{name}" in free for name in ("every", "delay")]
    # Under `unsent = keep`, a pause of the link costs steps, since fewer values travel.
    gap = rule.every // rule.fragments
    least = gap - 1 if rule.unsent == "keep" and all(chosen) else 0
    if any(chosen) and not least <= rule.delay <= gap:
        raise InvalidSchemeError("such a `delay` was never measured with this period")


def find_prior(scheme: Scheme, values: Values) -> Penalty | None:
    """Returns the prior, in which a fixed part that was never measured counts as free.

    An open codec that was never measured has none, or its lossiest form would win.
    """
    for block in scheme.replicas:
        is_open = _is_open(values, f"replicas.{block.axis}.compression")
        if is_open and not knows_codec(scheme, block):
            return None
    return estimate_penalty(scheme)
