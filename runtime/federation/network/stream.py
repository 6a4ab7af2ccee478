"""Runs one end of a connection: it sends heartbeats, survives breaks, and closes.

A *stream* carries messages in both directions, as the frames of `frames.py`. Any frame
shows that the peer is alive, so a large message on a slow link causes no timeout. Each
end starts with a BEAT, and then beats often enough that the other does not time out.

A stream outlives the gRPC *call* that carries it. If the network breaks the call, the
site makes a new one. Each end's first BEAT then says how many frames it has read, and
the other goes on from there. No message is lost or repeated, so the owners notice
nothing. A stream that is held (`hold.py`) waits for that call without any limit.
"""

import collections
import itertools
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from diamond.runtime.actors.messages import MalformedError, Message
from diamond.runtime.base.storage.packet_loss import PacketLoss
from diamond.runtime.federation.network import limits, traffic
from diamond.runtime.federation.network.errors import ClosedError, TransferError
from diamond.runtime.federation.network.frames import (
    BEAT,
    BEAT_FIELDS,
    BYE,
    DATA,
    LOSS_FIELDS,
    MAX_FRAME_BYTES,
    WINDOW_BYTES,
    Buffers,
    ReadFrames,
    SentFrames,
    Windows,
)
from diamond.runtime.federation.network.hold import Hold
from diamond.runtime.federation.network.silence import BEATS_PER_TIMEOUT, Silence
from diamond.runtime.federation.network.transfers import CheckFn, Transfers
from diamond.runtime.federation.network.uplink import Uplink

MIN_BEAT_SECONDS = 0.05
# Each stream measures silence by counting the ticks of a timer thread. The ticks are
# far apart to save CPU time, because the coordinator has such a thread for every site.
TICK_SECONDS = 1.0
MIN_TICKS_PER_TIMEOUT = 20
# After a `Stream` has ended, the gRPC call that carried it stays open for up to this
# long, so that the call's final status can tell the peer the reason.
LAST_WORDS_SECONDS = 5.0
# An end confirms frames this often in a window, so that its peer never has to pause.
BEATS_PER_WINDOW = 4
_BEAT_BYTES = len(BEAT) + BEAT_FIELDS.size


class _Call(NamedTuple):
    number: int
    frames: Iterator[bytes]
    cancel: Callable[[], object]


