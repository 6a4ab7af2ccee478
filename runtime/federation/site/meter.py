"""Counts every byte that leaves a site, and enforces the limits of its policies.

A message's bytes are recorded on disk before it is sent, so a crash cannot leave a sent
message uncounted. `MeteredLink` wraps the connection itself, so it is the last to see
an outgoing message and the first to see an incoming one. It therefore also writes the
audit log, and decodes the coordinator's messages for the rest of the site's code.

The thread that sends activations and updates also drives the device, which would be
idle while they are hashed. The connection's own thread therefore logs them, just before
they leave. They wait in the connection's queue as any message does, and are not copied.
"""

import contextlib
import threading
from collections.abc import Callable, Generator, Mapping
from inspect import GEN_CLOSED, getgeneratorstate
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary import Policy
from diamond.runtime.actors.messages import Array, Message, RawMessage
from diamond.runtime.actors.rounds.protocol import Contribute, StageMessage, Train
from diamond.runtime.extensions.policy.daily_limit import charge_bytes
from diamond.runtime.federation.copies.protocol import CheckpointPiece
from diamond.runtime.federation.decoding import decode_at_site
from diamond.runtime.federation.messages.protocol import InstructionDelta, QuotaError
from diamond.runtime.federation.network.site import Connection, FromPeer
from diamond.runtime.federation.network.stream import Stream
from diamond.runtime.federation.site.audit import AuditLog
from diamond.runtime.federation.state.record import SiteFile
from diamond.runtime.federation.state.record_backup import store_backup_delta

# The count on disk is kept ahead of the true total by this share. The file then has to
# be written only when the total has grown by that share, and not for every message.
ADVANCE = 0.02
# Early in a run, that share is less than a stage sends in a step, and the device would
# wait for the disk in every step. For a `StageMessage`, the count is at least this far
# ahead.
STAGE_ADVANCE_BYTES = 2**20


class Meter:
    """A site's count of bytes, over all its connections.

    Args:
        site_file: The site's stored state, which has the run's total.
        run_dir: Where `site_file` is saved.

    Attributes:
        policies: The policies to enforce. The key of each is the path of its ledger,
            the file that counts the bytes sent under that policy in a day.
    """

    def __init__(self, site_file: SiteFile, run_dir: Path) -> None:
        self._file = site_file
        self.run_dir = run_dir
        self.policies: Mapping[Path, Policy] = {}
        self.num_bytes = site_file.bytes

    def reserve(self, total: int, *, is_stage_message: bool = False) -> None:
        """Increases the run's total to `total`, or raises `QuotaError`."""
        if total > self._file.bytes:
            # What is counted in advance would be lost to a policy's daily limit.
            least = STAGE_ADVANCE_BYTES if is_stage_message and not self.policies else 0
            try:
                self._record(total + max(int(ADVANCE * (total - 1)), least))
            except QuotaError:
                self._record(total)
        self.num_bytes = max(self.num_bytes, total)

    def count(self, total: int) -> None:
        """Increases the total by bytes that have already left, such as heartbeats."""
        with contextlib.suppress(QuotaError):
            self.reserve(total)
        self.num_bytes = max(self.num_bytes, total)

    def close(self) -> None:
        """Records the run's total without what was reserved in advance."""
        self._file.bytes = self.num_bytes
        self._file.write(self.run_dir)

    def _record(self, total: int) -> None:
        """Stores `total` and updates the daily counts, or raises `QuotaError`."""
        recorded = self._file.bytes
        if refusal := charge_bytes(self.policies, self.num_bytes, recorded, total):
            raise QuotaError(refusal)
        self._file.bytes = total
        self._file.write(self.run_dir)


