"""Checks the structural invariants of a plan, the compiler's IR.

`run_passes` calls `verify` after every pass, so a compiler bug is reported at the pass
that introduced it. User errors are rejected earlier, by `dsl.legality`.

Most invariants concern *agreements* (the synchronization settings of a mesh axis for a
range of steps) and the *exchanges* that implement them within a training step.
"""

from diamond.compiler.plan import Plan
from diamond.compiler.plan.text import format_plan


class PlanError(Exception):
    """A pass produced an invalid plan. This indicates a compiler bug."""


def verify(plan: Plan, *, after: str) -> None:
    """Raises an error if `plan` breaks an invariant.

    Args:
        plan: A complete or partially built plan.
        after: Name of the pass that produced the plan, for the error message.

    Raises:
        PlanError: With the first violation and a dump of the plan.

    Example:
        >>> verify(Plan("tiny", steps=10, batch=8, precision="fp32"), after="begin")
    """
    problem = _find_violation(plan)
    if problem:
        raise PlanError(f"after {after}: {problem}\n\n{format_plan(plan)}")


def _find_violation(plan: Plan) -> str | None:
    """Describes the first broken invariant, or returns None if the plan is valid."""
    axes = [axis.name for axis in plan.axes]
    if len(set(axes)) < len(axes):
        return f"duplicate axes in {axes}"
    if plan.batch % plan.num_batch_shards:
        return f"batch size {plan.batch} is not divisible by {plan.num_batch_shards}"

    for axis in dict.fromkeys(agreement.axis for agreement in plan.agreements):
        if axis not in axes:
            return f"agreement over unknown axis {axis}"
        # The step ranges must tile the run: the first starts at 0, each later one
        # starts where its predecessor stops, and the last is open-ended.
        agreements = [a for a in plan.agreements if a.axis == axis]
        stops = [0, *(agreement.stop for agreement in agreements)]
        starts = [*(agreement.start for agreement in agreements), None]
        if stops != starts:
            return f"agreements over {axis} are not contiguous: {starts} vs. {stops}"

    if not plan.exchanges:  # The plan has none until `place_exchanges` has run.
        return None
    covered = {(e.agreement.axis, e.agreement.start) for e in plan.exchanges}
    if missing := [a for a in plan.agreements if (a.axis, a.start) not in covered]:
        return f"no exchange implements {missing}"
    # "gradients" sorts before "parameters", which is also the execution order.
    keys = [(e.subject, -axes.index(e.agreement.axis)) for e in plan.exchanges]
    if keys != sorted(keys):
        return "exchanges are not ordered from the innermost axis outwards"
    # Compiled collectives are matched to their exchange by name.
    names = [exchange.name for exchange in plan.exchanges]
    if len(set(names)) < len(names):
        return f"duplicate exchange names in {names}"
    return None
