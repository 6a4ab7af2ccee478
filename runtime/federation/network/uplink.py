"""Limits the rate of all that a machine sends, and watches it for lost packets.

All streams of a `serve` or a `join` share one `Uplink`. It asks for the congestion
control BBR on each of their sockets. CUBIC, the default of most systems, takes every
lost packet for congestion, so a little random loss costs it most of a line's rate.
"""

import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import fmean

from diamond.runtime.base.storage.packet_loss import PacketLoss, write_packet_loss
from diamond.runtime.base.system.background import repeat_in_background
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.federation.network.frames import MAX_FRAME_BYTES
from diamond.runtime.federation.network.sockets import PacketCounts, Socket, SocketGroup

# A frame may reach the router all at once, so under a limit it has only this much data.
FRAME_SECONDS = 0.01
# A thread that wakes late may make up this much time. A longer pause earns no credit.
BURST_SECONDS = 0.02
# Acknowledgements cannot be held back, and those of a fast download may exceed a low
# limit. They delay a frame by at most this long, so that the upload never stops.
MAX_ACKNOWLEDGEMENT_SECONDS = 0.05

WATCH_SECONDS = 2.0  # This is the time between two looks at the sockets' counts.
# Loss is measured over samples of at least this many packets. It has to show in several
# in a row, since TCP also loses a burst of packets as it finds a line's rate.
SAMPLE_PACKETS = 1000
NUM_SAMPLES = 2
# A smaller loss than these usually leaves most of a home's upload, and is not reported.
MIN_LOSS = 0.003
MIN_LOSS_WITH_BBR = 0.02


class LossMeter:
    """Asks for BBR on a socket, and follows the share of its packets that are lost."""

    def __init__(self, socket: Socket) -> None:
        self._socket = socket
        self._has_bbr = socket.ask_for_bbr()
        self._counts = PacketCounts()
        self._shares = deque([0.0] * NUM_SAMPLES, maxlen=NUM_SAMPLES)

    @property
    def loss(self) -> PacketLoss | None:
        """The recent loss, if it is worth reporting."""
        if min(self._shares) < (MIN_LOSS_WITH_BBR if self._has_bbr else MIN_LOSS):
            return None
        return PacketLoss(share=fmean(self._shares), has_bbr=self._has_bbr)

    def update(self, counts: PacketCounts) -> None:
        """Takes a sample, if the socket has sent enough since the last one."""
        sent = (counts.sent - self._counts.sent) % 2**32
        repeated = (counts.repeated - self._counts.repeated) % 2**32
        if sent < SAMPLE_PACKETS:
            return
        self._counts = counts
        self._shares.append(repeated / sent)
        if repeated and not self._has_bbr:  # The user may have loaded BBR by now.
            self._has_bbr = self._socket.ask_for_bbr()


class Uplink:
    """A machine's way out to all its peers.

    Args:
        bits_per_second: The most that all streams may send together, with the headers
            that the network adds. By default, there is no limit.

    Attributes:
        max_frame_bytes: The largest frame that suits the limit.
        loss: The latest result of `measure_loss`.
    """

    def __init__(self, bits_per_second: float = math.inf) -> None:
        self._bytes_per_second = bits_per_second / 8
        self.max_frame_bytes = int(
            min(FRAME_SECONDS * self._bytes_per_second, MAX_FRAME_BYTES)
        )
        self.loss: PacketLoss | None = None
        self._meters: dict[Socket, LossMeter] = {}
        self._lock = threading.Lock()
        # At the limit's rate, all that has been reserved will have left by this time.
        self._free_at = -math.inf

    def reserve(self, num_bytes: int) -> float:
        """Counts bytes against the limit, and returns the seconds until their turn."""
        with self._lock:
            now = time.monotonic()
            start = max(self._free_at, now - BURST_SECONDS)
            self._free_at = start + num_bytes / self._bytes_per_second
        return max(start - now, 0.0)

    def count_acknowledgements(self, num_bytes: int) -> None:
        """Counts the bytes that TCP has sent in answer to a peer's frame."""
        if self._free_at < time.monotonic() + MAX_ACKNOWLEDGEMENT_SECONDS:
            self.reserve(num_bytes)

    def adopt(self, group: SocketGroup) -> None:
        """Sets up the new connections of a channel or a server."""
        for socket in group.list_connected():
            if socket in self._meters:
                continue
            self._meters[socket] = LossMeter(socket)
            # Frames pile up in the kernel while TCP starts or repairs a loss, and would
            # then leave as fast as the line allows.
            if self._bytes_per_second < math.inf:
                socket.limit_rate(self._bytes_per_second)

    def measure_loss(self) -> PacketLoss | None:
        """Returns the worst loss of any open socket, if one is worth reporting."""
        losses = []
        for socket, meter in self._meters.copy().items():
            if (counts := socket.count_packets()) is None:
                del self._meters[socket]
                continue
            meter.update(counts)
            if meter.loss:
                losses.append(meter.loss)
        self.loss = max(losses, key=lambda loss: loss.share, default=None)
        return self.loss

    @contextlib.contextmanager
    def watching(
        self,
        run_dir: Path,
        note: Callable[[str], None],
        list_reported: Callable[[], list[PacketLoss]] = list,
    ) -> Iterator[None]:
        """Tells the user and `diamondc status` of lost packets during the block.

        Args:
            run_dir: Gets the file that `status` reads.
            note: Gets the same advice only once for each machine, on another thread.
            list_reported: At a coordinator, returns the losses of its sites.
        """
        published: list[PacketLoss] = []
        advised: set[tuple[int | None, bool]] = set()

        def publish() -> None:
            nonlocal published
            losses = [loss for loss in (self.measure_loss(), *list_reported()) if loss]
            if losses != published:
                write_packet_loss(run_dir, losses)
                published = losses
            for loss in losses:
                if (loss.site, loss.has_bbr) not in advised:
                    advised.add((loss.site, loss.has_bbr))
                    note(as_warning(loss.describe()))

        write_packet_loss(run_dir, [])  # A killed process may have left its file.
        try:
            with repeat_in_background(publish, WATCH_SECONDS, ignore=OSError):
                yield
        finally:
            write_packet_loss(run_dir, [])