class MeteredLink:
    """A `Link` that sends only what a `Meter` allows, and logs it first.

    Attributes:
        last_instruction: The fields of the latest instruction, if that has come as a
            `InstructionDelta`.
    """

    def __init__(self, connection: Connection, meter: Meter, audit: AuditLog) -> None:
        self._connection = connection
        self._meter = meter
        self._audit = audit
        self._earlier_bytes = meter.num_bytes
        self._backup: dict[str, Any] = {}
        self._peers: dict[Stream, int] = {}
        self.last_instruction: dict[str, Any] = {}
        self._lock = threading.Lock()
        # This writes the latest line that has been left to the connection's thread.
        self._line: Generator[None] | None = None

    @property
    def num_bytes(self) -> int:
        """The run's total as the connection has counted it, without queued messages."""
        direct = sum(x.num_sent_bytes for x in self._peers.copy())
        return self._earlier_bytes + self._connection.num_sent_bytes + direct

    def send(self, message: Message) -> None:
        """Queues a message from any thread, or raises `QuotaError`.

        If it cannot be logged, it stays here, and this or `receive` raises `RunError`.
        """
        with self._lock:
            size = self._connection.estimate_sent_bytes(message)
            self._reserve(size, is_stage_message=isinstance(message, StageMessage))
            # No line may overtake another, so that the log has the order of the wire.
            is_behind = self._line and getgeneratorstate(self._line) != GEN_CLOSED
            if isinstance(message, CheckpointPiece):  # `log_block` has covered it.
                self._connection.send(message)
            elif is_behind or isinstance(message, StageMessage | Contribute):
                self._line = self._audit.record(message)
                self._connection.send(message, self._line)
            else:
                self._audit.add_message(message)
                self._connection.send(message)

    def send_to_peer(self, stream: Stream, site: int, message: Message) -> None:
        """Does as `send` on another site's stream, which ends if the log fails."""
        with self._lock:
            self._reserve(
                stream.transfers.estimate_sent_bytes(message), is_stage_message=True
            )
            stream.send(message, self._audit.record(message, f"site {site}"))

    def _reserve(self, size: int, *, is_stage_message: bool) -> None:
        """Counts bytes that are about to leave. The caller holds the lock."""
        so_far = max(self._meter.num_bytes, self.num_bytes)
        self._meter.reserve(so_far + size, is_stage_message=is_stage_message)

    def count_peers(self, streams: dict[Stream, int]) -> None:
        """Also counts the bytes of `streams`, a live table of the direct routes."""
        self._peers = streams

    def settle_peer(self, stream: Stream) -> None:
        """Forgets a stream to another site that has ended, and keeps its count."""
        with self._lock:
            self._peers.pop(stream, None)
            self._earlier_bytes += stream.num_sent_bytes

    def put(self, arrival: FromPeer) -> None:
        """Has `receive` return what has come from another site."""
        self._connection.put(arrival)

    def log_block(self, kind: str, block: Array) -> None:
        """Logs bytes that are about to leave in many pieces, as if in one message."""
        with self._lock:
            self._audit.add_message(RawMessage({"kind": kind}, [block]))

    def divert(self, take: Callable[[Message], bool]) -> None:
        """Lets `take` have some messages as they arrive, before they are decoded."""
        self._connection.divert(take)

    def settle(self) -> None:
        """Brings the meter up to date, once the connection has ended."""
        self._meter.count(self.num_bytes)
        # A message was counted in full before it was sent. The rest of a transfer has
        # not left, and counts when a later connection sends it.
        if self._connection.is_transferring:
            self._meter.num_bytes = self.num_bytes

    def expect(self, kind: str) -> None:
        """Keeps the next message of a kind on disk, so that it outlasts a restart."""
        self._connection.expect(kind, kind)

    def hold(self) -> None:
        """Has `receive` wait through any outage of the network."""
        self._connection.hold()

    def end_hold(self) -> None:
        """Has `receive` fail again if the coordinator falls silent."""
        self._connection.end_hold()

    def measure_rate(self) -> float | None:
        """Returns the bits a second of the download while it is busy, if known."""
        return self._connection.measure_rate()

    def has_message(self) -> bool:
        """Returns whether `receive` would return, or raise, without waiting."""
        return self._connection.has_message()

    def receive(self) -> Message:
        """Waits for the next message, decodes it, and stores any record backup."""
        message = decode_at_site(self._connection.receive())
        if isinstance(message, InstructionDelta):
            self.last_instruction = (
                self.last_instruction | message.news | {"kind": Train.kind}
            )
            message = decode_at_site(RawMessage(self.last_instruction))
            self.last_instruction = message.header  # This leaves out any unknown keys.
        if isinstance(message, Train) and message.memo:
            store_backup_delta(self._meter.run_dir, self._backup, message.memo)
        return message
