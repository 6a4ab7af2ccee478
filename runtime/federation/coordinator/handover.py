"""Ends a served run: the coordinator obtains the final model, and lets the sites go.

The coordinator does not train, and so lacks the final model at the end. It tells
each site the result, and the site says whether it has saved the final step. The model
is then fetched from those that have, also if `diamondc serve` is started again on the
finished run. `replicas/final_model.py` says which arrays come from whom.
"""

import contextlib
import statistics
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, NamedTuple

from diamond.runtime.actors.event_loop import POLL_SECONDS
from diamond.runtime.actors.messages import Array, Layouts, Message, is_count
from diamond.runtime.base.processes.peers import SEE_ITS_OUTPUT
from diamond.runtime.base.storage.run_layout import MAX_INPUTS_BYTES
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.copies.protocol import TransferMessage
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.expectations import Expected
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.spec.inputs import complete_inputs
from diamond.runtime.federation.spec.run_spec import RunSpec
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.results import get_model_step, make_finish

# The coordinator exits once the sites that it waits for have been away for this long.
AWAY_SECONDS = 600.0
_SIZE_FIELD = {"inputs": partial(is_count, limit=MAX_INPUTS_BYTES)}


class _StoppedError(Exception):
    """The user has stopped the coordinator, or the sites have stayed away too long."""


class _DesertedError(_StoppedError):
    """The sites have stayed away too long."""


class _NoSupplierError(Exception):
    """All remaining sites are connected, and none can supply the model."""


class _WaitingSite(NamedTuple):
    """A site that has the model or wants it, and waits for a reply."""

    connection: SiteConnection
    message: protocol.HasModel | protocol.SendModel


