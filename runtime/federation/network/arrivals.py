"""Measures the rate that a link achieves while it is busy, at its receiving end.

A sender has a whole message ready before the first frame leaves. The link is therefore
busy between the arrivals of two frames of one message, and that gap is the time which
the later frame has taken. It includes neither the latency nor any pause of the sender.
"""

import math
from collections import deque

NUM_GAPS = 128  # The rate is that of this many recent frames.
MIN_TIMED_BYTES = 2**15  # With fewer, the rate would mostly show the threads' timing.
# Frames are cut so that they cross in far less time, so a longer gap is an outage.
MAX_GAP_SECONDS = 5.0


class Arrivals:
    """Times the frames of one stream. Any thread may ask for the rate."""

    def __init__(self) -> None:
        self._gaps = deque[tuple[int, float]](maxlen=NUM_GAPS)  # bytes and seconds
        self._previous = -math.inf

    def add(self, num_bytes: int, arrived_at: float) -> None:
        """Notes the next frame of the present message."""
        if (seconds := arrived_at - self._previous) <= MAX_GAP_SECONDS:
            self._gaps.append((num_bytes, seconds))
        self._previous = arrived_at

    def end_message(self) -> None:
        """Notes that the link may be idle until the next frame."""
        self._previous = -math.inf

    def measure_rate(self) -> float | None:
        """Returns the bits in a second, or None if the link was hardly ever busy."""
        gaps = self._gaps.copy()
        size = sum(size for size, _ in gaps)
        seconds = sum(seconds for _, seconds in gaps)
        return 8 * size / seconds if size >= MIN_TIMED_BYTES and seconds else None
