"""Ends a served run: the coordinator obtains the final model, and lets the sites go.

The coordinator does not train, and so lacks the final model at the end. It tells
each site the result, and the site says whether it has saved the final step. The model
is then fetched from those that have, also if `diamondc serve` is started again on the
finished run. `final_model.py` says which arrays come from whom.
"""

import contextlib
import statistics
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any

from diamond.runtime.actors.event_loop import POLL_SECONDS
from diamond.runtime.actors.messages import Array, Layouts, Message, is_count
from diamond.runtime.federation import protocol
from diamond.runtime.federation.coordinator.guest import Guest
from diamond.runtime.federation.coordinator.reception import Reception
from diamond.runtime.federation.expectations import Expected
from diamond.runtime.federation.inputs import complete_inputs
from diamond.runtime.federation.parcel_protocol import ParcelMessage
from diamond.runtime.federation.results import get_model_step, make_finish
from diamond.runtime.federation.study import BaseStudy
from diamond.runtime.processes.peers import SEE_ITS_OUTPUT
from diamond.runtime.storage.run_layout import MAX_INPUTS_BYTES
from diamond.runtime.storage.untrusted_json import check_type, parse_json

# The coordinator exits once the sites that it waits for have been away for this long.
AWAY_SECONDS = 600.0
_SIZE_FIELD = {"inputs": partial(is_count, limit=MAX_INPUTS_BYTES)}


class _StoppedError(Exception):
    """The user has stopped the coordinator, or the sites have stayed away too long."""


class _NoSupplierError(Exception):
    """All remaining sites are connected, and none can supply the model."""


