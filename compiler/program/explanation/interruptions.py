"""Reports the training time lost to host failures, for `diamondc explain`.

One mesh is compared with islands, the members of `--engine actors`. The formulas are in
`compiler/cost/goodput.py`.
"""

from typing import Any, NamedTuple

from diamond.compiler.cost.goodput import (
    compute_goodput,
    count_steps_at_risk,
    has_members,
)
from diamond.compiler.cost.machine import ENGINES, Engine
from diamond.dsl.diagnostics.wording import format_count, format_table
from diamond.dsl.vocabulary import Coded, Scheme
from diamond.dsl.vocabulary.queries import members

# The step time is unknown before a run, so several are tabulated. A time of 0 gives the
# upper bound on goodput.
STEP_SECONDS = (0.0, 0.1, 1.0, 10.0)


class InterruptionCost(NamedTuple):
    """The expected cost of host failures. The field names are keys of JSON output.

    Attributes:
        wait_seconds: Time that the surviving hosts wait after each failure.
        steps_lost: Mean steps discarded per failure, half the interval between
            checkpoints or exchanges. An overestimate if few intervals complete.
        hosts_set_back: Number of hosts that lose these steps.
        useful_time: Goodput in [0, 1] for each step time in `STEP_SECONDS`.
    """

    wait_seconds: float
    steps_lost: float
    hosts_set_back: int
    useful_time: dict[float, float]


def estimate_interruptions(scheme: Scheme) -> dict[str, InterruptionCost]:
    """Estimates the cost of host failures for each applicable way to run.

    Args:
        scheme: Training configuration with `interruptions` set and all durations in
            steps rather than epochs. Its outermost mesh axis enumerates the hosts.

    Returns:
        The cost under the key `mesh`, and under `islands` if the outermost axis has
        more than one replica.

    Example:
        >>> from diamond.dsl.vocabulary import Axis, Hosts, Replicas
        >>> scheme = Scheme(
        ...     "spot",
        ...     mesh=(Axis("host", 64),),
        ...     replicas=(Replicas("host"),),
        ...     interruptions=Hosts(every=6 * 3600, absence=300),
        ... )
        >>> costs = estimate_interruptions(scheme)
        >>> {name: round(cost.useful_time[0], 2) for name, cost in costs.items()}
        {'mesh': 0.53, 'islands': 0.99}
    """
    assert scheme.interruptions is not None
    costs = {"mesh": _estimate_cost(scheme, "mesh")}
    if has_members(scheme):
        costs["islands"] = _estimate_cost(scheme, "actors")
    return costs


def _estimate_cost(scheme: Scheme, engine: Engine) -> InterruptionCost:
    assert scheme.interruptions is not None
    goodput = {t: compute_goodput(scheme, t, engine) for t in STEP_SECONDS}
    steps_lost = count_steps_at_risk(scheme, engine) / 2
    if ENGINES[engine].fails_whole:
        num_hosts = scheme.mesh[0].size if scheme.mesh else 1
        wait_seconds = scheme.interruptions.absence
        return InterruptionCost(wait_seconds, steps_lost, num_hosts, goodput)
    if isinstance(members.find_outer_replicas(scheme).redundancy, Coded):
        return InterruptionCost(0.0, 0.0, hosts_set_back=0, useful_time=goodput)
    return InterruptionCost(0.0, steps_lost, hosts_set_back=1, useful_time=goodput)


def serialize_interruptions(scheme: Scheme) -> dict[str, Any]:
    """Returns `estimate_interruptions(scheme)` as JSON-serializable data."""
    data = {}
    for name, cost in estimate_interruptions(scheme).items():
        rows = [{"step_seconds": t, "share": s} for t, s in cost.useful_time.items()]
        data[name] = cost._asdict() | {"useful_time": rows}
    return data


def describe_interruptions(scheme: Scheme) -> str:
    """Formats `estimate_interruptions(scheme)` as a section of the `explain` report."""
    assert scheme.interruptions is not None
    by_engine = estimate_interruptions(scheme)
    costs = list(by_engine.values())
    titles = {"mesh": "one mesh", "islands": "--engine actors"}
    rows = [
        ["", *(titles[engine] for engine in by_engine)],
        ["other hosts wait", *(_format_time(cost.wait_seconds) for cost in costs)],
        ["steps lost, on average", *map(_format_steps_lost, costs)],
    ]
    for t in STEP_SECONDS:
        label = f"  if a step takes {t:g} s" if t else "useful time, at most"
        rows.append([label, *(f"{cost.useful_time[t]:.1%}" for cost in costs)])
    lines = format_table(rows)
    if scheme.device is None:
        lines.append("the step time is unknown without `hardware.device`")
    if scheme.train.checkpoint is None:
        lines.append(
            "without `train.checkpoint`, a mesh loses at most about ten minutes"
        )
    if "islands" in by_engine:
        lines.append("a hung host blocks for --heartbeat, or for a quorum's `grace`")
    else:
        lines.append("the actor engine needs several replicas over the outermost axis")
    num_hosts = by_engine["mesh"].hosts_set_back
    title = (
        f"interruptions: {format_count(num_hosts, 'host')}, each lost "
        f"every {_format_time(scheme.interruptions.every)} "
        f"for {_format_time(scheme.interruptions.absence)}"
    )
    return "\n  ".join([title, *lines])


def _format_time(seconds: float) -> str:
    if seconds >= 3600:
        return f"{seconds / 3600:.4g} h"
    return f"{seconds / 60:.3g} min" if seconds >= 60 else f"{seconds:.3g} s"


def _format_steps_lost(cost: InterruptionCost) -> str:
    if not cost.hosts_set_back:
        return "none, unless its entire group fails"
    steps = f"{cost.steps_lost:,.1f}".removesuffix(".0")
    return f"{steps} on {format_count(cost.hosts_set_back, 'host')}"
