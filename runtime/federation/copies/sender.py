"""Sends a site's checkpoints, also while its training thread computes.

Each transfer has a thread, which reads from the disk and uses no device. It
first *pins* the checkpoint with hard links, since training may delete it before it has
been sent. A copy's pin stays until the next copy, so that it can go on after any
restart.
"""

import contextlib
import itertools
import queue
import shutil
import threading
import time
from collections.abc import Iterable, Iterator
from functools import partial

import numpy as np

from diamond.runtime.actors.messages import Array
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.core.checkpoints import CheckpointReader, manifest
from diamond.runtime.core.checkpoints.copies import share_folder
from diamond.runtime.failures import Failure, SetupError, format_reason
from diamond.runtime.federation.copies import packing
from diamond.runtime.federation.copies import protocol as wire
from diamond.runtime.federation.copies.interfaces import AuditedLink
from diamond.runtime.federation.copies.send_window import SendWindow
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.network.certificates import KEYS_FOLDER
from diamond.runtime.federation.spec.inputs import encode_inputs
from diamond.runtime.federation.stages.saved_arrays import SavedArrays
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.cuts import is_recut
from diamond.runtime.federation.state.site_store import (
    FROM_OTHER_REPLICA,
    HISTORY,
    read_checkpoint_ids,
)

# The audit log gets one line for this much of a transfer, before any of it
# leaves.
BLOCK_BYTES = 16 * 2**20
MAX_TRANSFERS = 8
_Packed = tuple[wire.AnnounceCheckpoint, Iterator[Array]]


class _CancelledError(Exception):
    """The coordinator no longer wants the checkpoint, or the connection has ended."""


