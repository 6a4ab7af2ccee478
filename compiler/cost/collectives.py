"""The time of collectives on either engine: over a mesh, or through a coordinator."""

from collections.abc import Iterable
from typing import NamedTuple

from diamond.compiler.cost.compute import find_slowdown
from diamond.compiler.cost.machine import ENGINES, Engine, Machine, uses_gloo
from diamond.compiler.plan import MeshAxis, Message, Plan
from diamond.compiler.plan.transports import FRAME_RATIO, estimate_mean_seconds

# gloo and TCP run on one thread of the host, as does the Python code that starts a
# step. So their processor time is counted in multiples of `Machine.step_seconds`, here
# called starts. These figures are a line through what
# `benchmarks/planning/prediction/host_time.py --unlimited` measured on 2, 4 and 8
# hosts, and are within 0.7 starts of each point. gloo's own reduce-scatter takes
# longer, but is used only between two hosts, on links so slow that this does not
# matter. A link that `tc` shapes takes the processor over twice as long for each byte.
_STARTS_PER_COLLECTIVE, _STARTS_PER_HOP = 0.5, 0.15
_BYTES_PER_START = 900_000


class HostTime(NamedTuple):
    """The processor time of a step's collectives.

    Attributes:
        seconds: All of it.
        beside_link: The part that passes while the link transmits.
    """

    seconds: float
    beside_link: float


def estimate_host_time(
    plan: Plan,
    axis: MeshAxis,
    rates: Iterable[tuple[Message, float]],
    machine: Machine,
    engine: Engine,
) -> HostTime:
    """Returns the mean for `(message, sends a step)` over an axis, if gloo has them."""
    has_coordinator = ENGINES[engine].has_coordinator and axis == plan.axes[0]
    if has_coordinator or not (axis.bandwidth and uses_gloo(plan, machine, engine)):
        return HostTime(0.0, 0.0)
    start = machine.step_seconds * find_slowdown(plan, machine)
    seconds = beside_link = 0.0
    for message, rate in rates if axis.size > 1 else ():
        num_bytes = message.wire_bytes(axis.size)
        copying = start * num_bytes / _BYTES_PER_START
        starts = _STARTS_PER_COLLECTIVE + _STARTS_PER_HOP * message.hops(axis.size)
        seconds += rate * (start * starts + copying)
        beside_link += rate * min(copying, 8 * num_bytes / axis.bandwidth)
    return HostTime(seconds, beside_link)


def estimate_link_seconds(
    plan: Plan,
    axis: MeshAxis,
    rates: Iterable[tuple[Message, float]],
    machine: Machine,
    engine: Engine,
) -> float:
    """Returns the mean time a step of `(message, sends a step)` over an axis.

    It is 0 if the axis declares no link.
    """
    if not ENGINES[engine].has_coordinator or axis != plan.axes[0]:
        is_gloo = uses_gloo(plan, machine, engine)
        return estimate_mean_seconds(axis, rates, "gloo" if is_gloo else "native")
    if not axis.bandwidth or axis.size == 1:
        return 0.0
    up, down, latency = axis.relay or (axis.bandwidth, axis.bandwidth, axis.latency)
    seconds = 0.0
    trips: dict[tuple[str, int], float] = {}
    for message, rate in rates:
        received = count_trip_bytes(message, axis.size)
        sent = min(message.operand_bytes, received)
        seconds += rate * 8 * FRAME_RATIO * max(sent / up, received / down)
        # A member sends a round's collectives of one kind together.
        trips[message.kind, message.turn] = rate
    return seconds + sum(trips.values()) * 2 * (latency or 0.0)


def count_trip_bytes(message: Message, num_members: int) -> float:
    """Returns a member's download. Its upload is no larger, and runs beside it."""
    if message.kind in ("all-gather", "all-to-all"):
        return message.wire_bytes(num_members)
    return message.operand_bytes
