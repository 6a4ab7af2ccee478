"""What lost hosts cost: on one mesh, and in islands that outlive each other.

Each of H hosts is lost at random while it trains, after a time T on average, and is
absent for A. A step takes t. If a loss at the rate r undoes a stretch of n steps, and
is followed by a pause P, then a stretch takes (e^x - 1)(1/r + P) on average, with
x = r n t. So the share of the time that goes into steps that are kept is

    useful = x / (e^x - 1) / (1 + r P),    near 1 / (1 + r (P + n t/2)) for small x

                r      n                            P           the others wait
    one mesh    H/T    steps between checkpoints    A           A
    an island   1/T    steps between meetings       A + n t/2   0

An island that is back waits for the next meeting, half a period on average. A loss
undoes n/2 steps on average; fewer where x is large, since few stretches get far. Under
`coded` a group of s + 1 islands loses nothing while one of them is there, and has the
useful time 1 - (1 - useful)^(s + 1).

Left out: the time to write checkpoints and to notice a host that hangs, losses during a
pause, and moments at which too few islands are left to go on.

References: J. T. Daly, A higher order estimate of the optimum checkpoint interval for
restart dumps, Future Generation Computer Systems, 2006.
"""

import math
from typing import Any, NamedTuple

from diamond.dsl.diagnostics.wording import format_count, format_table
from diamond.dsl.vocabulary import Coded, Scheme, phases_of

# A plan does not know how long a step takes. 0 gives the bound that holds for any time.
STEP_SECONDS = (0.0, 0.1, 1.0, 10.0)


class InterruptionCost(NamedTuple):
    """What lost hosts cost under one engine.

    Attributes:
        wait_seconds: Time that the other hosts wait at each loss.
        steps_lost: Steps that a loss undoes, on average, where losses are rare.
        hosts_set_back: Hosts that lose these steps.
        useful_time: Seconds of a step -> steps that are kept, over those of an
            undisturbed run that takes as long.
    """

    wait_seconds: float
    steps_lost: float
    hosts_set_back: int
    useful_time: dict[float, float]


def estimate_interruptions(scheme: Scheme) -> dict[str, InterruptionCost]:
    """Returns the cost on one `mesh`, and in `islands` if hosts have a copy each.

    Args:
        scheme: A scheme with `interruptions`, whose lengths are steps and not epochs.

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
    every, absence = scheme.interruptions.every, scheme.interruptions.absence
    hosts, steps = scheme.mesh[0].size if scheme.mesh else 1, scheme.train.steps
    unsaved = min(scheme.train.checkpoint or steps, steps)
    useful = {t: _share_kept(hosts / every, unsaved * t, absence) for t in STEP_SECONDS}
    costs = {"mesh": InterruptionCost(absence, unsaved / 2, hosts, useful)}
    block = next((b for b in scheme.replicas if b.axis == scheme.mesh[0].name), None)
    if block is None or hosts == 1:
        return costs

    # Of a schedule, the longest period counts: that errs on the side of the mesh.
    rules = [p.value for p in phases_of(block.consistency) if p.start < steps]
    period = min(max(getattr(rule, "every", 1) for rule in rules), steps)
    useful = {
        t: _share_kept(1 / every, period * t, absence + period * t / 2)
        for t in STEP_SECONDS
    }
    if isinstance(block.redundancy, Coded):
        group = block.redundancy.stragglers + 1
        useful = {t: 1 - (1 - share) ** group for t, share in useful.items()}
        return costs | {"islands": InterruptionCost(0.0, 0.0, 0, useful)}
    return costs | {"islands": InterruptionCost(0.0, period / 2, 1, useful)}


def _share_kept(rate: float, stretch: float, pause: float) -> float:
    x = rate * stretch
    # x / (e^x - 1), in a form that does not overflow
    kept = x * math.exp(-x) / -math.expm1(-x) if x else 1.0
    return kept / (1 + rate * pause)


def interruptions_to_data(scheme: Scheme) -> dict[str, Any]:
    """Returns the costs of a scheme's `interruptions`, ready for `json.dumps`."""
    data = {}
    for name, cost in estimate_interruptions(scheme).items():
        shares = [{"step_seconds": t, "share": s} for t, s in cost.useful_time.items()]
        data[name] = cost._asdict() | {"useful_time": shares}
    return data


def describe_interruptions(scheme: Scheme) -> str:
    """Returns the section of `explain` about a scheme's `interruptions`."""
    assert scheme.interruptions is not None
    by_engine = estimate_interruptions(scheme)
    costs = list(by_engine.values())
    rows = [
        ["", *("one mesh", "islands (--engine actors)")[: len(costs)]],
        ["the others wait", *(_format_time(cost.wait_seconds) for cost in costs)],
        ["steps lost, on average", *map(_format_steps_lost, costs)],
    ]
    for t in STEP_SECONDS:
        label = f"  if a step takes {t:g} s" if t else "useful time, at most"
        rows.append([label, *(f"{cost.useful_time[t]:.1%}" for cost in costs)])
    lines = [*format_table(rows), "the plan does not know how long a step takes"]
    if scheme.train.checkpoint is None:
        lines.append("without `train.checkpoint`, a mesh goes back to its first step")
    lines.append(
        "a host that hangs is waited for until --heartbeat ends, or a quorum's grace"
        if "islands" in by_engine
        else "islands need several replicas over the outermost axis"
    )
    title = (
        f"interruptions: {format_count(costs[0].hosts_set_back, 'host')}, each lost "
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
        return "none, if one of its group is left"
    steps = f"{cost.steps_lost:,.1f}".removesuffix(".0")
    return f"{steps} on {format_count(cost.hosts_set_back, 'host')}"
