"""The time of collectives on either engine: over a mesh, or through a coordinator."""

from collections.abc import Iterable

from diamond.compiler.cost.machine import Engine, Machine
from diamond.compiler.plan import MeshAxis, Message, Plan
from diamond.compiler.plan.transports import FRAME_RATIO, estimate_mean_seconds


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
    if engine == "mesh" or axis != plan.axes[0]:
        return estimate_mean_seconds(axis, rates, machine.transport)
    if not axis.bandwidth or axis.size == 1:
        return 0.0
    seconds = 0.0
    trips: dict[tuple[str, int], float] = {}
    for message, rate in rates:
        num_bytes = FRAME_RATIO * _count_trip_bytes(message, axis.size)
        seconds += rate * 8 * num_bytes / axis.bandwidth
        # A member sends a round's collectives of one kind together.
        trips[message.kind, message.turn] = rate
    return seconds + sum(trips.values()) * 2 * (axis.latency or 0.0)


def _count_trip_bytes(message: Message, num_members: int) -> float:
    """Returns the larger of upload and download, which take place at the same time."""
    if message.kind in ("all-gather", "all-to-all"):
        return message.wire_bytes(num_members)
    return message.operand_bytes
