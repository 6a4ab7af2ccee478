"""The time of one collective on a link, by the library that carries it."""

from collections.abc import Iterable
from typing import Literal

from diamond.compiler.plan.axes import MeshAxis
from diamond.compiler.plan.messages import Message

# `gloo` joins CPUs. `native` stands for NCCL on GPUs and the interconnect of TPUs.
Transport = Literal["gloo", "native"]

# An Ethernet frame of 1514 bytes carries 1448 of TCP's.
FRAME_RATIO = 1514 / 1448


def estimate_message_seconds(
    message: Message, axis: MeshAxis, transport: Transport
) -> float:
    """Returns the time of a collective over an axis, or 0 if it declares no link."""
    if not axis.bandwidth or axis.size == 1:
        return 0.0
    transmission = message.wire_bytes(axis.size) * 8 / axis.bandwidth
    latency = message.hops(axis.size) * (axis.latency or 0.0)
    if transport == "native":
        return transmission + latency
    return FRAME_RATIO * transmission + 2 * latency


def estimate_mean_seconds(
    axis: MeshAxis, rates: Iterable[tuple[Message, float]], transport: Transport
) -> float:
    """Returns the mean time a step of `(message, sends a step)`, one after another."""
    return sum(
        (rate * estimate_message_seconds(m, axis, transport) for m, rate in rates), 0.0
    )