class CheckpointSender:
    """Sends checkpoints over one connection.

    Attributes:
        step_bytes: The bytes sent for the steps, which the caller keeps up to date.
    """

    step_bytes = 0

    def __init__(
        self,
        link: AuditedLink,
        spec: PipelineSpec,
        stage: SavedArrays,
        note: NoteFn,
    ) -> None:
        self._link = link
        self._spec = spec
        self._stage = stage
        self._note = note
        self._own = spec.job.store.checkpoints
        self._pins = spec.job.store.run.path / KEYS_FOLDER / "leaving"
        self._copying = threading.Lock()  # All copies use one pin, and so take turns.
        for pin in self._pins.glob("[0-9]*"):  # A kill may have left some.
            shutil.rmtree(pin, ignore_errors=True)
        # Each transfer gets the time of each ack, or None if it is cancelled.
        self._acks: dict[int, queue.SimpleQueue[float | None]] = {}
        self._threads: list[threading.Thread] = []

    def start(self, request: wire.RequestCheckpoint, is_agreed: bool) -> bool:
        """Begins a transfer without blocking. Returns False if there are too many."""
        if request.token in self._acks or len(self._acks) >= MAX_TRANSFERS:
            return False
        self._acks[request.token] = queue.SimpleQueue()
        work = partial(self._answer, request, is_agreed)
        thread = threading.Thread(target=work, daemon=True)
        thread.start()
        self._threads = [x for x in (*self._threads, thread) if x.is_alive()]
        return True

    def hear(self, reply: wire.Ack | wire.Cancel) -> None:
        """Passes a reply on to its transfer, unless that is over."""
        if acks := self._acks.get(reply.token):
            acks.put(time.monotonic() if isinstance(reply, wire.Ack) else None)

    def close(self) -> None:
        """Gives up all transfers, and waits until their threads have ended."""
        for token in list(self._acks):
            self.hear(wire.Cancel(token))
        for thread in self._threads:
            thread.join()

    def clear(self) -> None:
        """Deletes all pins, once the run has ended."""
        self.close()
        shutil.rmtree(self._pins, ignore_errors=True)

    def _answer(self, request: wire.RequestCheckpoint, is_agreed: bool) -> None:
        """Sends a checkpoint or Cancel. A failure here does not stop the training."""
        token = request.token
        step = request.step
        is_done = False
        is_copy = request.purpose in (wire.COPY, wire.LAST_COPY)
        pinned = CheckpointReader(self._pins / ("copy" if is_copy else str(token)))
        # Nothing deletes the final step, and a full disk has no room for its pin.
        source = self._own if request.purpose == wire.MODEL else pinned
        try:
            with self._copying if is_copy else contextlib.nullcontext():
                if is_agreed and (packed := self._open(request, source)):
                    announcement, content = packed
                    self._link.send(announcement)
                    self._send(request, content)
                    is_done = True
        except _CancelledError:
            is_done = True
        except (Failure, OSError, ValueError) as error:
            if step in self._own.all_steps():  # Otherwise training was merely faster.
                problem = f"the checkpoint of step {step:,} cannot be sent"
                self._note(as_warning(f"{problem}: {format_reason(error)}"))
        finally:
            if not is_copy:
                shutil.rmtree(pinned.directory, ignore_errors=True)
            del self._acks[token]
            # If the audit log has failed, the next step's message reports that.
            with contextlib.suppress(Failure):
                if not is_done:
                    self._link.send(wire.Cancel(token, lacks_consent=not is_agreed))

    def _open(
        self, request: wire.RequestCheckpoint, source: CheckpointReader
    ) -> _Packed | None:
        """Returns the packed checkpoint, or None if the step has another history."""

        def attempt(source: CheckpointReader) -> _Packed | None:
            if source is not self._own:
                self._pin(request, source)
            return self._pack(request, source) if _verify(request, source) else None

        # The coordinator takes a refusal for a lost checkpoint, and may then leave this
        # replica out of the final model. So one failed read must not cause it.
        with contextlib.suppress(SetupError, OSError):
            return attempt(source)
        # A full disk has no room for a pin, which only further saves call for.
        is_last = request.purpose == wire.LAST_COPY
        return attempt(self._own if is_last else source)

    def _pin(self, request: wire.RequestCheckpoint, pinned: CheckpointReader) -> None:
        """Links a step into the folder of `pinned`, unless that has it already."""
        folder = pinned.path(request.step)
        wanted = CheckpointId(request.step, request.history)
        is_pinned = wanted in read_checkpoint_ids(pinned)
        if not is_pinned or is_recut(pinned.metadata(request.step), self._spec.meta):
            shutil.rmtree(pinned.directory, ignore_errors=True)
            share_folder(self._own.path(request.step), folder)

    def _pack(
        self, request: wire.RequestCheckpoint, source: CheckpointReader
    ) -> _Packed:
        """Returns what says which arrays the packed checkpoint has, and its bytes."""
        regions = source.open_separate(request.step)
        lacks = self._stage.fit(regions.records)
        saved_names = {}
        layouts = self._stage.select(lacks)
        if request.purpose == wire.MODEL:
            # An average that the run has gained since this step equals the parameters.
            saved_names = {x: x.replace("average/", "params/", 1) for x in lacks}
            layouts = self._stage.model
            lacks = []
        inputs = encode_inputs(self._spec) if request.has_inputs else b""
        announcement = wire.AnnounceCheckpoint(
            token=request.token,
            lacks=lacks,
            inputs=len(inputs),
            fingerprint=packing.fingerprint_checkpoint(source.path(request.step)),
            is_from_other_replica=FROM_OTHER_REPLICA in source.metadata(request.step),
        )
        last = packing.pack_array(np.frombuffer(inputs, np.uint8)) if inputs else ()
        return announcement, itertools.chain(
            packing.pack_checkpoint(regions, layouts, saved_names), last
        )

    def _send(self, request: wire.RequestCheckpoint, content: Iterable[Array]) -> None:
        """Sends a packed checkpoint's bytes in pieces."""
        window = SendWindow(is_urgent=request.purpose != wire.COPY)
        for block in _iter_blocks(content, request.start):
            self._link.log_block(request.purpose, block)
            while block.size:
                size = self._wait_for_turn(request.token, window)
                piece = block[:size]
                block = block[size:]
                window.note_sent(piece.size, time.monotonic(), self.step_bytes)
                self._link.send(wire.CheckpointPiece(request.token, [piece]))

    def _wait_for_turn(self, token: int, window: SendWindow) -> int:
        """Takes acks until a piece may leave, and returns that piece's size."""
        while (
            rest := window.rests_until - time.monotonic()
        ) > 0 or not window.piece_bytes:
            with contextlib.suppress(queue.Empty):
                heard_at = self._acks[token].get(timeout=rest if rest > 0 else None)
                if heard_at is None:
                    raise _CancelledError
                window.note_ack(heard_at, self.step_bytes)
        return window.piece_bytes


def _verify(request: wire.RequestCheckpoint, source: CheckpointReader) -> bool:
    """Checks a step's files, and returns whether it has the wanted history."""
    folder = source.path(request.step)
    saved = manifest.read_manifest(folder)
    manifest.check_files(saved, folder)
    return saved.step == request.step and saved.meta.get(HISTORY) == request.history


def _iter_blocks(content: Iterable[Array], start: int) -> Iterator[Array]:
    """Yields the bytes from `start` on, in blocks of `BLOCK_BYTES` and a last one."""
    block = bytearray()
    for octets in content:
        rest = octets[start:]
        start = max(start - octets.size, 0)
        while rest.size:
            room = BLOCK_BYTES - len(block)
            block += rest[:room].data
            rest = rest[room:]
            if len(block) == BLOCK_BYTES:
                yield np.frombuffer(block, np.uint8)
                block = bytearray()
    if block:
        yield np.frombuffer(block, np.uint8)
