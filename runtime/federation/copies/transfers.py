"""Moves one checkpoint from a site to the coordinator's disk, or from there to a site.

Nothing here waits. The owner of a transfer hands it each message that has its token.
"""

import secrets
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from diamond.runtime.actors.messages import Array, Layouts
from diamond.runtime.base.storage.run_layout import MAX_INPUTS_BYTES
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.federation.copies import packing
from diamond.runtime.federation.copies import protocol as wire
from diamond.runtime.federation.copies.interfaces import Gateway
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import MAX_SAVED_STEPS
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.stages.saved_arrays import SavedArrays
from diamond.runtime.federation.stages.spec import NamedLayouts

# The pieces in flight to a site allow 160 Mbit/s at a round trip of 100 ms. Larger ones
# would hold up a stop on a thin link.
_PIECE_BYTES = 2**19


@dataclass(eq=False)
class Source:
    """A packed checkpoint on the coordinator's disk, which may still be growing.

    Attributes:
        replica: As in `OfferCheckpoint`, like `lacks` and `fingerprint`.
        size: The size of the whole packed checkpoint, once that is known.
        has_failed: Whether it is damaged, or will never be whole.
    """

    file: packing.PackedFile
    replica: int | None = None
    lacks: list[str] = field(default_factory=list)
    fingerprint: str = ""
    size: int | None = None
    has_failed: bool = False

    @property
    def is_whole(self) -> bool:
        """Whether all bytes are there."""
        return self.file.num_bytes == self.size


def _check_arrays(header: Mapping[str, Any], layouts: Layouts) -> None:
    """Bounds the memory that a message takes before its transfer has seen it."""
    match header["kind"] == wire.CheckpointPiece.kind, layouts:
        case True, [("uint8", (size,))] if 0 < size <= wire.MAX_PIECE_BYTES:
            return
        case False, []:
            return
    raise ValueError(f"sent `{header['kind']}` with other arrays than the plan has")


class Transfer:
    """The way of one packed checkpoint over one connection."""

    def __init__(
        self,
        gateway: Gateway,
        connection: SiteConnection,
        checkpoint: CheckpointId,
        source: Source,
    ) -> None:
        self._gateway = gateway
        self.connection = connection
        self.checkpoint = checkpoint
        self.source = source
        self.token = secrets.randbits(48)
        for kind in wire.FROM_SITE:
            connection.owed.delegate(kind, _check_arrays)

    @property
    def is_cut_off(self) -> bool:
        """Whether the connection has ended."""
        is_open = self.connection.number in self._gateway.connections
        return bool(self.connection.dropped_for) or not is_open

    def owns(self, connection: SiteConnection, message: wire.TransferMessage) -> bool:
        """Returns whether a message belongs here. No other site can use the token."""
        return connection is self.connection and message.token == self.token


class Upload(Transfer):
    """A packed checkpoint that a site sends.

    Attributes:
        request: What the site is asked for.
        lacks_consent: Whether the site has answered that it may send no copies.
        is_from_other_replica: As in `AnnounceCheckpoint`.
        inputs: How to prepare the model's inputs, once `unpack` has come across that.
    """

    def __init__(
        self,
        gateway: Gateway,
        connection: SiteConnection,
        checkpoint: CheckpointId,
        source: Source,
        *,
        stage: SavedArrays,
        purpose: str,
        has_inputs: bool,
    ) -> None:
        super().__init__(gateway, connection, checkpoint, source)
        self._stage = stage
        self.lacks_consent = False
        self.is_from_other_replica = False
        self.inputs: dict[str, Any] | None = None
        self._num_unconfirmed = 0
        step, history = self.checkpoint
        assert history is not None  # Every checkpoint of a stage has one.
        self.request = wire.RequestCheckpoint(
            token=self.token,
            step=step,
            history=history,
            purpose=purpose,
            has_inputs=has_inputs,
            start=self.source.file.num_bytes,
        )

    def ask(self) -> None:
        """Asks for the bytes that the file lacks."""
        self._gateway.send(self.connection, self.request)

    @property
    def has_failed(self) -> bool:
        """Whether the packed checkpoint is damaged, or will never be whole."""
        return self.source.has_failed or (self.is_cut_off and not self.source.is_whole)

    def receive(self, message: wire.TransferMessage) -> None:
        """Takes a message, or raises `ValueError` with a reason to drop the site."""
        source = self.source
        match message:
            case wire.AnnounceCheckpoint() if source.size is None:
                layouts = self._list_arrays(message)
                self._receiver = packing.CheckpointReceiver(source.file, layouts)
                self.is_from_other_replica = message.is_from_other_replica
                source.lacks = message.lacks
                source.fingerprint = message.fingerprint
                source.size = self._receiver.size
                source.has_failed = source.file.num_bytes > source.size
                # Only a site can make up for the arrays that a packed checkpoint lacks.
                if message.lacks and self.request.purpose != wire.STAGE:
                    source.has_failed = True
            case wire.CheckpointPiece() if source.size is not None:
                self._receiver.add(message)
                self._num_unconfirmed += 1
            case wire.Cancel():
                source.has_failed = True
                self.lacks_consent = message.lacks_consent
            case _:
                raise ValueError(f"sent `{message.kind}` out of turn")

    def _list_arrays(self, announced: wire.AnnounceCheckpoint) -> NamedLayouts:
        request = self.request
        stage = self._stage
        if (
            bool(announced.inputs) != request.has_inputs
            or announced.inputs > MAX_INPUTS_BYTES
        ):
            raise ValueError("sent a model with malformed preprocessing")
        is_model = request.purpose == wire.MODEL
        layouts = dict(stage.model if is_model else stage.select(announced.lacks))
        if announced.inputs:
            layouts[packing.INPUTS] = "uint8", (announced.inputs,)
        return layouts

    def confirm(self) -> None:
        """Lets the site send further pieces. It pauses while this is not called."""
        for _ in range(self._num_unconfirmed):
            self._gateway.send(self.connection, wire.Ack(self.token))
        self._num_unconfirmed = 0

    def cancel(self) -> None:
        """Lets the site stop."""
        self._gateway.send(self.connection, wire.Cancel(self.token))

    def unpack(self) -> Iterator[tuple[str, Array]]:
        """Yields the arrays of a whole upload, or raises `DamagedTransferError`."""
        try:
            for name, array in self._receiver.unpack():
                if name == packing.INPUTS:
                    self.inputs = _parse_inputs(array)
                else:
                    yield name, array
        except packing.DamagedTransferError:
            self.source.has_failed = True
            raise