class Handover:
    """Serves the sites once training has ended.

    Args:
        study: The planned run.
        reception: Delivers the sites' messages. Its record has the result.
        should_stop: Says whether the user has asked to stop.
        patience: Seconds without progress, after which a site that owes an answer is
            dropped.

    Attributes:
        step: The step of the final model.
    """

    def __init__(
        self,
        study: BaseStudy,
        reception: Reception,
        should_stop: Callable[[], bool],
        patience: float,
    ) -> None:
        self._study, self.reception = study, reception
        self._should_stop, self.patience = should_stop, patience
        self._record = record = reception.record
        assert record.result is not None
        self.step = get_model_step(record.result)
        self._finish = make_finish(record.result, record.find_history(self.step))
        self._told: set[int] = set()  # the connections that have the result
        # A connection that owes an answer has the time since which it does.
        self._asked_at: dict[int, float] = {}
        # These connections wait for a reply, each with its HasModel or SendModel.
        self._waiting: dict[int, tuple[Guest, Any]] = {}
        self._refused: set[int] = set()  # sites that were told that there is no model
        self._inputs: list[bytes] = []  # JSON on how to prepare the model's inputs
        self._last_seen = time.monotonic()

    def run(
        self,
        collect: Callable[[], None],
        read: Callable[[], Sequence[Array]] | None = None,
        *,
        awaits_absent: bool = True,
    ) -> None:
        """Obtains the model, and serves until every site has left with what it needs.

        This also returns if a site that is needed has been away for `AWAY_SECONDS`, or
        if no site can supply the model.

        Args:
            collect: Saves the model, whose arrays it gets from `fetch`.
            read: Returns the saved model, if the sites are whole replicas. Such a site
                may lack the model, because it was slow, disconnected or invited later.
                It may also decline to send it, and a revoked one is not waited for.
            awaits_absent: Whether to wait for sites that the model does not need.
        """
        record, reception = self._record, self.reception
        self._are_replicas = read is not None
        self._awaits_absent = awaits_absent
        # No step is at stake any more, and an upload also goes on in a new connection.
        reception.hub.end_holds()
        if away := self._list_missing() - {x.site for x in reception.list_ready()}:
            names = reception.label(*sorted(away))
            reception.note(f"training has ended; waiting for site {names}, or Ctrl-C")
        with contextlib.suppress(_StoppedError):
            if not record.has_model:
                with contextlib.suppress(_NoSupplierError):
                    collect()
                    record.has_model = True
                    reception.save_record()
            while self._list_missing() or (read and reception.guests):
                while self._waiting:
                    _, (guest, offer) = self._waiting.popitem()
                    if isinstance(offer, protocol.HasModel):
                        reception.dismiss(guest)
                    elif read and record.has_model:
                        reception.send(guest, protocol.Model(read()))
                    else:
                        self._refused.add(guest.site)
                        reception.send(guest, protocol.Decline())
                self.receive(range(self._study.num_sites))
        if read and record.has_model and (left := sorted(self._list_missing())):
            names = reception.label(*left)
            reception.note(
                f"the model has not reached site {names}: serve again for that"
            )

    def fetch(
        self, sites: Collection[int], layouts: Layouts
    ) -> tuple[int, Sequence[Array]]:
        """Returns one of `sites` with its whole model.

        If that site is lost or declines, the next one that is there is asked.
        """
        reception = self.reception
        while True:
            guest, offer = self._await_holder(sites)
            # JSON on the model's inputs comes with it. The site has announced its size.
            inputs: Layouts = [("uint8", (offer.inputs,))]
            upload = Expected(protocol.Model.kind, {}, layouts + inputs)
            guest.owed.expect_one_of(upload, Expected(protocol.Decline.kind))
            # All replicas have the same model, so any can complete another's upload.
            reception.hub.expect(guest.connection, upload.kind, "model")
            label = reception.label(guest.site)
            reception.note(f"fetching the model from site {label}")
            reception.send(guest, protocol.SendModel())
            answer = None
            while answer is None and guest.connection in reception.guests:
                answer = self.receive(sites)
                if self._waiting.pop(guest.connection, None):
                    reception.drop(guest, "asked for the model that it was to send")
            if isinstance(answer, protocol.Decline):
                reception.note(f"site {label} may not send the model; {SEE_ITS_OUTPUT}")
                reception.dismiss(guest)
            elif answer and self._keep_inputs(guest, answer):
                self._waiting[guest.connection] = guest, offer
                return guest.site, answer.arrays[: len(layouts)]

    def list_holders(self) -> list[Guest]:
        """Returns the stages that have the result, and wait to be asked or let go."""
        return [guest for guest, _ in self._waiting.values() if not guest.dropped_for]

    def read_inputs(self) -> dict[str, Any]:
        """Returns how to prepare the model's inputs, as most of its senders have it."""
        inputs: dict[str, Any] = parse_json(statistics.mode(self._inputs))
        return complete_inputs(self._study, inputs, self.reception.tokenizer)

    def _keep_inputs(self, guest: Guest, model: Message) -> bool:
        """Keeps the JSON that ends an upload, or drops its site and returns False."""
        try:
            check_type(dict, parse_json(text := model.arrays[-1].tobytes()))
        except (ValueError, TypeError):
            self.reception.drop(guest, "sent a model with malformed preprocessing")
            return False
        self._inputs.append(text)
        return True

    def _list_missing(self) -> set[int]:
        """Returns the sites that have yet to leave in order."""
        hub, stages = self.reception.hub, {*range(self._study.num_sites)}
        sites = hub.list_sites() if self._are_replicas else stages
        if not self._awaits_absent:
            sites = {guest.site for guest in self.reception.list_ready()}
        return sites - {*self._record.served, *self._refused}

    def _await_holder(self, sites: Collection[int]) -> tuple[Guest, protocol.HasModel]:
        """Returns one of `sites` that waits with the model, and now owes an answer."""
        while True:
            for guest, offer in self._waiting.values():
                if guest.site in sites and isinstance(offer, protocol.HasModel):
                    return self._waiting.pop(guest.connection)
            if self._list_missing() <= {x.site for x, _ in self._waiting.values()}:
                raise _NoSupplierError
            self.receive(sites)

    def receive(
        self,
        needed: Collection[int],
        take_parcel: Callable[[Guest, ParcelMessage], None] | None = None,
    ) -> Message | None:
        """Handles one event while any of some sites is `needed`.

        Returns:
            The answer to `fetch`, if that is the event.
        """
        reception, now = self.reception, time.monotonic()
        for guest in list(reception.guests.values()):
            if guest.site in needed:
                self._last_seen = now
            # No other site can stand in for a stage that takes long to compile.
            is_watched = self._are_replicas or guest.saved is not None
            if is_watched and guest.connection not in self._waiting:
                asked_at = self._asked_at.setdefault(guest.connection, now)
                reception.drop_if_hung(guest, asked_at, self.patience)
        if self._should_stop() or now > self._last_seen + AWAY_SECONDS:
            raise _StoppedError
        for guest in reception.list_ready():
            if guest.connection not in self._told:
                self._told.add(guest.connection)
                # The answers are accepted out of order, since a slow site may first
                # send the remaining messages of its last round.
                guest.owed.allow(Expected(protocol.HasModel.kind, _SIZE_FIELD))
                if self._are_replicas:
                    guest.owed.allow(Expected(protocol.SendModel.kind))
                reception.send(guest, self._finish)
        if (event := reception.receive(POLL_SECONDS)) is None:
            return None
        guest, content = event
        self._asked_at.pop(guest.connection, None)
        match content:
            case protocol.SiteReady():
                reception.admit(guest, content, self._study)
            case protocol.HasModel() | protocol.SendModel():
                self._waiting[guest.connection] = guest, content
            case protocol.Model() | protocol.Decline():
                return content
            case ParcelMessage() if take_parcel:
                take_parcel(guest, content)
            case str(reason):
                self._waiting.pop(guest.connection, None)
                if guest.site not in self._record.served:
                    label = reception.label(guest.site)
                    reception.note(f"site {label} {reason}; waiting for it, or Ctrl-C")
        return None
