"""Moves a large message in verified pieces, and skips those that the receiver has.

A `Stream` survives a broken connection, but neither a restart nor a long outage. What
has arrived of a large message therefore lies on the receiver's disk (`spool.py`), where
it also takes no memory. Before the message is sent anew, the receiver lists the digests
of the pieces that it has kept, and the sender leaves out each piece with the same
digest.

A *transfer* is a message that travels in this way. It has the usual header. Its arrays
follow as one sequence of bytes, which is cut into pieces of this form:

    16 bytes   the beginning of the piece's SHA-256
    1 byte     1 if the piece's bytes follow, and 0 if the receiver has them

Every large message is a transfer, and its file is deleted once it has arrived. A
receiver can also *expect* a message of some kind. That one is a transfer at any size,
and its file stays until the receiver has saved or passed on what it needs.
"""

import contextlib
import hashlib
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from diamond.runtime.actors import messages
from diamond.runtime.actors.messages import Array, Layouts, Message, RawMessage
from diamond.runtime.base.console.gauge import Gauge
from diamond.runtime.federation.network.errors import TransferError
from diamond.runtime.federation.network.frames import (
    FIRST_WINDOW_BYTES,
    Buffers,
    estimate_network_bytes,
)
from diamond.runtime.federation.network.spool import Spool

# A smaller message is sent again in a few seconds, which does not repay hashing each.
LARGE_BYTES = 8 * 2**20
PIECE_BYTES = 2**18
DIGEST_BYTES = 16
# Each array begins at a multiple of this, so that it can be used where it lies.
ALIGNMENT = 16
# A list of digests goes in many small messages, so that heartbeats pass between them.
DIGESTS_PER_MESSAGE = 64
# These bound the memory that a peer's lists take. They cover 64 GiB of a message.
MAX_DIGESTS = 2**18
MAX_LISTS = 4
KEPT = "kept"  # This is the kind of the messages that list digests.
ANY_KIND = ""
_NOUNS = {"model": "weights", "give": "a state", "state": "a state"}

ReadFn = Callable[[memoryview], object]
CheckFn = Callable[[dict[str, Any], Layouts], None]


