"""Demultiplexes and validates checkpoint transfers on a stage's connection.

Requests and acks go to the `CheckpointSender` as they arrive. A packed checkpoint
for this site is read by the training thread, which is idle then: a site accepts one
only while it waits for a start, so that nothing can replace a checkpoint of a site that
trains.
"""

import contextlib
import shutil
from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.actors.messages import FieldError, Message, to_typed
from diamond.runtime.actors.rounds.protocol import Train
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.base.console.gauge import Gauge
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.failures import RunError, wrap_os_errors
from diamond.runtime.federation.copies import packing
from diamond.runtime.federation.copies import protocol as wire
from diamond.runtime.federation.copies.arrival import (
    build_state,
    discard_downloads,
    open_download,
)
from diamond.runtime.federation.copies.interfaces import AuditedLink
from diamond.runtime.federation.copies.sender import CheckpointSender
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import shorten_saved
from diamond.runtime.federation.messages.protocol import refuse, require
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.stages.saved_arrays import SavedArrays
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.cuts import read_cut
from diamond.runtime.federation.state.results import get_model_step
from diamond.runtime.federation.state.site_store import SiteStore


class CopyLink:
    """A `Link` that sends and saves checkpoints, and passes all other messages on.

    Args:
        link: The layer below, which carries the training thread's messages.
        metered: The lowest layer, which carries those of the transfers.
        spec: The planned run.
        site: The site's index.
        store: The site's checkpoints.
        may_copy: Whether the site has agreed to send more than the final model.
        note: Receives messages for the user.
    """

    def __init__(
        self,
        link: Link,
        *,
        metered: AuditedLink,
        spec: PipelineSpec,
        site: int,
        store: SiteStore,
        may_copy: bool,
        note: NoteFn,
    ) -> None:
        self._link = link
        self._metered = metered
        self._spec = spec
        self._store = store
        self._may_copy = may_copy
        self._note = note
        self._replica, stage = spec.grid.locate(site)
        self._program = spec.get_program(stage).island.program
        self._stage = SavedArrays(spec, stage)
        self._sender = CheckpointSender(metered, spec, self._stage, note)
        self._stage_index = stage
        self._spool = Spool(spec.job.store.run.path)
        self._is_waiting = False
        self._final: CheckpointId | None = None
        self._offer: wire.OfferCheckpoint | None = None

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        """Answers the requests for checkpoints until the block ends."""
        self._metered.divert(self._take)
        try:
            yield
        finally:
            self._metered.divert(lambda message: False)
            self._sender.close()

    def _take(self, message: Message) -> bool:
        """Handles a message on the connection's thread, or leaves it to `receive`."""
        with contextlib.suppress(FieldError):
            match message := to_typed(message, wire.TO_SITE):
                case wire.RequestCheckpoint(
                    purpose=wire.COPY | wire.LAST_COPY | wire.STAGE
                ):
                    return self._sender.start(message, self._may_copy)
                case wire.RequestCheckpoint(purpose=wire.MODEL):
                    wanted = CheckpointId(message.step, message.history)
                    is_final = wanted == self._final
                    return is_final and self._sender.start(message, True)
                case wire.Ack() | wire.Cancel():
                    self._sender.hear(message)
                    return True
        return False

    def send(self, message: Message) -> None:
        """Forwards a message."""
        self._is_waiting |= isinstance(message, protocol.SiteReady)
        self._sender.step_bytes += message.num_bytes
        self._link.send(message)

    def receive(self) -> Message:
        """Returns the next message that is not about a transfer."""
        while isinstance(message := self._link.receive(), wire.TransferMessage):
            require(not isinstance(message, wire.RequestCheckpoint), "other parameters")
            require(self._is_waiting, "the use of a foreign model")
            with wrap_os_errors("the stage cannot be stored", RunError):
                if isinstance(message, wire.OfferCheckpoint):
                    self._open(message)
                else:
                    self._add(message)
        if isinstance(message, protocol.Finish):
            self._final = CheckpointId(get_model_step(message.result), message.history)
        if self._final and isinstance(message, protocol.Bye):
            self._sender.clear()
        if self._is_waiting and isinstance(message, Train | protocol.Finish):
            self._is_waiting = False
            self._forget_offer()
        return message

    def _forget_offer(self) -> None:
        discard_downloads(self._spool)
        if self._offer:
            self._offer = None
            del self._receiver  # This frees its space on the disk.

    def _open(self, offer: wire.OfferCheckpoint) -> None:
        """Asks for the bytes of a packed checkpoint that are not on this disk yet."""
        require(0 < offer.step < 2**31, f"the state of step {offer.step:,}")
        try:
            layouts = self._stage.select(offer.lacks)
        except ValueError:
            refuse("the use of a stage of other shapes")
        self._receiver = open_download(
            self._spool,
            offer,
            stage=self._stage_index,
            cut=read_cut(self._spec.meta),
            layouts=layouts,
        )
        self._offer = offer
        title = f"fetching this stage as it was at step {offer.step:,}"
        if start := self._receiver.offset:
            self._note(f"{title}, of which {format_bytes(start)} are here already")
        else:
            self._note(title)
        self._gauge = Gauge(title, self._receiver.size, self._note)
        self._gauge.skip(start)
        self._metered.send(wire.AcceptCheckpoint(offer.token, start))
        self._save_if_whole(offer)

    def _add(self, piece: wire.TransferMessage) -> None:
        if self._offer is None or piece.token != self._offer.token:
            refuse("the use of a foreign model")
        try:
            self._receiver.add(piece)
        except ValueError:
            refuse("the use of a stage of other shapes")
        self._gauge.add(piece.num_bytes)
        self._metered.send(wire.Ack(piece.token))
        self._save_if_whole(self._offer)

    def _save_if_whole(self, offer: wire.OfferCheckpoint) -> None:
        if self._receiver.offset < self._receiver.size:
            return
        trained = self._receiver.unpack()
        try:
            state = build_state(self._program, self._replica, offer, trained)
        except packing.DamagedTransferError as error:
            self._forget_offer()
            self._note(as_warning(f"the stage is damaged, and is not used: {error}"))
            self._metered.send(wire.Cancel(offer.token))
            return
        # A first checkpoint has the frozen weights, and may take minutes. The packed
        # checkpoint stays meanwhile, in case of a kill, unless the checkpoint may need
        # its space.
        free_bytes = shutil.disk_usage(self._store.checkpoints.directory).free
        if free_bytes < 2 * self._receiver.size:
            self._forget_offer()
        self._store.adopt(
            state,
            offer.history,
            offer.kept_step,
            is_from_other_replica=offer.replica != self._replica,
        )
        self._forget_offer()
        saved = shorten_saved(self._store.list_histories())
        self._metered.send(wire.Stored(offer.token, saved))
