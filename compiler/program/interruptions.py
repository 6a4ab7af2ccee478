"""Estimates the training time lost to host failures, for `diamondc explain`.

Two ways to run are compared. On a single mesh, any failure rolls all hosts back to the
last checkpoint. With islands, each host trains a replica in separate processes, and a
failed host loses only its work since the last exchange.

The main result is the goodput, the fraction of time spent on steps that are not rolled
back. Hosts are assumed to fail independently and at a constant rate.

The model ignores the time to write checkpoints and to detect a hung host, failures
during a pause, and periods with too few islands to continue.

References: J. T. Daly, A higher order estimate of the optimum checkpoint interval for
restart dumps, Future Generation Computer Systems, 2006.
"""

import math
from typing import Any, NamedTuple

from diamond.dsl.diagnostics.wording import format_count, format_table
from diamond.dsl.vocabulary import Coded, Hosts, Replicas, Scheme, Train, list_phases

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
    num_hosts = scheme.mesh[0].size if scheme.mesh else 1
    costs = {"mesh": _estimate_mesh(scheme.interruptions, num_hosts, scheme.train)}
    replicas = next((r for r in scheme.replicas if r.axis == scheme.mesh[0].name), None)
    if replicas is not None and num_hosts > 1:
        num_steps = scheme.train.steps
        costs["islands"] = _estimate_islands(scheme.interruptions, replicas, num_steps)
    return costs


def _estimate_mesh(failures: Hosts, num_hosts: int, train: Train) -> InterruptionCost:
    """Estimates the cost if any failure discards all steps since the checkpoint."""
    period = min(train.checkpoint, train.steps) if train.checkpoint else train.steps
    rate = num_hosts / failures.every
    goodput = {
        t: _compute_goodput(rate, period * t, failures.absence) for t in STEP_SECONDS
    }
    return InterruptionCost(failures.absence, period / 2, num_hosts, goodput)


def _estimate_islands(
    failures: Hosts, replicas: Replicas, num_steps: int
) -> InterruptionCost:
    """Estimates the cost if a failed host loses its steps since the last exchange."""
    # If the exchange period changes over time, use the longest, which favors the mesh.
    rules = [p.value for p in list_phases(replicas.consistency) if p.start < num_steps]
    period = min(max(getattr(rule, "every", 1) for rule in rules), num_steps)
    rate = 1 / failures.every
    # A restarted island waits for the next exchange, half a period on average.
    goodput = {
        t: _compute_goodput(rate, period * t, failures.absence + period * t / 2)
        for t in STEP_SECONDS
    }
    if not isinstance(replicas.redundancy, Coded):
        return InterruptionCost(0.0, period / 2, hosts_set_back=1, useful_time=goodput)
    # Gradient coding loses no work while any island of a group is running.
    group_size = replicas.redundancy.stragglers + 1
    goodput = {t: 1 - (1 - share) ** group_size for t, share in goodput.items()}
    return InterruptionCost(0.0, 0.0, hosts_set_back=0, useful_time=goodput)


def _compute_goodput(
    rate: float, interval_seconds: float, pause_seconds: float
) -> float:
    """Returns the expected fraction of time spent on work that survives.

    With x = rate * interval, completing an interval takes (e^x - 1) (1 / rate + pause)
    seconds on average, retries included.

    Args:
        rate: Failures per second.
        interval_seconds: Work that must be restarted if a failure interrupts it.
        pause_seconds: Time from a failure until work resumes.
    """
    x = rate * interval_seconds
    # This form of x / (e^x - 1) cannot overflow. The limit at x = 0 is 1.
    efficiency = x * math.exp(-x) / -math.expm1(-x) if x else 1.0
    return efficiency / (1 + rate * pause_seconds)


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
    titles = {"mesh": "one mesh", "islands": "islands (--engine actors)"}
    rows = [
        ["", *(titles[engine] for engine in by_engine)],
        ["other hosts wait", *(_format_time(cost.wait_seconds) for cost in costs)],
        ["steps lost, on average", *map(_format_steps_lost, costs)],
    ]
    for t in STEP_SECONDS:
        label = f"  if a step takes {t:g} s" if t else "useful time, at most"
        rows.append([label, *(f"{cost.useful_time[t]:.1%}" for cost in costs)])
    lines = [*format_table(rows), "the step time is unknown before the run"]
    if scheme.train.checkpoint is None:
        lines.append("without `train.checkpoint`, a mesh restarts from step 0")
    if "islands" in by_engine:
        lines.append("a hung host blocks for --heartbeat, or for a quorum's `grace`")
    else:
        lines.append("islands need several replicas over the outermost axis")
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
