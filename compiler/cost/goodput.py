"""Goodput: the fraction of time spent on steps that no failure of a host rolls back.

On one mesh, any failure rolls all hosts back to the last checkpoint. With actors, each
host trains a replica in separate processes, and a failed host loses only its work since
the last exchange. Hosts are assumed to fail independently and at a constant rate.

The model ignores the time to write checkpoints and to detect a hung host, failures
during a pause, and periods with too few members to continue.

References: J. T. Daly, A higher order estimate of the optimum checkpoint interval for
restart dumps, Future Generation Computer Systems, 2006.
"""

import math

from diamond.compiler.cost.machine import ENGINES, Engine
from diamond.dsl.support import choose_replica_runner, list_objections
from diamond.dsl.vocabulary import Coded, Scheme, list_phases
from diamond.dsl.vocabulary.queries import members

# A run without `train.checkpoint` saves by the clock, at this interval.
DEFAULT_SAVE_SECONDS = 600.0


def estimate_goodput(
    scheme: Scheme, step_seconds: float, engine: Engine = "mesh"
) -> float | None:
    """Returns the goodput in [0, 1], or None if the engine cannot run the scheme.

    Args:
        scheme: With all durations in steps. Its outermost axis enumerates the hosts.
        step_seconds: The time of a step. 0 gives the upper bound.
        engine: As after `--engine`.

    Example:
        >>> from diamond.dsl.vocabulary import Axis, Hosts
        >>> failures = Hosts(every=400, absence=100)
        >>> scheme = Scheme("spot", mesh=(Axis("host", 4),), interruptions=failures)
        >>> estimate_goodput(scheme, 0.0), estimate_goodput(scheme, 0.0, "actors")
        (0.5, None)
    """
    if ENGINES[engine].has_coordinator and not can_run_as_actors(scheme):
        return None
    return compute_goodput(scheme, step_seconds, engine)


def has_members(scheme: Scheme) -> bool:
    """Whether the outermost axis has several replicas, which could be actors."""
    outermost = scheme.mesh[0] if scheme.mesh else None
    if outermost is None or outermost.size == 1:
        return False
    return any(block.axis == outermost.name for block in scheme.replicas)


def can_run_as_actors(scheme: Scheme) -> bool:
    """Whether `--engine actors` accepts the scheme with all of its members."""
    runner = choose_replica_runner(scheme)
    return has_members(scheme) and not list_objections(scheme, runner)


def count_steps_at_risk(scheme: Scheme, engine: Engine) -> int:
    """Returns the most steps between two states that survive a failure."""
    train = scheme.train
    if ENGINES[engine].fails_whole:
        return min(train.checkpoint or train.steps, train.steps)
    # If the exchange period changes over time, use the longest, which favors the mesh.
    phases = list_phases(members.find_outer_replicas(scheme).consistency)
    periods = [getattr(p.value, "every", 1) for p in phases if p.start < train.steps]
    return int(min(max(periods), train.steps))


def compute_goodput(scheme: Scheme, step_seconds: float, engine: Engine) -> float:
    """Like `estimate_goodput`, but only requires `has_members` of actors."""
    failures = scheme.interruptions
    if failures is None:
        return 1.0
    interval = count_steps_at_risk(scheme, engine) * step_seconds
    if ENGINES[engine].fails_whole:
        if scheme.train.checkpoint is None:
            interval = min(interval, max(DEFAULT_SAVE_SECONDS, step_seconds))
        num_hosts = scheme.mesh[0].size if scheme.mesh else 1
        return _find_share(num_hosts / failures.every, interval, failures.absence)
    # A restarted member waits for the next exchange, half a period on average.
    share = _find_share(1 / failures.every, interval, failures.absence + interval / 2)
    redundancy = members.find_outer_replicas(scheme).redundancy
    if not isinstance(redundancy, Coded):
        return share
    # Gradient coding loses no work while any member of a group is running.
    return 1 - (1 - share) ** (redundancy.stragglers + 1)


def _find_share(rate: float, interval_seconds: float, pause_seconds: float) -> float:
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