def _parse_inputs(octets: Array) -> dict[str, Any]:
    try:
        return check_type(dict, parse_json(octets.tobytes()))
    except ValueError, TypeError:
        raise packing.DamagedTransferError("its preprocessing is malformed") from None


class Download(Transfer):
    """A packed checkpoint for a site that waits for its stage.

    Attributes:
        wanted_at: The monotonic time at which its owner last had use for it.
        start: The number of bytes that the site had already, once it has said so.
        must_restart: Whether the site needs a new offer, although the source is sound.
    """

    def __init__(
        self,
        gateway: Gateway,
        connection: SiteConnection,
        checkpoint: CheckpointId,
        source: Source,
    ) -> None:
        super().__init__(gateway, connection, checkpoint, source)
        self.wanted_at = 0.0
        self.start: int | None = None
        self.must_restart = False
        self._offer: wire.OfferCheckpoint | None = None
        self._size = 0
        self._num_sent = 0  # in bytes
        self._num_in_flight = 0  # in pieces

    def advance(self) -> None:
        """Sends what the source has so far, as fast as the site confirms it."""
        source = self.source
        if source.size is None:
            return
        if self._offer is None:
            self._offer = self._make_offer()
            self._size = source.size
            self._gateway.send(self.connection, self._offer)
        elif source.fingerprint != self._offer.fingerprint:
            # The site that was asked for the rest has written its checkpoint anew.
            self.must_restart = True
        elif self.start is not None:
            self._send_pieces()

    def _make_offer(self) -> wire.OfferCheckpoint:
        step, history = self.checkpoint
        assert history is not None  # Every checkpoint of a stage has one.
        return wire.OfferCheckpoint(
            token=self.token,
            step=step,
            history=history,
            lacks=self.source.lacks,
            replica=self.source.replica,
            # If the run keeps its best step, that is the oldest in the record.
            kept_step=min((x.step for x in self._gateway.record.saved), default=None),
            fingerprint=self.source.fingerprint,
        )

    def _send_pieces(self) -> None:
        file = self.source.file
        while (
            self._num_in_flight < wire.PIECES_IN_FLIGHT
            and self._num_sent < file.num_bytes
        ):
            size = min(file.num_bytes - self._num_sent, _PIECE_BYTES)
            piece = file.read(self._num_sent, size)
            self._gateway.send(
                self.connection, wire.CheckpointPiece(self.token, [piece])
            )
            self._num_sent += size
            self._num_in_flight += 1

    def receive(self, message: wire.TransferMessage) -> None:
        """Takes a message, or raises `ValueError` with a reason to drop the site."""
        is_sent = self.start is not None and self._num_sent == self._size
        match message:
            case wire.AcceptCheckpoint(_, start) if self.start is None:
                if not 0 <= start <= self._size:
                    raise ValueError("claimed more of its stage than the plan has")
                self.start = self._num_sent = start
            case wire.Ack() if self._num_in_flight:
                self._num_in_flight -= 1
            case wire.Stored(_, saved) if is_sent and len(saved) <= MAX_SAVED_STEPS:
                self.connection.saved = [
                    *(x for x in saved if x != self.checkpoint),
                    self.checkpoint,
                ]
            case wire.Cancel() if is_sent and self.start:
                # The damage may be in the bytes that the site had, and has now deleted.
                self.must_restart = True
            case wire.Cancel() if is_sent:
                self.source.has_failed = True
            case _:
                raise ValueError(f"sent `{message.kind}` out of turn")
