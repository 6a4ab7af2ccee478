"""The time of one collective, against figures found by hand."""

import pytest

from diamond.compiler.plan import MeshAxis, Message
from diamond.compiler.plan.transports import estimate_message_seconds

RING, SWAP = ((0, 1), (1, 2), (2, 3), (3, 0)), ((0, 1), (1, 0), (2, 3), (3, 2))
# With headers and acknowledgements, 100 bytes take a second.
RATE = 800 * 1547 / 1448


@pytest.mark.parametrize(
    ("message", "size", "seconds"),
    [
        (Message("all-reduce", "u8", 0), 4, 12 * 0.5),
        # Twice three hops of a round trip and a segment of 0.5 s, and a last segment.
        (Message("all-reduce", "u8", 400), 4, 2 * (3 * 1.5 + 0.5)),
        (Message("all-reduce", "u8", 4000), 4, 60 + 4 * 0.5),
        (Message("all-gather", "u8", 0), 4, 6 * 0.5),
        # Up to 73 bytes, one hop is faster than the ring, even if hosts take turns.
        (Message("all-gather", "u8", 10), 4, 0.3 + 1),
        (Message("all-gather", "u8", 70), 4, 2.1 + 0.75 * 1.6 + 1),
        (Message("all-gather", "u8", 80), 4, 3 * (0.4 + 1) + 0.4),
        (Message("all-gather", "u8", 1000), 4, 30 + 1),
        (Message("all-gather", "u8", 1000), 2, 10 + 0.38 * 9.5 + 1),
        (Message("all-to-all", "u8", 40), 4, 0.3 + 1),
        (Message("all-to-all", "u8", 400), 4, 3 + 0.75 * 2.5 + 1),
        (Message("reduce-scatter", "u8", 400), 2, 2 + 1),
        (Message("reduce-scatter", "u8", 400), 4, 3 + 0.75 * 2.5 + 1),
        (Message("collective-permute", "u8", 400, pairs=RING), 4, 4 + 1),
        (Message("collective-permute", "u8", 400, pairs=SWAP), 4, 4 + 0.75 * 3.5 + 1),
        (Message("all-reduce", "u8", 400), 1, 0),
    ],
)
def test_gloo(message, size, seconds):
    axis = MeshAxis("host", size, bandwidth=RATE, latency=0.5)
    assert estimate_message_seconds(message, axis, "gloo") == pytest.approx(seconds)


def test_gloo_has_at_most_two_mebibytes_of_a_sum_in_flight():
    axis = MeshAxis("host", 2, bandwidth=1e18, latency=0.5)
    message = Message("all-reduce", "u8", 20 * 2**20)
    assert estimate_message_seconds(message, axis, "gloo") == pytest.approx(2 * 5)


@pytest.mark.parametrize(
    ("kind", "seconds"),
    [("all-reduce", 6 + 3), ("all-gather", 12 + 1.5), ("all-to-all", 3 + 0.5)],
)
def test_a_native_library_adds_a_latency_for_each_hop(kind, seconds):
    axis = MeshAxis("host", 4, bandwidth=800, latency=0.5)
    assert estimate_message_seconds(Message(kind, "u8", 400), axis, "native") == seconds
