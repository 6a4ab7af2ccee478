"""Ends a served run: the coordinator obtains the final model, and all sites get it.

The coordinator does not train, and has no copy of the model until the end, so it asks a
site that has saved the final step. Under a robust mean it asks several, and takes the
median of their models. A site that lacks the final model, because it was slow,
disconnected or invited later, fetches it from the coordinator. That also works if
`diamondc serve` is started again on the finished run.
"""

import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial

from diamond.dsl.vocabulary.queries.members import count_witnesses
from diamond.runtime.actors.event_loop import POLL_SECONDS
from diamond.runtime.actors.messages import Array, Message, is_count
from diamond.runtime.actors.rounds.witnesses import take_medians
from diamond.runtime.checkpoints import leaves
from diamond.runtime.data.sites.doubts import DOUBTS
from diamond.runtime.federation import protocol
from diamond.runtime.federation.coordinator.guest import Guest
from diamond.runtime.federation.coordinator.reception import Reception
from diamond.runtime.federation.disclosure import list_disclosures
from diamond.runtime.federation.expectations import Expected
from diamond.runtime.federation.model_store import ModelStore
from diamond.runtime.federation.results import get_model_step, make_finish
from diamond.runtime.federation.study import Study, count_bytes
from diamond.runtime.processes.peers import SEE_ITS_OUTPUT
from diamond.runtime.storage.run_layout import MAX_INPUTS_BYTES, RunDirectory
from diamond.runtime.storage.untrusted_json import check_type, parse_json

# Once no site is connected, the coordinator waits this long for the sites that still
# lack the model, and then exits.
AWAY_SECONDS = 600.0
# Each connection has a state. While the coordinator waits for the site, it is `_TOLD`
# (a message was sent to the site) or `_UPLOADING` (the site was asked for the model).
# While the site waits for the coordinator, it is one of `_OFFERS`: the site has said
# that it has the model, or has asked for it.
_TOLD, _UPLOADING = "told", "uploading"
_OFFERS = protocol.HasModel.kind, protocol.SendModel.kind
_SIZE_FIELD = {"inputs": partial(is_count, limit=MAX_INPUTS_BYTES)}


