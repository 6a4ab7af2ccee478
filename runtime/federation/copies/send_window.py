"""Controls congestion for checkpoint transfers, so that they hardly delay training.

A step's message cannot overtake what the network has queued already. So the bytes
without an ack, the *window*, grow only while acks come back nearly as fast as
the fastest did, and shrink as soon as a queue forms.

A copy must end even on a full link, so it is owed a share of the steps' bytes. What it
sends in the link's pauses counts toward that share, and only the rest delays the steps.

Acks are also late if a machine is short of processor time, and small pieces would
make that worse. So a piece is never smaller than what the link has lately carried
within the permitted delay.

On a very thin link, even one piece of the least size delays the steps for too long. The
window cannot shrink further, so the copy then rests after each piece that was late.
"""

import math
from collections import deque
from typing import NamedTuple

from diamond.runtime.assembly.estimates.shares import COPY_DELAY_SECONDS, COPY_SHARE
from diamond.runtime.federation.copies.protocol import MAX_PIECE_BYTES, PIECES_IN_FLIGHT

MIN_PIECE_BYTES = 2**12
# A transfer for which somebody waits keeps a longer queue than a copy, so that the link
# is never idle.
URGENT_DELAY_SECONDS = 0.5
MAX_REST_SECONDS = 5.0  # An ack may also be late because the link was down.


class _SentPiece(NamedTuple):
    """A piece that awaits its ack, and the steps' bytes that had left before it."""

    size: int
    sent_at: float
    step_bytes: int


class SendWindow:
    """The window of one transfer.

    Each method takes the time in seconds, and the bytes that the site has sent so far
    for its steps.

    Attributes:
        rests_until: No piece may leave before this time.
    """

    def __init__(self, is_urgent: bool) -> None:
        self._delay = URGENT_DELAY_SECONDS if is_urgent else COPY_DELAY_SECONDS
        self._share = 1.0 if is_urgent else COPY_SHARE
        self._least = self._window = MIN_PIECE_BYTES * (16.0 if is_urgent else 1.0)
        self._least_piece = MIN_PIECE_BYTES
        self._fastest = math.inf
        self._is_urgent = is_urgent
        self._acked_bytes = 0
        self._first_step_bytes: int | None = None
        self._may_rest = not is_urgent
        self.rests_until = -math.inf
        self._in_flight = deque[_SentPiece]()

    @property
    def piece_bytes(self) -> int:
        """The size of the next piece, or 0 if an ack has to come first."""
        size = max(int(self._window / PIECES_IN_FLIGHT), self._least_piece)
        sizes = [size, *(piece.size for piece in self._in_flight)]
        room = max(self._window, size)
        has_room = len(sizes) <= PIECES_IN_FLIGHT and sum(sizes) <= room
        return size if has_room else 0

    def note_sent(self, size: int, now: float, step_bytes: int) -> None:
        """Notes that a piece has left."""
        if self._first_step_bytes is None:
            self._first_step_bytes = step_bytes
        self._in_flight.append(_SentPiece(size, now, step_bytes))

    def note_ack(self, now: float, step_bytes: int) -> None:
        """Adapts the window to the time that the oldest piece has taken."""
        flying = sum(piece.size for piece in self._in_flight)
        size, sent_at, earlier_bytes = self._in_flight.popleft()
        # A link may pass a short burst at any speed, so the size at most doubles.
        carried = size / max((now - sent_at) / COPY_DELAY_SECONDS, 0.5)
        # An earlier size fades slowly, unless the link now seems far slower.
        earlier = min(0.9 * self._least_piece, 5 * carried)
        least_piece = int(max(carried, earlier, MIN_PIECE_BYTES))
        self._least_piece = min(least_piece, MAX_PIECE_BYTES)
        self._fastest = min(self._fastest, now - sent_at)
        lateness = now - sent_at - self._fastest
        has_queued = lateness > self._delay
        share = self._share * (step_bytes - earlier_bytes)
        # A link that has once carried the least piece within the delay is not so thin.
        if flying * COPY_DELAY_SECONDS >= MIN_PIECE_BYTES * (now - sent_at):
            self._may_rest = False
        # The piece has delayed a step about as long as it was delayed itself.
        if self._may_rest and has_queued and 0 < share < MIN_PIECE_BYTES:
            self.rests_until = now + min(lateness / COPY_SHARE, MAX_REST_SECONDS)
        window = self._window * (0.8 if has_queued else 1.15)
        owed = self._share * (step_bytes - (self._first_step_bytes or 0))
        surplus = 0 if self._is_urgent else max(self._acked_bytes - owed, 0)
        self._acked_bytes += size
        least = max(self._least, share - surplus)
        self._window = min(max(window, least), PIECES_IN_FLIGHT * MAX_PIECE_BYTES)