class Transfers:
    """Turns the messages of one stream into bytes, and bytes into messages.

    Args:
        spool: Has the files. Without one, transfers arrive in memory.
        peer: The other end, such as "site 2". It also names the file of a large message
            that was not expected.
        note: Receives lines about a long transfer's progress, on any thread.

    Attributes:
        num_sent: How many transfers have been cut to their end.
    """

    def __init__(
        self,
        spool: Spool | None = None,
        peer: str = "",
        note: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._spool = spool
        self._peer = peer
        self._note = note
        self._usual_name = peer.replace(" ", "-")
        self._expected: dict[str, str] = {}  # This has the name of a file by kind.
        self._listed: dict[str, bytearray] = {}  # This has the peer's digests by kind.
        self._is_sending = self._is_receiving = False
        self.num_sent = 0

    @property
    def is_under_way(self) -> bool:
        """Whether a transfer in either direction has begun, and not ended."""
        return self._is_sending or self._is_receiving

    def list_unfinished(self) -> Buffers:
        """Returns the messages that list what an earlier stream has left on disk."""
        return self._list_kept(ANY_KIND, self._usual_name)

    def expect(self, kind: str, name: str) -> Buffers:
        """Has the peer's next message of a kind go to the file `name`.

        This returns the messages that say so, which must precede the request for it.
        """
        self._expected[kind] = name
        return itertools.chain(_encode_list(kind, b""), self._list_kept(kind, name))

    def _list_kept(self, kind: str, name: str) -> Iterator[memoryview | None]:
        pieces = self._spool.iter_pieces(name, PIECE_BYTES) if self._spool else ()
        digests = map(_digest, itertools.islice(pieces, MAX_DIGESTS))
        while some := b"".join(itertools.islice(digests, DIGESTS_PER_MESSAGE)):
            yield from _encode_list(kind, some)

    def _choose_list(self, message: Message) -> str | None:
        """Returns the key of a message's digests, or None if it is no transfer."""
        if message.kind in self._listed:
            return message.kind
        return ANY_KIND if _find_offsets(message.layouts)[-1] >= LARGE_BYTES else None

    def estimate_sent_bytes(self, message: Message) -> int:
        """Returns at most how many bytes a message would now put on the network."""
        header, *arrays = messages.encode_message(message)
        if (key := self._choose_list(message)) is None:
            return estimate_network_bytes(len(header) + message.num_bytes)
        size = _find_offsets(message.layouts)[-1]
        size += (DIGEST_BYTES + 1) * math.ceil(size / PIECE_BYTES)
        listed = _split_digests(self._listed.get(key, b""))
        pairs = zip(listed, _cut_into_pieces(arrays), strict=False)
        kept = [len(piece) for digest, piece in pairs if _digest(piece) == digest]
        # The digest of a piece that is left out takes a frame of its own.
        frames = len(kept) * estimate_network_bytes(1)
        return estimate_network_bytes(len(header) + size - sum(kept)) + frames

    def encode(self, message: Message) -> Buffers:
        """Returns a message's bytes. Pieces are cut and hashed as they are sent."""
        header, *arrays = messages.encode_message(message)
        if (key := self._choose_list(message)) is None:
            return [header, *arrays]
        # A list serves only once, since the transfer overwrites the peer's file.
        listed = _split_digests(self._listed.pop(key, b""))
        title = f"sending {_NOUNS.get(message.kind, 'a message')} to {self._peer}"
        return itertools.chain([header], self._write_pieces(arrays, listed, title))

    def _write_pieces(
        self, arrays: Sequence[memoryview], listed: Iterator[bytes], title: str
    ) -> Iterator[memoryview | None]:
        self._is_sending = True
        gauge = Gauge(title, sum(map(len, arrays)), self._note)
        num_sent_bytes = 0
        for piece in _cut_into_pieces(arrays):
            digest = _digest(piece)
            follows = digest != next(listed, None)
            yield memoryview(digest + bytes([follows]))
            yield memoryview(piece) if follows else None
            # The first window is handed to the system at once, whatever the link's
            # rate.
            num_sent_bytes += follows * len(piece)
            is_timed = follows and num_sent_bytes > FIRST_WINDOW_BYTES
            (gauge.add if is_timed else gauge.skip)(len(piece))
        self._is_sending = False
        self.num_sent += 1

    def decode(self, read_into: ReadFn, check: CheckFn) -> RawMessage | None:
        """Reads a message as `decode_message` does. A list of digests gives None.

        The arrays of a transfer may be read-only.

        Raises:
            TransferError: If a piece is damaged, or cannot be written.
        """
        header, layouts = messages.decode_header(read_into)
        if (kind := header["kind"]) == KEPT:
            self._read_list(read_into, header, layouts)
            return None
        check(header, layouts)
        *offsets, size = _find_offsets(layouts)
        name = self._expected.pop(kind, None)
        if not size or (name is None and size < LARGE_BYTES):
            arrays = [messages.read_array(read_into, *layout) for layout in layouts]
            return RawMessage(header, arrays)
        self._is_receiving = True
        title = f"receiving {_NOUNS.get(kind, 'a message')} from {self._peer}"
        gauge = Gauge(title, size, self._note)
        data = self._read_pieces(read_into, name or self._usual_name, size, gauge)
        if self._spool and name is None:
            self._spool.remove(self._usual_name)
        self._is_receiving = False
        views: list[Array] = [
            np.ndarray(shape, messages.DTYPES[dtype], data, offset)
            for (dtype, shape), offset in zip(layouts, offsets, strict=True)
        ]
        return RawMessage(header, list(map(messages.check_booleans, views)))

    def _read_pieces(
        self, read_into: ReadFn, name: str, size: int, gauge: Gauge
    ) -> Any:
        """Returns a buffer with a transfer's bytes, on disk if there is room for it."""
        spool = self._spool
        prefix = bytearray(DIGEST_BYTES + 1)
        with spool.open(name, size) if spool else contextlib.nullcontext() as file:
            memory = np.empty(0 if file else size, np.uint8).data
            for start in range(0, size, PIECE_BYTES):
                read_into(memoryview(prefix))
                piece: bytes | bytearray = bytearray(min(PIECE_BYTES, size - start))
                if follows := prefix[-1]:
                    read_into(memoryview(piece))
                elif spool:
                    kept = spool.read_piece(name, start, len(piece))
                    piece = kept if len(kept) == len(piece) else b""
                if not piece or _digest(piece) != prefix[:-1]:
                    raise TransferError("a piece of a message is damaged")
                if not file:
                    memory[start : start + len(piece)] = piece
                elif follows:
                    file.seek(start)
                    file.write(piece)
                (gauge.add if follows else gauge.skip)(len(piece))
            return spool.map(name, file, size) if spool and file else memory

    def _read_list(
        self, read_into: ReadFn, header: dict[str, Any], layouts: Layouts
    ) -> None:
        """Adds to the digests that the peer has listed. An empty list begins anew."""
        match header.get("of"), layouts:
            case str(kind), [("uint8", (size,))] if len(kind) < 32:
                listed = self._listed.setdefault(kind, bytearray())
                is_short = len(listed) + size <= MAX_DIGESTS * DIGEST_BYTES
                if is_short and len(self._listed) <= MAX_LISTS:
                    listed += messages.read_array(read_into, *layouts[0]).data
                    if not size:
                        listed.clear()
                    return
        raise messages.MalformedError("it is no short list of digests")


def _digest(piece: bytes | bytearray) -> bytes:
    return hashlib.sha256(piece).digest()[:DIGEST_BYTES]


def _split_digests(listed: bytes | bytearray) -> Iterator[bytes]:
    starts = range(0, len(listed), DIGEST_BYTES)
    return (bytes(listed[start : start + DIGEST_BYTES]) for start in starts)


def _encode_list(kind: str, digests: bytes) -> Buffers:
    message = RawMessage({"kind": KEPT, "of": kind}, [np.frombuffer(digests, np.uint8)])
    return [*messages.encode_message(message), None]


def _find_offsets(layouts: Layouts) -> list[int]:
    """Returns where each array begins in a transfer, and last the transfer's size."""
    sizes = (messages.DTYPES[x].itemsize * math.prod(shape) for x, shape in layouts)
    return [0, *itertools.accumulate(size + -size % ALIGNMENT for size in sizes)]


def _cut_into_pieces(arrays: Sequence[memoryview]) -> Iterator[bytearray]:
    """Yields the pieces of a transfer, with zeros between its arrays."""
    piece = bytearray()
    for array in arrays:
        while array:
            count = PIECE_BYTES - len(piece)
            piece += array[:count]
            piece += bytes(-len(piece) % ALIGNMENT)
            array = array[count:]
            if len(piece) == PIECE_BYTES:
                yield piece
                piece = bytearray()
    if piece:
        yield piece