class Handover:
    """Serves the sites once training has ended.

    Args:
        study: The planned run.
        reception: Delivers the sites' messages. Its record has the result.
        run: The coordinator's run directory.
    """

    def __init__(self, study: Study, reception: Reception, run: RunDirectory) -> None:
        self._study, self._reception, self._run = study, reception, run
        self._record = record = reception.record
        assert record.result is not None
        self._note = reception.note
        self._models = ModelStore(study, run, reception.note, list_disclosures(study))
        self._step = get_model_step(record.result)
        self._finish = make_finish(record.result, record.find_history(self._step))
        self._states: dict[int, str] = {}  # by connection
        self._asked_at: dict[int, float] = {}
        # A site sends the model together with JSON that says how to prepare its inputs,
        # and announces the size of that JSON beforehand. These are the announced sizes,
        # by connection.
        self._input_sizes: dict[int, int] = {}
        self._uploads: dict[int, tuple[Sequence[Array], bytes]] = {}  # by site
        state = leaves.to_targets(study.island.program.abstract_state).values()
        layouts = [(x.dtype.name, x.shape) for x in state]
        reception.spool.reserved_bytes = count_bytes(layouts)

    def run(self, should_stop: Callable[[], bool], patience: float) -> None:
        """Hands out the model until every enrolled site has it.

        This also returns if no site has been connected for `AWAY_SECONDS`, or if no
        site can supply the model. A connected site is dropped if it owes an answer, and
        its messages make no progress for `patience` seconds.
        """
        list_sites, label = self._reception.hub.list_sites, self._reception.label
        last_seen, has_noted, refused = time.monotonic(), False, set[int]()
        while not should_stop():
            missing = list_sites() - {*self._record.served, *refused}
            if self._reception.guests:
                last_seen = time.monotonic()
            elif not missing or time.monotonic() > last_seen + AWAY_SECONDS:
                break
            connected = {guest.site for guest in self._reception.list_ready()}
            if not has_noted and (away := sorted(missing - connected)):
                has_noted = True
                names = label(*away)
                self._note(f"training has ended; waiting for site {names}, or Ctrl-C")
            self._drop_hung_sites(patience)
            refused |= self._answer_sites(missing)
            self._receive()
        left = sorted(list_sites().difference(self._record.served))
        if left and self._record.has_model:
            names = label(*left)
            self._note(f"the model has not reached site {names}: serve again for that")

    def _drop_hung_sites(self, patience: float) -> None:
        now = time.monotonic()
        for guest in list(self._reception.guests.values()):
            asked_at = self._asked_at.setdefault(guest.connection, now)
            if self._states.get(guest.connection) not in _OFFERS:
                self._reception.drop_if_hung(guest, asked_at, patience)

    def _answer_sites(self, missing: set[int]) -> set[int]:
        """Answers the waiting sites, and returns those told that there is no model."""
        by_state: dict[str | None, list[Guest]] = {}
        for guest in self._reception.list_ready():
            by_state.setdefault(self._states.get(guest.connection), []).append(guest)
        holders, askers = (by_state.get(kind, []) for kind in _OFFERS)
        unheard = [guest for guest in holders if guest.site not in self._uploads]
        for guest in by_state.get(None, []):
            # A site answers Finish with HasModel or SendModel. Both are accepted out of
            # order, since a slow site may first send the remaining messages of its last
            # round.
            guest.owed.allow(Expected(protocol.HasModel.kind, _SIZE_FIELD))
            guest.owed.allow(Expected(protocol.SendModel.kind))
            self._send(guest, self._finish)
        if self._record.has_model:
            for guest in holders:
                self._dismiss(guest)
            for guest in askers:
                model = self._models.read_model(self._step) or ()
                self._send(guest, protocol.Model(model))
        elif unheard and _UPLOADING not in by_state:
            inputs = "uint8", (self._input_sizes[unheard[0].connection],)
            upload = Expected(
                protocol.Model.kind, {}, [*self._study.replica_layouts, inputs]
            )
            unheard[0].owed.expect_one_of(upload, Expected(protocol.Decline.kind))
            # All sites have the same model, so any can complete another's upload.
            self._reception.hub.expect(unheard[0].connection, upload.kind, "model")
            label = self._reception.label(unheard[0].site)
            self._note(f"fetching the model from site {label}")
            self._send(unheard[0], protocol.SendModel(), _UPLOADING)
        elif missing <= {x.site for x in askers + holders}:
            # All remaining sites are connected and none can supply the model, so
            # waiting longer would not help.
            for guest in holders:
                self._dismiss(guest)
            for guest in askers:
                self._send(guest, protocol.Decline())
            return {guest.site for guest in askers}
        return set()

    def _send(self, guest: Guest, message: Message, state: str = _TOLD) -> None:
        self._states[guest.connection] = state
        self._asked_at[guest.connection] = time.monotonic()
        self._reception.send(guest, message)

    def _dismiss(self, guest: Guest) -> None:
        self._states[guest.connection] = _TOLD
        self._asked_at[guest.connection] = time.monotonic()
        self._reception.dismiss(guest)

    def _save_model(self, guest: Guest, model: Sequence[Array], text: bytes) -> None:
        """Takes a site's upload, and saves the model once enough sites have sent it."""
        try:
            check_type(dict, parse_json(text))
        except (ValueError, TypeError):
            self._reception.drop(guest, "sent a model with malformed preprocessing")
            return
        self._uploads[guest.site] = model, text
        if len(self._uploads) < count_witnesses(self._study.session.scheme):
            self._states[guest.connection] = protocol.HasModel.kind
            return
        models, texts = zip(*self._uploads.values(), strict=True)
        self._uploads.clear()
        inputs = check_type(dict, parse_json(statistics.mode(texts)))
        # A site sends its tokenizer only if it differs from the coordinator's, so the
        # coordinator fills in its own copy otherwise.
        if self._reception.tokenizer:
            inputs.setdefault("tokenizer", self._reception.tokenizer)
        self._models.write_model(self._step, take_medians(models), self._step)
        inputs |= self._study.session.inputs
        if doubts := self._record.doubts:
            inputs[DOUBTS] = doubts
        self._run.write_inputs(inputs)
        self._record.has_model = True
        self._reception.save_record()
        self._dismiss(guest)

    def _receive(self) -> None:
        match self._reception.receive(POLL_SECONDS):
            case guest, protocol.SiteReady() as ready:
                self._reception.admit(guest, ready, self._study)
            case guest, protocol.HasModel(size):
                self._states[guest.connection] = protocol.HasModel.kind
                self._input_sizes[guest.connection] = size
            case guest, protocol.SendModel():
                self._states[guest.connection] = protocol.SendModel.kind
            case guest, protocol.Model([*model, inputs]):
                self._save_model(guest, model, inputs.tobytes())
            case guest, protocol.Decline():
                label = self._reception.label(guest.site)
                self._note(f"site {label} may not send the model; {SEE_ITS_OUTPUT}")
                self._dismiss(guest)
            case guest, str(reason) if guest.site not in self._record.served:
                self._note(f"site {self._reception.label(guest.site)} {reason}")
