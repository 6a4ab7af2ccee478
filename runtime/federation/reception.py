"""Receives sites at the coordinator, up to the point where they are ready to train.

The coordinator has no data, so it can only plan once the sites have described theirs.
The first descriptions are final: a site that comes later gets the same answers.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary import Scheme, Table
from diamond.runtime.data.flow import FLOW
from diamond.runtime.data.imported import Listing
from diamond.runtime.data.site_encodings import (
    check_encoding,
    compare_encodings,
    has_scans,
)
from diamond.runtime.data.table.scans import align_scan, check_scan
from diamond.runtime.federation import protocol, summaries
from diamond.runtime.federation.expectations import (
    EXPECT_READY,
    Expectations,
    Expected,
    accept_any,
    check_finite,
)
from diamond.runtime.federation.model_transfer import expect_fetch, read_piece
from diamond.runtime.federation.network.errors import clean_text
from diamond.runtime.federation.network.hub import Hub
from diamond.runtime.federation.record import Record
from diamond.runtime.islands.coordination import STARTUP_GRACE_SECONDS
from diamond.runtime.islands.messages import Layouts, Message
from diamond.runtime.islands.transports.interface import LossReason
from diamond.runtime.processes.peers import SEE_ITS_OUTPUT

_EXPECT_HELLO = Expected(protocol.HELLO, {"version": accept_any})


@dataclass
class Guest:
    """One connection of a site.

    Attributes:
        connection: Its number at the hub.
        site: The index in its certificate.
        owed: What it may send next.
        awaits: SCAN or SUMMARY, while it waits for the other sites' values.
        saved: Its `[step, history]` pairs, or None until it is ready.
        dropped_for: Why it was dropped, after which its messages are ignored.
    """

    connection: int
    site: int
    owed: Expectations = field(default_factory=lambda: Expectations(_EXPECT_HELLO))
    awaits: str | None = None
    saved: list[list[Any]] | None = None
    dropped_for: LossReason = ""


class Reception:
    """Checks every message of the sites, and answers those that precede training.

    Args:
        scheme: The scheme to serve.
        record: Has the scheme's text, and receives the answers.
        run_dir: Where `record` is saved.
        plugins: Result of `digest_plugins`.
        num_to_start: Sites with which the run may start, after a wait for the others.
        note: Receives messages for the user.

    Attributes:
        hub: The listening port. The caller sets it, as the hub needs `check`.
        listing: The files in `model_folder` that sites may fetch. The caller sets both.
        guests: The open connections, by number.
        record: Also for those that serve the sites later, like `note`.
    """

    hub: Hub
    model_folder: Path
    listing: Listing

    def __init__(
        self,
        scheme: Scheme,
        record: Record,
        run_dir: Path,
        plugins: Mapping[str, str],
        num_to_start: int,
        note: Callable[[str], None],
    ) -> None:
        self.record, self._run_dir, self._plugins = record, run_dir, dict(plugins)
        self._num_sites, self.num_to_start = scheme.mesh[0].size, num_to_start
        self._scheme, self.note = scheme, note
        has_scan = has_scans(scheme)
        kinds = [protocol.SCAN, protocol.SUMMARY] if has_scan else [protocol.SUMMARY]
        self._questions = [Expected(kind, {"value": accept_any}) for kind in kinds]
        self._values: dict[str, dict[int, Any]] = {kind: {} for kind in kinds}
        self._deadlines: dict[str, float] = {}
        self._answers = dict(record.gathered)
        self.guests: dict[int, Guest] = {}
        self._lock, self._closed = threading.Lock(), deque[int](maxlen=1024)

    def check(
        self, connection: int, site: int, header: dict[str, Any], layouts: Layouts
    ) -> None:
        """The hub's `CheckFn`."""
        with self._lock:
            if connection in self._closed:  # Its loss has overtaken this thread.
                raise ValueError("is gone")
            guest = self.guests.setdefault(connection, Guest(connection, site))
        guest.owed.check(header, layouts)

    def receive(self, timeout: float) -> tuple[Guest, Message | LossReason] | None:
        """Returns the next loss or message from READY on, or None if there was none."""
        self._answer_questions()
        event = self.hub.receive(timeout)
        if event is None:
            return None
        connection, site, content = event
        if isinstance(content, LossReason):
            with self._lock:
                self._closed.append(connection)
                guest = self.guests.pop(connection, Guest(connection, site))
            if guest.awaits:  # Its description must not be the standard for others.
                self._values[guest.awaits].pop(site, None)
            # A site that has failed may hang up before it is dropped.
            reason = guest.dropped_for or content
            if guest.saved is not None:
                return guest, reason
            self.note(f"site {site} {reason}")
            return None
        guest = self.guests[connection]
        if guest.dropped_for:
            return None
        try:
            check_finite(content.header, content.arrays)
            return None if self._handle(guest, content) else (guest, content)
        except ValueError as error:
            self.drop(guest, str(error))
            return None

    def save_record(self) -> None:
        """Saves `record`, or raises `SetupError`."""
        self.record.write(self._run_dir)

    def send(self, guest: Guest, message: Message) -> None:
        """Queues a message. Tell `guest.owed` first, since the answer may be quick."""
        self.hub.send(guest.connection, message)

    def drop(self, guest: Guest, reason: str) -> None:
        """Ends a connection. `reason` is a phrase to follow "site N"."""
        guest.dropped_for = clean_text(reason)
        self.hub.drop(guest.connection, reason)

    def list_ready(self) -> list[Guest]:
        """Returns the connections that have compiled their steps."""
        guests = list(self.guests.values())  # The hub's threads add to the dict.
        return [g for g in guests if g.saved is not None and not g.dropped_for]

    def _handle(self, guest: Guest, message: Message) -> bool:
        """Returns whether the message was one of those that precede training."""
        match message.header:
            case {"kind": protocol.FAIL, "cause": cause}:
                raise ValueError(f"{protocol.FAILURES[cause][1]}; {SEE_ITS_OUTPUT}")
            case {"kind": protocol.HELLO, "version": version}:
                if version != (own := protocol.read_version()):
                    raise ValueError(f"has another version of Diamond: install {own}")
                self.note(f"site {guest.site} has connected")
                again = [EXPECT_READY] if self.record.gathered else []
                guest.owed.expect_one_of(self._questions[0], *again)
                header: dict[str, Any] = {"kind": protocol.SCHEME}
                header |= {"text": self.record.scheme, "run": self.record.run}
                header["format"] = self.record.format
                if self.listing:
                    header["model"] = self.listing
                    guest.owed.allow(expect_fetch(self.listing))
                self.send(guest, Message({**header, "plugins": self._plugins}))
            case {"kind": protocol.FETCH, "name": name, "start": start, "token": token}:
                if not token:
                    self.note(f"site {guest.site} fetches the model")
                piece = read_piece(self.model_folder / name, start)
                guest.owed.allow(expect_fetch(self.listing, piece.header["token"]))
                self.send(guest, piece)
            case {"kind": protocol.SCAN | protocol.SUMMARY as kind, "value": value}:
                self._check_value(kind, guest.site, value)
                self._values[kind][guest.site], guest.awaits = value, kind
                self._note_missing(kind)
            case _:
                return False
        return True

    def _check_value(self, kind: str, site: int, value: Any) -> None:
        others = dict(enumerate(self._answers.get(kind, ()))) or {
            other: x for other, x in self._values[kind].items() if other != site
        }
        if kind == protocol.SUMMARY:
            summaries.check_summary(value, self._scheme)
            for other, summary in others.items():
                if difference := summaries.find_difference(value, summary, other):
                    raise ValueError(difference)
            return
        is_table = isinstance(self._scheme.data, Table)
        try:
            (check_scan if is_table else check_encoding)(value)
        except ValueError as error:
            raise ValueError("sent malformed statistics") from error
        if not is_table and (difference := compare_encodings(value, others)):
            raise ValueError(difference)
        for other, (layout, *_) in others.items():
            if is_table and align_scan(value, layout)[0] != layout:
                raise ValueError(
                    f"has other columns than site {other}: {value[0]}, not {layout}"
                )

    def _note_missing(self, kind: str) -> None:
        missing = [s for s in range(self._num_sites) if s not in self._values[kind]]
        if missing and kind not in self._answers and kind == self._questions[0].kind:
            self.note(f"waiting for site {', '.join(map(str, missing))}")

    def _answer_questions(self) -> None:
        following = [*self._questions[1:], EXPECT_READY]
        for (kind, *_), then in zip(self._questions, following, strict=True):
            if kind not in self._answers and not self._close_question(kind):
                return
            for guest in list(self.guests.values()):
                if guest.awaits == kind:
                    guest.awaits = None
                    guest.owed.expect([then])
                    values = self._answers[kind]
                    self.send(
                        guest, Message({"kind": protocol.GATHERED, "values": values})
                    )

    def _close_question(self, kind: str) -> bool:
        """Fixes the answer once all sites have sent a value, or enough have waited."""
        values, now = self._values[kind], time.monotonic()
        if len(values) < self.num_to_start:
            return False
        # Those that missed the first question are not awaited a second time.
        first = self._values[self._questions[0].kind]
        is_complete = len(values) == self._num_sites or (
            values is not first and values.keys() >= first.keys()
        )
        deadline = self._deadlines.setdefault(kind, now + STARTUP_GRACE_SECONDS)
        if not is_complete and now < deadline:
            return False
        substitute = values[min(values)]
        if kind == protocol.SUMMARY:  # A report must not show it as the absent site's.
            substitute = {key: x for key, x in substitute.items() if key != FLOW}
        self._answers[kind] = [
            values.get(s, substitute) for s in range(self._num_sites)
        ]
        if kind == protocol.SUMMARY:
            self.record.gathered = self._answers
            self.save_record()
        return True
