"""Checks the structural invariants of a plan, the compiler's IR.

`run_passes` calls `verify_plan` after every pass, so a compiler bug is reported at the
pass that introduced it. User errors are rejected earlier, by `dsl.legality`.

Most invariants concern *agreements* (the exchange settings of a mesh axis for a
range of steps) and the *exchanges* that implement them within a training step.
"""

from diamond.compiler.plan import Plan
from diamond.compiler.plan.text import format_plan


class PlanError(Exception):
    """A pass produced an invalid plan. This indicates a compiler bug."""


def verify_plan(plan: Plan, *, after: str) -> None:
    """Raises an error if `plan` breaks an invariant.

    Args:
        plan: A complete or partially built plan.
        after: Name of the pass that produced the plan, for the error message.

    Raises:
        PlanError: With the first violation and a dump of the plan.

    Example:
        >>> verify_plan(
        ...     Plan("tiny", steps=10, batch=8, precision="fp32"), after="begin"
        ... )
    """
    if violation := _find_violation(plan):
        raise PlanError(f"after {after}: {violation}\n\n{format_plan(plan)}")


def _find_violation(plan: Plan) -> str | None:
    axis_names = [axis.name for axis in plan.axes]
    if len(set(axis_names)) < len(axis_names):
        return f"duplicate axes in {axis_names}"
    if plan.batch % plan.num_batch_shards:
        return f"batch size {plan.batch} is not divisible by {plan.num_batch_shards}"

    for axis in dict.fromkeys(agreement.axis for agreement in plan.agreements):
        if axis not in axis_names:
            return f"agreement over unknown axis {axis}"
        # The step ranges must tile the run: the first starts at 0, each later one
        # starts where its predecessor stops, and the last is open-ended.
        agreements = [
            agreement for agreement in plan.agreements if agreement.axis == axis
        ]
        stops = [0, *(agreement.stop for agreement in agreements)]
        starts = [*(agreement.start for agreement in agreements), None]
        if stops != starts:
            return f"agreements over {axis} are not contiguous: {starts} vs. {stops}"

    if not plan.exchanges:  # The plan has none until `place_exchanges` has run.
        return None
    covered = [exchange.agreement for exchange in plan.exchanges]
    by_rows = {axis for table in plan.tables for axis in table.synchronous}
    covered += [each for each in plan.agreements if each.axis in by_rows]
    missing = [agreement for agreement in plan.agreements if agreement not in covered]
    if missing:
        return f"no exchange implements {missing}"
    # "gradients" sorts before "parameters", which is also the execution order.
    keys = [
        (exchange.subject, -axis_names.index(exchange.agreement.axis))
        for exchange in plan.exchanges
    ]
    if keys != sorted(keys):
        return "exchanges are not ordered from the innermost axis outwards"
    # Compiled collectives are matched to their exchange by name.
    names = [exchange.name for exchange in plan.exchanges]
    if len(set(names)) < len(names):
        return f"duplicate exchange names in {names}"
    return None
