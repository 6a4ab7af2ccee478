"""Tells the user now and then how far a long transfer has come."""

import time
from collections.abc import Callable

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.base.console.progress import format_duration

# A transfer that ends before its first note stays unmentioned. Each pause between notes
# is then twice the one before, up to the longest.
FIRST_NOTE_SECONDS, LONGEST_PAUSE_SECONDS = 5.0, 60.0


class Gauge:
    """Counts the bytes of one transfer, and notes its rate and the time left.

    Args:
        title: What is being done, such as "sending weights".
        total: The transfer's size in bytes.
        note: Receives the lines for the user.
        is_link: Whether the bytes cross a link. Otherwise, the lines omit the rate.
        longest_pause: The most seconds between two notes.
    """

    def __init__(
        self,
        title: str,
        total: int,
        note: Callable[[str], None],
        is_link: bool = True,
        *,
        longest_pause: float = LONGEST_PAUSE_SECONDS,
    ) -> None:
        self._is_link = is_link
        self._longest_pause = longest_pause
        self._title, self._total, self._note = title, total, note
        self._num_done = self._num_since_note = 0
        self._noted_at = time.monotonic()
        self._pause = FIRST_NOTE_SECONDS
        self._awaits_sender = is_link

    def skip(self, num_bytes: int) -> None:
        """Counts bytes that tell nothing about the rate, such as those sent before."""
        self._num_done += num_bytes

    def add(self, num_bytes: int) -> None:
        """Counts bytes that have just crossed the link."""
        self._num_done += num_bytes
        if self._awaits_sender:
            # The sender may have had to prepare, which says nothing about the rate.
            self._awaits_sender = not num_bytes
            self._noted_at = time.monotonic()
            return
        self._num_since_note += num_bytes
        seconds = time.monotonic() - self._noted_at
        if seconds <= self._pause or not num_bytes or self._num_done >= self._total:
            return
        rate = self._num_since_note / seconds
        left = format_duration((self._total - self._num_done) / rate)
        megabits = 8e-6 * rate
        decimals = 2 if megabits < 10 else 0
        speed = f"{megabits:,.{decimals}f} Mbit/s, " if self._is_link else ""
        self._note(
            f"{self._title}: {format_bytes(self._num_done)} of "
            f"{format_bytes(self._total)}, {speed}{left} left"
        )
        self._noted_at += seconds
        self._num_since_note = 0
        self._pause = min(2 * self._pause, self._longest_pause)
