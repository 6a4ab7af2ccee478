"""The time of a collective on a link, by the library that carries it.

With T the time to transmit what a device sends, and L the latency one way, a library
for accelerators is taken to need T + hops * L.

gloo, which joins CPUs over TCP, sends a buffer only after its receiver has announced
that it is ready, so a hop takes 2 L. Where two hosts send to each other over one
connection, the later one sends its data before its own announcement, which then waits
behind that data. The two directions take turns, and T counts up to twice. That is why
only a small all-gather is better sent to all at once than around gloo's ring.
`benchmarks/planning/prediction/collectives.py` times each kind.
"""

import math
from collections.abc import Iterable
from typing import Literal

from diamond.compiler.plan.axes import MeshAxis
from diamond.compiler.plan.messages import Message

# `gloo` joins CPUs. `native` stands for NCCL on GPUs and the interconnect of TPUs.
Transport = Literal["gloo", "native"]

# An Ethernet frame of 1514 bytes carries 1448 of TCP's, and an acknowledgement of 66
# bytes for every second frame shares the link with the data of the other direction.
FRAME_RATIO = (1514 + 66 / 2) / 1448
# gloo's all-reduce has two segments of at most this size in flight.
_SEGMENT_BYTES = 2**20
# The share of T that is lost if the directions take turns. They do not in every round,
# and an all-gather sends in two halves. These were fitted on 2 to 4 hosts.
_TURN_SHARES = {"all-to-all": 0.75, "all-gather": 0.38, "collective-permute": 0.75}
# From this many bits a second, taking turns loses less time than gloo's own
# reduce-scatter spends on the processor.
_FAST_LINK = 2e9
# The largest operand that is gathered directly over an unknown link. With four hosts,
# the ring wins above about 1.4 times the bytes that the link carries in one latency.
_SMALL_BYTES = 4096


def is_gathered_directly(operand_bytes: int, axis: MeshAxis) -> bool:
    """Whether gloo sends an all-gather to all members at once, not around a ring.

    Example:
        >>> axis = MeshAxis("host", 4, bandwidth=10e6, latency=0.03)
        >>> is_gathered_directly(20_000, axis), is_gathered_directly(200_000, axis)
        (True, False)
    """
    size, latency = axis.size, axis.latency
    if size <= 2 or not operand_bytes:
        return False
    if not axis.bandwidth or not latency:
        return operand_bytes <= _SMALL_BYTES
    seconds = FRAME_RATIO * (size - 1) * operand_bytes * 8 / axis.bandwidth
    ring_seconds = _pass_around_ring(seconds, 2 * (size - 1), latency)
    return _take_turns(seconds, _TURN_SHARES["all-to-all"], latency) < ring_seconds


def is_scattered_directly(operand_bytes: int, axis: MeshAxis) -> bool:
    """Whether a reduce-scatter is sent as an all-to-all, and not by gloo's own means.

    Only between two members on a slow link is gloo's own faster, because its two
    directions do not take turns.

    Example:
        >>> slow = [MeshAxis("host", size, bandwidth=10e6) for size in (2, 4)]
        >>> [is_scattered_directly(200_000, axis) for axis in slow]
        [False, True]
    """
    if axis.size == 1 or not operand_bytes:
        return False
    if axis.size > 2 or not axis.bandwidth or axis.bandwidth >= _FAST_LINK:
        return True
    return FRAME_RATIO * operand_bytes / 2 * 8 / axis.bandwidth <= (axis.latency or 0)


def estimate_message_seconds(
    message: Message, axis: MeshAxis, transport: Transport
) -> float:
    """Returns the time of a collective over an axis, or 0 if it declares no link.

    Example:
        >>> axis = MeshAxis("host", 4, bandwidth=4800.0, latency=0.5)
        >>> estimate_message_seconds(Message("all-reduce", "f32", 100), axis, "native")
        4.0
    """
    if not axis.bandwidth or axis.size == 1:
        return 0.0
    size, latency = axis.size, axis.latency or 0.0
    seconds = message.wire_bytes(size) * 8 / axis.bandwidth
    if transport == "native":
        # All parts of an all-to-all leave at once.
        hops = 1 if message.kind == "all-to-all" else message.hops(size)
        return seconds + hops * latency
    seconds *= FRAME_RATIO
    if message.kind == "all-reduce":
        chunk_segments = math.ceil(message.operand_bytes / size / _SEGMENT_BYTES)
        num_segments = (size - 1) * max(2, chunk_segments)
        return 2 * _pass_around_ring(seconds / 2, num_segments, latency)
    if message.kind == "reduce-scatter":
        is_direct = is_scattered_directly(message.operand_bytes, axis)
        return _take_turns(seconds, _TURN_SHARES["all-to-all"] * is_direct, latency)
    if message.kind == "all-gather" and size > 2:
        if is_gathered_directly(message.operand_bytes, axis):
            return _take_turns(seconds, _TURN_SHARES["all-to-all"], latency)
        return _pass_around_ring(seconds, 2 * (size - 1), latency)
    is_mutual = not message.pairs or any(
        (target, source) in message.pairs for source, target in message.pairs[:1]
    )
    return _take_turns(seconds, _TURN_SHARES[message.kind] if is_mutual else 0, latency)


def _take_turns(seconds: float, lost_share: float, latency: float) -> float:
    """Returns the time of one hop whose bytes take `seconds`."""
    # A message shorter than the latency cannot make one host that much later.
    return seconds + lost_share * max(0.0, seconds - latency) + 2 * latency


def _pass_around_ring(seconds: float, num_segments: int, latency: float) -> float:
    """Returns the time of segments that take `seconds` in all, two at a time."""
    segment = seconds / num_segments
    stalled = num_segments / 2 * (segment + 2 * latency) + segment
    return max(seconds + 2 * latency, stalled)


def estimate_mean_seconds(
    axis: MeshAxis, rates: Iterable[tuple[Message, float]], transport: Transport
) -> float:
    """Returns the mean time a step of `(message, sends a step)`, one after another."""
    return sum(
        (rate * estimate_message_seconds(m, axis, transport) for m, rate in rates), 0.0
    )