class Handover:
    """Serves the sites once training has ended.

    Args:
        spec: The planned run.
        gateway: Delivers the sites' messages. Its record has the result.
        should_stop: Says whether the user has asked to stop.
        patience: Seconds without progress, after which a site that owes an answer is
            dropped.
        stays: Whether to serve on until the user stops, so that stages generate text.

    Attributes:
        step: The step of the final model.
    """

    def __init__(
        self,
        spec: RunSpec,
        gateway: SiteGateway,
        should_stop: Callable[[], bool],
        patience: float,
        *,
        stays: bool = False,
    ) -> None:
        self._stays = stays
        self._spec = spec
        self._are_replicas = not isinstance(spec, PipelineSpec)
        # Under a quorum, one team has the whole model, and no other is waited for.
        self._awaits_absent = not spec.quorum
        self.gateway = gateway
        self._should_stop = should_stop
        self.patience = patience
        self._record = record = gateway.record
        assert record.result is not None
        self.step = get_model_step(record.result)
        self._finish = make_finish(record.result, record.find_history(self.step))
        self._told: set[int] = set()  # the connections that have the result
        # A connection that owes an answer has the time since which it does.
        self._asked_at: dict[int, float] = {}
        self._waiting: dict[int, _WaitingSite] = {}  # by connection
        self._refused: set[int] = set()  # sites that were told that there is no model
        self._inputs: list[bytes] = []  # JSON on how to prepare the model's inputs
        self._last_seen = time.monotonic()
        self._supplies_model = False

    def run(
        self,
        collect: Callable[[], None],
        read: Callable[[], Sequence[Array]] | None = None,
        copy_last_step: Callable[[], None] = lambda: None,
    ) -> None:
        """Obtains the model, and serves until every site has left with what it needs.

        This also returns if a site that is needed has been away for `AWAY_SECONDS`, or
        if no site can supply the model.

        Args:
            collect: Saves the model, whose arrays it gets from `fetch`.
            read: Returns the saved model, if the sites are to get it. A stage has only
                its own adapters. A replica may lack the model, because it was slow,
                disconnected or invited later. It may also decline to send it, and a
                revoked one is not waited for.
            copy_last_step: Gets what another round would need, before any site leaves.
        """
        record = self._record
        gateway = self.gateway
        self._supplies_model = read is not None
        # No step is at stake any more, and an upload also goes on in a new connection.
        gateway.server.end_holds()
        if away := self._list_missing() - {x.site for x in gateway.list_ready()}:
            names = gateway.label(*sorted(away))
            gateway.note(f"training has ended; waiting for site {names}, or Ctrl-C")
        with contextlib.suppress(_StoppedError):
            if not record.has_model:
                with contextlib.suppress(_NoSupplierError):
                    collect()
                    record.has_model = True
                    gateway.save_record()
            if record.has_model:
                try:
                    copy_last_step()
                except _DesertedError:  # The sites that are here must still be let go.
                    self._awaits_absent = False
            while self._stays or self._list_missing() or (read and gateway.connections):
                while self._waiting:
                    _, (connection, offer) = self._waiting.popitem()
                    if isinstance(offer, protocol.HasModel):
                        gateway.dismiss(connection)
                    elif read and record.has_model:
                        gateway.send(connection, protocol.Model(read()))
                    else:
                        self._refused.add(connection.site)
                        gateway.send(connection, protocol.Decline())
                self.receive(range(self._spec.num_sites))
        staying = {x.site for x in gateway.list_ready() if x.is_dismissed}
        left = sorted(self._list_unserved() - staying)
        if read and record.has_model and left:
            names = gateway.label(*left)
            warning = f"the model has not reached site {names}: serve again for that"
            gateway.note(as_warning(warning))

    def fetch(
        self, sites: Collection[int], layouts: Layouts
    ) -> tuple[int, Sequence[Array]]:
        """Returns one of `sites` with its whole model.

        If that site is lost or declines, the next one that is there is asked.
        """
        gateway = self.gateway
        while True:
            connection, offer = self._await_holder(sites)
            # JSON on the model's inputs comes with it. The site has announced its size.
            inputs: Layouts = [("uint8", (offer.inputs,))]
            upload = Expected(protocol.Model.kind, {}, layouts + inputs)
            connection.owed.expect_one_of(upload, Expected(protocol.Decline.kind))
            # All replicas have the same model, so any can complete another's upload.
            gateway.server.expect(connection.number, upload.kind, "model")
            label = gateway.label(connection.site)
            gateway.note(f"fetching the model from site {label}")
            gateway.send(connection, protocol.SendModel())
            answer = None
            while answer is None and connection.number in gateway.connections:
                answer = self.receive(sites)
                if self._waiting.pop(connection.number, None):
                    gateway.drop(connection, "asked for the model that it was to send")
            if isinstance(answer, protocol.Decline):
                gateway.note(f"site {label} may not send the model; {SEE_ITS_OUTPUT}")
                gateway.dismiss(connection)
            elif answer and self._keep_inputs(connection, answer):
                self._waiting[connection.number] = _WaitingSite(connection, offer)
                return connection.site, answer.arrays[: len(layouts)]

    def list_holders(self) -> list[SiteConnection]:
        """Returns the stages that have the result, and wait to be asked or let go."""
        return [
            connection
            for connection, _ in self._waiting.values()
            if not connection.dropped_for
        ]

    def list_awaited(self) -> set[int]:
        """Returns the sites that are waited for, and have yet to answer the result."""
        return self._list_missing() - {x.site for x in self.list_holders()}

    def list_unanswered(self) -> set[int]:
        """Returns all sites that have yet to answer the result, even under a quorum."""
        return self._list_unserved() - {x.site for x in self.list_holders()}

    def read_inputs(self) -> dict[str, Any]:
        """Returns how to prepare the model's inputs, as most of its senders have it."""
        inputs: dict[str, Any] = parse_json(statistics.mode(self._inputs))
        return complete_inputs(self._spec, inputs, self.gateway.model.tokenizer)

    def _keep_inputs(self, connection: SiteConnection, model: Message) -> bool:
        """Keeps the JSON that ends an upload, or drops its site and returns False."""
        try:
            check_type(dict, parse_json(text := model.arrays[-1].tobytes()))
        except ValueError, TypeError:
            self.gateway.drop(connection, "sent a model with malformed preprocessing")
            return False
        self._inputs.append(text)
        return True

    def _list_unserved(self) -> set[int]:
        """Returns the sites that have yet to leave in order."""
        stages = set(range(self._spec.num_sites))
        sites = self.gateway.server.list_sites() if self._are_replicas else stages
        return sites - {*self._record.served, *self._refused}

    def _list_missing(self) -> set[int]:
        """Returns those of the unserved sites that are waited for."""
        sites = self._list_unserved()
        if not self._awaits_absent:
            sites &= {connection.site for connection in self.gateway.list_ready()}
        return sites

    def _await_holder(
        self, sites: Collection[int]
    ) -> tuple[SiteConnection, protocol.HasModel]:
        """Returns one of `sites` that waits with the model, and now owes an answer."""
        while True:
            for connection, offer in self._waiting.values():
                if connection.site in sites and isinstance(offer, protocol.HasModel):
                    del self._waiting[connection.number]
                    return connection, offer
            if self._list_missing() <= {
                x.connection.site for x in self._waiting.values()
            }:
                raise _NoSupplierError
            self.receive(sites)

    def receive(
        self,
        needed: Collection[int],
        take_transfer_message: Callable[[SiteConnection, TransferMessage], object]
        | None = None,
    ) -> Message | None:
        """Handles one event while any of some sites is `needed`.

        Returns:
            The answer to `fetch`, if that is the event.
        """
        gateway = self.gateway
        now = time.monotonic()
        for connection in list(gateway.connections.values()):
            if connection.site in needed:
                self._last_seen = now
            # No other site can stand in for a stage that takes long to compile.
            is_watched = self._are_replicas or connection.saved is not None
            is_staying = self._stays and connection.is_dismissed
            if is_watched and not is_staying and connection.number not in self._waiting:
                asked_at = self._asked_at.setdefault(connection.number, now)
                gateway.drop_if_hung(connection, asked_at, self.patience)
        if self._should_stop():
            raise _StoppedError
        if now > self._last_seen + AWAY_SECONDS and not self._stays:
            raise _DesertedError
        for connection in gateway.list_ready():
            if connection.number not in self._told:
                self._told.add(connection.number)
                # The answers are accepted out of order, since a slow site may first
                # send the remaining messages of its last round.
                connection.owed.allow(Expected(protocol.HasModel.kind, _SIZE_FIELD))
                if self._supplies_model:
                    connection.owed.allow(Expected(protocol.SendModel.kind))
                gateway.send(connection, self._finish)
        if (event := gateway.receive(POLL_SECONDS)) is None:
            return None
        connection, content = event
        self._asked_at.pop(connection.number, None)
        match content:
            case protocol.SiteReady():
                gateway.admit(connection, content, self._spec)
            case protocol.HasModel() | protocol.SendModel():
                self._waiting[connection.number] = _WaitingSite(connection, content)
            case protocol.Model() | protocol.Decline():
                return content
            case TransferMessage() if take_transfer_message:
                take_transfer_message(connection, content)
            case str(reason):
                self._waiting.pop(connection.number, None)
                if connection.site not in self._record.served:
                    label = gateway.label(connection.site)
                    gateway.note(f"site {label} {reason}; waiting for it, or Ctrl-C")
        return None