class Stream:
    """Carries messages over two-way gRPC calls, for a site or for the coordinator.

    The *owner* is the `SiteServer` or `Connection` that has made the stream. For each
    call, it passes `write_frames()` to gRPC as the frames to send, and then passes the
    frames that gRPC receives to `attach`.

    Args:
        timeout: Seconds of silence after which the stream ends with `TimeoutError`.
        check: Is called with a message's header and the layouts of its arrays, before
            the arrays are allocated. If it raises, the stream ends.
        deliver: Gets each message and, last, the exception that ended the stream. It
            must not block. The owner calls `mark_read` for each message that it takes.
        transfers: Encodes and decodes the messages.
        windows: Is shared by all streams of the owner.
        peer: This stream's index in `windows`.
        redial: At a site, makes and attaches a new call.
        uplink: Is shared by all streams of the machine, and limits their rate.

    Attributes:
        ending: Why the stream has ended, or None while it is open.
        moved_at: The monotonic time at which a message last made progress, in either
            direction. Heartbeats do not count.
        hold: Lets the owner keep the stream open beyond its timeout.
        arrivals: Measures the rate at which the peer's messages arrive.
        peer_loss: The loss of packets that the peer's latest beat has reported.
    """

    def __init__(
        self,
        timeout: float,
        check: CheckFn,
        deliver: Callable[[Message | Exception], None],
        transfers: Transfers | None = None,
        *,
        windows: Windows | None = None,
        peer: int = 0,
        redial: Callable[[], object] | None = None,
        uplink: Uplink | None = None,
    ) -> None:
        self._timeout = timeout
        self._check = check
        self._deliver = deliver
        self.transfers = transfers or Transfers()
        self._windows = windows or Windows()
        self._peer = peer
        self._max_unread_bytes = limits.MAX_UNREAD_BYTES // self._windows.num_peers
        self._redial = redial
        self._uplink = uplink or Uplink()
        self.peer_loss: PacketLoss | None = None
        self.ending: Exception | None = None
        self.moved_at = -math.inf
        self.hold = Hold()
        self._threads = [
            threading.Thread(target=work, daemon=True)
            for work in (self._read, self._decode, self._watch)
        ]
        # Only one call's thread at a time takes frames from the outbox.
        self._writing = threading.Lock()
        # This lock guards all the attributes that follow.
        self._changed = threading.Condition()
        self._outbox: collections.deque[Iterator[bytes]] = collections.deque()
        self._unread_sizes: collections.deque[int] = collections.deque()
        self._is_closing = self._has_answer = False
        self._peer_timeout = timeout
        self._silence = Silence()
        self._stalled_seconds = 0.0
        self._last_beat = -math.inf
        self._must_ask = False
        # `hurry` sets this, and the next tick clears it, so each call of `hurry`
        # applies to one tick only.
        self._patience: float | None = None
        self._sent = SentFrames(self._uplink.max_frame_bytes)
        self._backlog = ReadFrames()
        self.arrivals = self._backlog.arrivals
        self._num_read = 0  # DATA frames
        # These are the bytes decoded during this call, and the count at which the peer
        # needs the next confirmation.
        self._carried = self._confirm_at = 0
        # The peer grants this with each beat. It is None until a call's first beat.
        self._window: int | None = None
        self._num_calls = 0
        self._call = _Call(0, iter(()), lambda: None)
        self._must_repeat = self._must_ask_last = self._has_said_bye = False
        self._frame_bytes = self._acknowledgement_bytes = 0
        self._has_ended = threading.Event()
        self._is_released = threading.Event()
        self._queue(self.transfers.list_unfinished())

    @property
    def num_sent_bytes(self) -> int:
        """An estimate of what this end has sent, with all that the network adds."""
        return self._frame_bytes + self._acknowledgement_bytes

    @property
    def is_broken(self) -> bool:
        """Whether the stream is waiting for a new call."""
        return self._silence.broken_after < math.inf

    @property
    def num_queued(self) -> int:
        """The messages that wait to be sent, or are being sent."""
        return len(self._outbox)

    def attach(self, frames: Iterator[bytes], cancel: Callable[[], object]) -> None:
        """Reads from the call for which `write_frames` was last called.

        Args:
            frames: What the call receives. If they just end, the call counts as broken.
                If they raise an error, the stream ends with it.
            cancel: Aborts the call. It is called when another call takes over. It is
                also called after the stream has ended, as soon as `release` allows it
                or `LAST_WORDS_SECONDS` have passed. It must not block.
        """
        with self._changed:
            former = self._call
            self._call = _Call(self._num_calls, frames, cancel)
            self._changed.notify_all()
        former.cancel()
        if not former.number:
            for thread in self._threads:
                thread.start()

    def send(self, message: Message, prelude: Iterable[None] = ()) -> None:
        """Queues a message, or drops it if the stream is over.

        The writing thread runs through `prelude` before the message's first byte, and
        may send a heartbeat after each item. An error in it ends the stream.
        """
        # The message is encoded on this thread, so that an error reaches the caller.
        self._queue(self.transfers.encode(message), prelude)

    def expect(self, kind: str, name: str) -> None:
        """Has the peer's next message of a kind complete the spool's file `name`.

        This must precede the request for that message.
        """
        self._queue(self.transfers.expect(kind, name))

    def _queue(self, buffers: Buffers, prelude: Iterable[None] = ()) -> None:
        pauses = (b"" for _ in prelude)
        with self._changed:
            if self.ending is None and not self._is_closing:
                self._outbox.append(itertools.chain(pauses, self._sent.cut(buffers)))
                self._changed.notify_all()

    def mark_read(self) -> None:
        """Notes that the owner has taken a message, which makes room for another."""
        with self._changed:
            # The decoding thread waits only while too much is unread. At any other
            # time, a notification would just wake the writing thread for nothing.
            if not self._may_read():
                self._changed.notify_all()
            self._unread_sizes.popleft()

    def begin_close(self) -> None:
        """Has the stream end with a BYE, once the peer has read all that is queued.

        If the peer stops reading, the stream ends after the timeout. An absent peer is
        not waited for.
        """
        with self._changed:
            self._is_closing = self._must_ask_last = True
            self._changed.notify_all()

    def abandon_transfer(self) -> None:
        """Ends the stream at once if closing it would wait for a transfer."""
        if self.transfers.is_under_way:
            self.end(TransferError("the other end was stopped"))

    def wait_for_answer(self) -> bool:
        """Waits for the peer's first beat. Returns False if the stream ends first."""
        with self._changed:
            self._changed.wait_for(lambda: self._has_answer or self.ending is not None)
            return self._has_answer

    def wait_for_end(self, seconds: float | None = None) -> None:
        """Blocks until the stream has ended, or for at most `seconds`."""
        self._has_ended.wait(seconds)

    def end(self, ending: Exception) -> None:
        """Ends the stream at once, unless it has ended. What is queued is lost."""
        with self._changed:
            if self.ending is None:
                self.ending = ending
                self._outbox.clear()
                self._backlog.close(EOFError())
                self._deliver(ending)
                self._changed.notify_all()
                self._has_ended.set()

    def hurry(self, patience: float) -> None:
        """Asks for a beat at the next tick, and times out early if one is overdue.

        Args:
            patience: The stream does not end early before this many seconds of silence,
                even if the beat is overdue.
        """
        self._patience = patience

    def release(self) -> None:
        """Lets the call be aborted now, and not `LAST_WORDS_SECONDS` after the end."""
        self._is_released.set()

    def join(self) -> None:
        """Waits for the threads of a stream that has ended."""
        for thread in self._threads:
            thread.join()

    def write_frames(self) -> Iterator[bytes]:
        """Returns a new call's frames, which end with the stream or the next call."""
        with self._changed:
            self._num_calls += 1
            self._window = None
            self._must_repeat = True
            self._carried = 0
            self._last_beat = -math.inf
            self._changed.notify_all()
            return self._write(self._num_calls)

    def _write(self, number: int) -> Iterator[bytes]:
        try:
            while True:
                with self._writing:
                    if (frame := self._wait_for_frame(number)) is None:
                        return
                    size = traffic.estimate_frame_bytes(len(frame))
                    self._frame_bytes += size
                pause = self._uplink.reserve(size)
                # A beat counts against the limit, but the peer must not wait for it.
                if pause and frame.startswith(DATA):
                    self._has_ended.wait(pause)
                yield frame
        except Exception as error:  # gRPC would only cancel the call.
            self.end(error)

    def _wait_for_frame(self, number: int) -> bytes | None:
        """Returns the next frame for a call, or None if that call is over."""
        while True:
            with self._changed:
                if self.ending is not None or number != self._num_calls:
                    return None
                interval = max(self._peer_timeout / BEATS_PER_TIMEOUT, MIN_BEAT_SECONDS)
                pause = self._last_beat + interval - time.monotonic()
                if pause <= 0 or self._must_ask:
                    return self._make_beat()
                # Only the peer's first beat tells which frames it lacks.
                if self._window is not None:
                    if self._must_repeat:
                        self._must_repeat = False
                        self._sent.rewind()
                    if self._sent.to_repeat:
                        return self._sent.to_repeat.popleft()
                # No call follows a BYE, so all before it has to be confirmed first.
                if self._is_closing and not (self._outbox or self._has_said_bye):
                    if not self._sent.num_bytes:
                        self._has_said_bye = True
                        return BYE
                    if self._must_ask_last:
                        self._must_ask = True
                        self._must_ask_last = False
                        continue
                if not self._outbox or self._sent.num_bytes >= (self._window or 0):
                    self._changed.wait(pause)
                    continue
                frames = self._outbox[0]
                num_sent = self.transfers.num_sent
            # This may hash or read from the disk, for which no other thread should
            # wait.
            frame = next(frames, None)
            with self._changed:
                if frame:
                    is_last = self.transfers.num_sent > num_sent
                    self._sent.add(frame, is_of_transfer=is_last)
                    return frame
                if frame is None and self._outbox:  # The end of the stream empties it.
                    self._outbox.popleft()

    def _make_beat(self) -> bytes:
        timeout = 0 if self._must_ask else self._timeout
        window = self._windows.grant(self._peer, self._carried)
        self._confirm_at = self._carried + window // BEATS_PER_WINDOW
        self._last_beat = time.monotonic()
        self._must_ask = False
        room = max(window - self._backlog.num_bytes, 0)
        beat = BEAT + BEAT_FIELDS.pack(self._num_read, timeout, room)
        if self._redial and (loss := self._uplink.loss):
            beat += LOSS_FIELDS.pack(loss.share, loss.has_bbr)
        return beat

    def _take_chunk(self) -> memoryview:
        """Returns the next DATA frame's contents, and lets the peer send more."""
        frame = self._backlog.take()
        with self._changed:
            self._carried += len(frame)
            if self._carried >= self._confirm_at:
                self._windows.note_busy(self._peer)
                self._last_beat = -math.inf
                self._changed.notify_all()
        return memoryview(frame)[len(DATA) :]

    def _decode(self) -> None:
        """Delivers messages until the stream ends."""
        chunk = memoryview(b"")
        size = 0

        def read_into(buffer: memoryview) -> None:
            nonlocal chunk, size
            size += len(buffer)
            while buffer:
                chunk = chunk or self._take_chunk()
                count = min(len(buffer), len(chunk))
                buffer[:count] = chunk[:count]
                buffer = buffer[count:]
                chunk = chunk[count:]

        try:
            while True:
                size = 0
                message = self.transfers.decode(read_into, self._check)
                self.arrivals.end_message()
                if chunk:
                    raise MalformedError("it is longer than its header says")
                with self._changed:
                    if self.ending is not None:
                        return
                    # Once the stream is closing, the owner takes no more messages, so
                    # they are discarded.
                    if message and not self._is_closing:
                        self._unread_sizes.append(size)
                        self._deliver(message)
                    del message
                    self._changed.wait_for(self._may_read)
        except Exception as error:
            # A traceback would keep the arrays of a half-read message in memory.
            self.end(error.with_traceback(None))

    def _may_read(self) -> bool:
        """Returns whether the owner has left few enough messages unread to go on."""
        sizes = self._unread_sizes
        is_full = (
            len(sizes) >= limits.MAX_UNREAD_MESSAGES
            or sum(sizes) >= self._max_unread_bytes
        )
        return not is_full or self._is_closing or self.ending is not None

    def _read(self) -> None:
        """Reads frames until the peer ends the stream, whose messages still count."""
        try:
            self._read_calls()
        except Exception as error:
            self._silence.is_listening = False
            self._backlog.close(error)

    def _read_calls(self) -> None:
        """Reads one call after the other, and raises why the stream has ended."""
        while self.ending is None:
            call = self._call
            self._read_frames(call.frames, call.number)
            self._silence.note_break()
            # A peer that has read a BYE ends the call on purpose.
            if self._has_said_bye or self.ending is not None:
                break
            if self._redial:
                self._redial()
            with self._changed:
                while self._call is call and self.ending is None:
                    self._changed.wait()
        if self._redial:  # The watching thread may have aborted only an earlier call.
            self._call.cancel()
        raise EOFError

    def _read_frames(self, frames: Iterator[bytes], number: int) -> None:
        """Handles the frames of one call, until it breaks or is replaced."""
        rate = limits.RateLimit(limits.MESSAGES_PER_SECOND, limits.MESSAGES_PER_SECOND)
        while self.ending is None:
            self._silence.is_listening = True
            if (frame := next(frames, None)) is None:
                return
            while len(frame) < MAX_FRAME_BYTES and not rate.allows():
                time.sleep(1 / limits.MESSAGES_PER_SECOND)
            with self._changed:
                # Once a newer call has told the peer how far this end has read, the
                # peer repeats the frames that are left in this one.
                if number != self._num_calls:
                    return
                self._hear(frame)
            self._backlog.wait_for_room()

    def _hear(self, frame: bytes) -> None:
        """Ends the present silence, and counts a frame or acts on it."""
        self._silence.end(self._timeout)
        self.hold.note_frame(self._timeout)
        size = len(frame)
        acknowledgement_bytes = traffic.estimate_acknowledgement_bytes(size)
        self._acknowledgement_bytes += acknowledgement_bytes
        self._uplink.count_acknowledgements(acknowledgement_bytes)
        if frame.startswith(DATA):
            self._num_read += 1
            self.moved_at = time.monotonic()
            self._backlog.add(frame)
        elif frame.startswith(BEAT) and size - _BEAT_BYTES in (0, LOSS_FIELDS.size):
            self.peer_loss = self._decode_loss(frame[_BEAT_BYTES:])
            self._hear_beat(*BEAT_FIELDS.unpack_from(frame, len(BEAT)))
        elif frame == BYE:
            raise ClosedError
        else:
            raise MalformedError("a frame is of no known type")

    def _decode_loss(self, fields: bytes) -> PacketLoss | None:
        """Returns the loss that the end of a beat reports, if that is a valid share."""
        if not fields:
            return None
        share, has_bbr = LOSS_FIELDS.unpack(fields)
        return PacketLoss(share, has_bbr, site=self._peer) if 0 < share <= 1 else None

    def _hear_beat(self, num_confirmed: int, peer_timeout: float, window: int) -> None:
        """Takes note of how far the peer has read, and of how often it needs a beat."""
        with self._changed:
            if self._sent.confirm(num_confirmed):
                self._stalled_seconds = 0.0
                # A last confirmation may come a whole beat after the last byte, and
                # would give a peer that hangs that much more time.
                if self._sent.num_bytes or self._outbox:
                    self.moved_at = time.monotonic()
            if self._window is None:
                self._acknowledgement_bytes += traffic.HANDSHAKE_BYTES
            self._window = min(window, WINDOW_BYTES)
            if 0 < peer_timeout < self._peer_timeout:
                self._peer_timeout = peer_timeout
            if peer_timeout == 0:
                self._last_beat = -math.inf
            self._has_answer = True
            self._changed.notify_all()

    def _watch(self) -> None:
        """Ends the stream if it falls silent, and aborts the call after any end."""
        # Ticks are counted instead of reading a clock, so that time during which this
        # process was suspended does not count as the peer's silence.
        tick = min(TICK_SECONDS, self._timeout / MIN_TICKS_PER_TIMEOUT)
        while not self._has_ended.wait(tick):
            self._count_tick(tick)
        self._is_released.wait(LAST_WORDS_SECONDS)
        self._call.cancel()

    def _count_tick(self, tick: float) -> None:
        """Adds a tick to the silence, and ends a stream that is silent too long."""
        silence = self._silence
        timeout = self._timeout
        patience = self._patience
        self._patience = None
        with self._changed:
            silence.add(tick)
            self._stalled_seconds += tick * self._is_closing
            self._sent.age(tick / self._peer_timeout)
            if patience is not None and silence.ask():
                self._must_ask = True
                self._changed.notify_all()
            was_reset = silence.was_reset(self._peer_timeout)
            limit = timeout
            if not (self.transfers.is_under_way or self._sent.has_transfer):
                limit = silence.shorten(timeout, patience, was_reset=was_reset)
            is_lost = silence.seconds >= limit or self.hold.absence > 0
            if is_lost and self.hold.is_active and not self._is_closing:
                self.hold.add_absence(tick)
            elif is_lost or self._stalled_seconds >= timeout:
                self.end(EOFError() if was_reset else TimeoutError(limit))
            is_stale = silence.is_call_stale(timeout, self._peer_timeout)
        if self._redial and self._has_answer and is_stale:
            self._call.cancel()
