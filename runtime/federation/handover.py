"""The end of a served run: the model comes to the coordinator, and goes to all sites.

Sites that took the last step have it already. One that was late, away or invited since
fetches it, also from a coordinator that is started again on the finished run.
"""

import time
from collections.abc import Callable, Collection, Sequence

from diamond.runtime.failures import RunError
from diamond.runtime.federation import protocol
from diamond.runtime.federation.expectations import Expected
from diamond.runtime.federation.model_store import ModelStore
from diamond.runtime.federation.reception import Guest, Reception
from diamond.runtime.federation.record import Record
from diamond.runtime.federation.results import RESULT_KEYS, get_model_step
from diamond.runtime.federation.study import Study
from diamond.runtime.federation.transport import admit
from diamond.runtime.islands.event_loop import POLL_SECONDS
from diamond.runtime.islands.messages import READY, Message
from diamond.runtime.islands.transports.interface import LossReason
from diamond.runtime.run_layout import RunDirectory

PATIENCE_SECONDS = 600.0  # for sites that are away at the end


class Handover:
    """Serves the sites once training has ended.

    Args:
        study: What was trained.
        reception: Checks and delivers the sites' messages.
        run: The coordinator's run directory.
        should_stop: Returns whether the user has asked to leave.
        note: Receives messages for the user.
    """

    def __init__(
        self,
        study: Study,
        reception: Reception,
        run: RunDirectory,
        should_stop: Callable[[], bool],
        note: Callable[[str], None],
    ) -> None:
        self._study, self._reception, self._run = study, reception, run
        self._should_stop, self._note = should_stop, note
        self._models = ModelStore(study, run, note)

    def fetch_model(self, step: int, holders: Sequence[Guest]) -> None:
        """Saves the model of `step`, or warns if the sites decline to send it.

        Raises:
            RunError: If the sites that have it are gone.
        """
        fields = {"inputs": lambda value: type(value) is dict}
        model = Expected(protocol.MODEL, fields, self._study.replica_layouts)
        has_declined = False
        for guest in holders:
            if guest not in self._reception.list_ready():
                continue
            guest.owed.expect_one_of(model, Expected(protocol.DECLINE))
            message = Message({"kind": protocol.SEND_MODEL, "step": step})
            self._reception.send(guest, message)
            answer = self._await_answer(guest)
            if answer is not None and answer.kind == protocol.MODEL:
                self._models.write_model(step, answer.arrays, step)
                own_inputs = self._study.session.inputs
                self._run.write_inputs({**answer.header["inputs"], **own_inputs})
                return
            has_declined |= answer is not None
        if not has_declined:
            raise RunError(
                "the sites were lost before one had sent the model; repeat the command"
            )
        self._note(
            f"warning: the model of step {step:,} is not saved here: the sites that "
            "are present lack it, or their policies have no room to send it"
        )

    def _await_answer(self, guest: Guest) -> Message | None:
        while not self._should_stop():
            if (event := self._receive()) and event[0] is guest:
                return None if isinstance(event[1], LossReason) else event[1]
        return None

    def _receive(self) -> tuple[Guest, Message | LossReason] | None:
        event = self._reception.receive(POLL_SECONDS)
        if event and isinstance(event[1], Message) and event[1].kind == READY:
            admit(self._study, self._reception, event[0], event[1])
        return event

    def distribute(
        self, record: Record, list_sites: Callable[[], Collection[int]]
    ) -> None:
        """Tells the result to every site of `list_sites`, as long as they come."""
        assert record.result is not None
        step = get_model_step(record.result)
        finish = {"kind": protocol.FINISH, "history": record.find_history(step)}
        finish |= {key: record.result[key] for key in RESULT_KEYS}
        told: set[int] = set()
        deadline, has_noted = time.monotonic() + PATIENCE_SECONDS, False
        while not self._should_stop():
            missing = sorted(set(list_sites()).difference(record.served))
            names = f"site {', '.join(map(str, missing))}"
            if self._reception.guests:
                deadline = time.monotonic() + PATIENCE_SECONDS
            elif not missing:
                return
            elif time.monotonic() > deadline:
                self._note(
                    f"the model has not reached {names}: serve it again for that"
                )
                return
            elif not has_noted:
                has_noted = True
                self._note(f"training has ended; waiting to give the model to {names}")
            for guest in self._reception.list_ready():
                if guest.connection not in told:
                    told.add(guest.connection)
                    guest.owed.allow(Expected(protocol.SEND_MODEL))
                    guest.owed.allow(Expected(protocol.BYE))
                    self._reception.send(guest, Message(finish))
            match self._receive():
                case guest, Message({"kind": protocol.SEND_MODEL}):
                    self._send_model(guest, step)
                case guest, Message({"kind": protocol.BYE}):
                    record.served = sorted({*record.served, guest.site})
                    record.write(self._run.path)
                    self._reception.send(guest, Message({"kind": protocol.BYE}))

    def _send_model(self, guest: Guest, step: int) -> None:
        model = self._models.read_model(step)
        kind = protocol.DECLINE if model is None else protocol.MODEL
        self._reception.send(guest, Message({"kind": kind}, model or ()))
