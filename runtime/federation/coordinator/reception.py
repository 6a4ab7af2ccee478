"""Receives sites at the coordinator, up to the point where they are ready to train.

The coordinator has no data, so it can plan only once the sites have described theirs.
They do so in *questions*: each site sends its own value, and waits for the answer with
the values of all. The questions are the *scan* (statistics of the columns, or names of
classes) and the *summary* (counts and shapes of the examples). A run with masked sums
has three more questions, in which the sites exchange keys and add up their columns'
statistics under masks. Before the scans are answered, the sites' tables are compared
for columns that seem to have different units, or different codes for their categories.
Once an answer has been given, a site that asks later gets the same one, and
`changes.py` deals with a site that brings other data afterwards.

Every later message of a site passes through here too. It is checked against the
messages that the site *owes*, those that the protocol calls for next. It is then
decoded, and handed to `transport.py` or `handover.py`.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.vocabulary import Scheme, Table
from diamond.dsl.vocabulary.queries.roles import has_private_files, is_masked
from diamond.runtime.actors.coordination import STARTUP_GRACE_SECONDS
from diamond.runtime.actors.messages import Layouts, Message, to_typed
from diamond.runtime.actors.transports.interface import LossReason
from diamond.runtime.assembly.sources import find_scan_format
from diamond.runtime.data.sites.doubts import DOUBTS
from diamond.runtime.data.sites.encodings import has_scans
from diamond.runtime.data.sites.flow import FLOW
from diamond.runtime.data.sites.summaries import combine
from diamond.runtime.federation import protocol, summaries
from diamond.runtime.federation.coordinator import changes
from diamond.runtime.federation.coordinator.doubts import DoubtLog
from diamond.runtime.federation.expectations import (
    EXPECT_READY,
    Expectations,
    Expected,
    accept_any,
    check_finite,
)
from diamond.runtime.federation.masks import totals
from diamond.runtime.federation.model_transfer import expect_fetch, read_piece
from diamond.runtime.federation.network.errors import clean_text
from diamond.runtime.federation.network.hub import Hub
from diamond.runtime.federation.record import Record
from diamond.runtime.federation.site.farewell import digest_tokenizer
from diamond.runtime.federation.study import BaseStudy
from diamond.runtime.hub.imported.folder import Listing
from diamond.runtime.processes.peers import SEE_ITS_OUTPUT
from diamond.runtime.storage.sites import label_sites
from diamond.runtime.system.notes import as_warning
from diamond.runtime.tables.sites.comparison import WAY_OUT, format_differences

_EXPECT_HELLO = Expected(protocol.Hello.kind, {"version": accept_any})


@dataclass
class Guest:
    """One connection of a site.

    Attributes:
        connection: The number that the `Hub`, the listening port, gave the connection.
        site: The site's index, as its certificate shows it.
        owed: The messages that the site may send next.
        awaits: The kind of the question whose answer the site waits for, if any.
        saved: The `[step, history]` of each of the site's checkpoints. A history is a
            random name that is drawn whenever training starts or resumes, and tells
            apart two checkpoints of one step. This is None until the site is ready to
            train.
        dropped_for: Why it was dropped, after which its messages are ignored.
        warnings: The warnings about the site's data, which go out with each answer.
        offer: The site's latest public keys for the masks of the rounds.
    """

    connection: int
    site: int
    owed: Expectations = field(default_factory=lambda: Expectations(_EXPECT_HELLO))
    awaits: str | None = None
    saved: list[list[Any]] | None = None
    dropped_for: LossReason = ""
    warnings: list[str] = field(default_factory=list)
    offer: list[str] = field(default_factory=list)


class Reception:
    """Checks every message of the sites, and answers those that precede training.

    Args:
        scheme: The scheme to serve.
        record: The run's record, which has the scheme's text and receives the answers.
        run_dir: Where `record` is saved.
        plugins: The digest of each plugin, from `digest_plugins`.
        num_sites: The number of sites.
        num_to_start: The fewest sites with which the run may start, once it has waited
            for the others.
        note: Receives messages for the user.

    Attributes:
        hub: The listening port. The caller sets it afterwards, because a hub can only
            be created with this object's `check`.
        listing: The size and digest of each file of an imported model, which sites may
            fetch from `model_folder`. The caller sets both attributes.
        tokenizer: The coordinator's own `tokenizer.json`, if the caller sets one.
        guests: The open connections, by number.
        record: The run's record, which `transport.py` and `handover.py` use too.
        label: Formats sites' numbers with their names. The names are shown only to the
            coordinator's user, and other sites do not learn them.
    """

    hub: Hub
    model_folder: Path
    listing: Listing
    tokenizer: str | None = None

    def __init__(
        self,
        scheme: Scheme,
        record: Record,
        run_dir: Path,
        plugins: Mapping[str, str],
        num_sites: int,
        num_to_start: int,
        note: Callable[[str], None],
    ) -> None:
        self.record, self._run_dir, self._plugins = record, run_dir, dict(plugins)
        self._num_sites, self.num_to_start = num_sites, num_to_start
        self._scheme, self.note = scheme, note
        self.label = partial(label_sites, run_dir)
        has_scan, self._has_table = has_scans(scheme), isinstance(scheme.data, Table)
        kinds = [protocol.SCAN, protocol.SUMMARY] if has_scan else [protocol.SUMMARY]
        kinds[-1:-1] = totals.QUESTIONS if is_masked(scheme) else ()
        fields = {"value": accept_any, "mark": accept_any}
        self._questions = [Expected(kind, fields) for kind in kinds]
        self._values: dict[str, dict[int, Any]] = {kind: {} for kind in kinds}
        self._kinds = (
            protocol.FROM_MASKED_SITE if is_masked(scheme) else protocol.FROM_SITE
        )
        self._deadlines: dict[str, float] = {}
        self._answers = dict(record.gathered)
        self._doubts = DoubtLog(scheme, record, note)
        self.guests: dict[int, Guest] = {}
        self._lock, self._closed = threading.Lock(), deque[int](maxlen=1024)

    def check(
        self, connection: int, site: int, header: dict[str, Any], layouts: Layouts
    ) -> None:
        """Raises `ValueError` unless a header is that of a message which its site owes.

        The hub calls this on the connection's thread, before it reads the arrays.
        """
        with self._lock:
            # The main thread has already handled the loss of this connection.
            if connection in self._closed:
                raise ValueError("is gone")
            guest = self.guests.setdefault(connection, Guest(connection, site))
        guest.owed.check(header, layouts)

    def receive(self, timeout: float) -> tuple[Guest, Message | LossReason] | None:
        """Handles the hub's next event, and returns it if it concerns a later stage.

        The later stages are training and the handover of the model. They get a site's
        SiteReady and all its messages after that, and the loss of a site that was
        ready. The result is None for any other event, and after `timeout` seconds.
        """
        self._answer_questions()
        event = self.hub.receive(timeout)
        if event is None:
            return None
        connection, site, content = event
        if isinstance(content, LossReason):
            with self._lock:
                self._closed.append(connection)
                guest = self.guests.pop(connection, Guest(connection, site))
            # If the site was waiting for an answer, its value is withdrawn. Otherwise
            # another site could be refused for differing from a site that is no longer
            # there.
            if guest.awaits:
                self._values[guest.awaits].pop(site, None)
            # A site that reports a failure may hang up before the hub drops it. The
            # reported failure is then a better reason than the closed connection.
            reason = guest.dropped_for or content
            if guest.saved is not None:
                return guest, reason
            self.note(f"site {self.label(site)} {reason}")
            self._doubts.has_lost_site = True
            self._compare_early()
            return None
        guest = self.guests[connection]
        if guest.dropped_for:
            return None
        try:
            message = to_typed(content, self._kinds)
            self.check_numbers(message)
            return None if self._handle(guest, message) else (guest, message)
        except ValueError as error:
            self.drop(guest, str(error))
            return None

    @staticmethod
    def check_numbers(message: Message) -> None:
        """Raises `ValueError` if a message has a NaN, an infinity or a huge number."""
        check_finite(message)

    def save_record(self) -> None:
        """Saves `record`, or raises `SetupError`."""
        self.record.write(self._run_dir)

    def send(self, guest: Guest, message: Message) -> None:
        """Queues a message for a site.

        The caller must first update `guest.owed`, since the answer may come at once.
        """
        self.hub.send(guest.connection, message)

    def drop(self, guest: Guest, reason: str) -> None:
        """Ends a connection. The user sees `reason` after the words "site N"."""
        guest.dropped_for = clean_text(reason)
        self.hub.drop(guest.connection, reason)

    def admit(self, guest: Guest, ready: protocol.SiteReady, study: BaseStudy) -> bool:
        """Returns whether a ready site would train the same model, or else drops it."""
        if ready.digest != study.digest:
            reason = (
                "derives another model or length from the scheme than the coordinator"
            )
        elif not study.has_same_start(ready.start):
            reason = (
                "starts from other weights than the coordinator; use the same "
                "pretrained files and version of JAX"
            )
        else:
            guest.saved = ready.saved
            return True
        self.drop(guest, reason)
        return False

    def list_ready(self) -> list[Guest]:
        """Returns the connections whose sites are ready to train."""
        # The dict is copied, because the hub's threads may add to it meanwhile.
        guests = list(self.guests.values())
        return [g for g in guests if g.saved is not None and not g.dropped_for]

    def _handle(self, guest: Guest, message: Message) -> bool:
        """Handles a message that precedes training, and returns False for any other."""
        match message:
            case protocol.Fail(cause):
                raise ValueError(f"{protocol.FAILURES[cause][1]}; {SEE_ITS_OUTPUT}")
            case protocol.Hello(version):
                if version != (own := protocol.read_version()):
                    raise ValueError(f"has another version of Diamond: install {own}")
                self._greet(guest)
            case protocol.Fetch(name, start, token):
                if not token:
                    self.note(f"site {self.label(guest.site)} fetches the model")
                piece = read_piece(self.model_folder / name, start)
                guest.owed.allow(expect_fetch(self.listing, piece.token))
                self.send(guest, piece)
            case protocol.Question(value, mark, kind=kind):
                if kind in totals.QUESTIONS:
                    totals.check_value(
                        kind, value, self._answers, self._has_table, self.hub.port
                    )
                else:
                    self._take_value(guest, kind, value, mark)
                self._values[kind][guest.site], guest.awaits = value, kind
                self._note_missing(kind)
                self._compare_early()
            case protocol.Keys(offer):
                guest.offer = offer
                guest.owed.allow(totals.EXPECT_KEYS)
            case _:
                return False
        return True

    def _greet(self, guest: Guest) -> None:
        """Offers the scheme to a site that has connected, and awaits its answer."""
        self.note(f"site {self.label(guest.site)} has connected")
        # A site normally begins with the first question. One whose process kept running
        # while it was disconnected has the answers already, so it may send SiteReady at
        # once.
        again = [EXPECT_READY] if protocol.SUMMARY in self._answers else []
        guest.owed.expect_one_of(self._questions[0], *again)
        if is_masked(self._scheme):
            guest.owed.allow(totals.EXPECT_KEYS)
        if self.listing:
            guest.owed.allow(expect_fetch(self.listing))
        record, digest = self.record, digest_tokenizer(self.tokenizer or None)
        about = record.scheme, record.run, record.format, record.num_restarts
        offer = protocol.Offer(
            *about, digest, self.listing or None, record.hosts, plugins=self._plugins
        )
        self.send(guest, offer)

    def _take_value(self, guest: Guest, kind: str, value: Any, mark: str) -> None:
        """Checks and records a site's scan or summary, and notices changed data.

        This raises `ValueError` if the site must be dropped, and `RestartError` if all
        sites must describe their data again.
        """
        record, site, config = self.record, guest.site, self._scheme.data
        self._check_form(kind, value)
        is_scan = kind == protocol.SCAN
        latest, own = (record.scans, value) if is_scan else (record.marks, mark)
        change = self._find_change(kind, site, latest.get(str(site)), own)
        if change and record.result is not None:
            advice = "serve with more `steps`, or for learning by sums with --refit"
            self._warn(guest, f"{change}, but the run has ended without that: {advice}")
            return
        if change == changes.CHANGED and changes.must_restart(self._scheme, record):
            record.add_change(site, change)
            record.restart()
            self.save_record()
            raise changes.RestartError(
                f"site {self.label(site)} {change}", self.hub.port
            )
        self._check_fit(kind, site, value)
        if change and is_scan and isinstance(config, Table):
            first = self._answers[kind]
            for phrase in [*changes.review_table(config, first, record, site, value)]:
                self._warn(guest, phrase)
                record.doubts.append(clean_text(f"site {site} {phrase}"))
        if change and not is_scan:
            self._doubts.add_summaries([None] * site + [value])
        if change:
            record.add_change(site, change)
            self._warn(guest, f"{change}; the run keeps its scaling and levels")
        latest[str(site)] = own
        if record.gathered:
            self.save_record()

    def _find_change(self, kind: str, site: int, before: Any, now: Any) -> str | None:
        """Returns a phrase if a site is new to the run or has other data, or None."""
        is_settled = kind in self._answers or self.record.saved
        if not (is_settled and has_private_files(self._scheme)) or before is None:
            return None
        if not before:
            return changes.ADDED
        # A scan that an earlier release has stored lacks the last parts, so only the
        # parts that it has are compared.
        return None if before == now[: len(before)] else changes.CHANGED

    def _warn(self, guest: Guest, phrase: str) -> None:
        """Warns the coordinator's user now, and the site with its next answer."""
        if (text := clean_text(f"site {guest.site} {phrase}")) not in guest.warnings:
            guest.warnings.append(text)
            self.note(as_warning(f"site {self.label(guest.site)} {clean_text(phrase)}"))

    def _compare_early(self) -> None:
        if protocol.SCAN in self._values and protocol.SCAN not in self._answers:
            self._doubts.compare_early(self._values[protocol.SCAN], self.label)

    def _check_form(self, kind: str, value: Any) -> None:
        """Raises `ValueError` unless a value has the form of a scan or a summary."""
        if kind == protocol.SUMMARY:
            summaries.check_summary(value, self._scheme)
            return
        try:
            find_scan_format(self._scheme.data).check(value)
        except ValueError as error:
            raise ValueError("sent malformed statistics") from error

    def _check_fit(self, kind: str, site: int, value: Any) -> None:
        """Raises `ValueError` unless a site's description fits those of the others."""
        answers = self._answers.get(kind, ())
        others = {other: x for other, x in enumerate(answers) if x} or {
            other: x for other, x in self._values[kind].items() if other != site
        }
        for other, theirs in others.items():
            if kind == protocol.SUMMARY:
                difference = summaries.find_difference(value, theirs, other)
            else:
                compare = find_scan_format(self._scheme.data).compare
                difference = compare(value, theirs, other)
            if difference:
                raise ValueError(difference)
        if kind != protocol.SUMMARY:
            return
        limit = combine(answers)[1] if answers else self.record.meta.get("classes")
        if limit and (value["classes"] or 0) > limit:
            raise ValueError("has a class that the run began without: start anew")

    def _compare_tables(self) -> bool:
        """Drops the sites whose columns conflict with the others' in unit or coding.

        This returns whether there was no such site. Lesser differences become warnings.
        """
        scans = self._values[protocol.SCAN]
        grave, doubts = self._doubts.compare(scans, self.label)
        for guest in list(self.guests.values()):
            own = [doubt for doubt in doubts if doubt.site == guest.site]
            guest.warnings = format_differences(own)
            if phrases := "; ".join(x.phrase for x in grave if x.site == guest.site):
                scans.pop(guest.site, None)
                guest.awaits = None
                self.drop(guest, f"{clean_text(shorten(phrases, 300))}: {WAY_OUT}")
        if grave:
            self._note_missing(protocol.SCAN)
        return not grave

    def _note_missing(self, kind: str) -> None:
        missing = [s for s in range(self._num_sites) if s not in self._values[kind]]
        is_first = kind == self._questions[0].kind or self.record.saved
        if missing and kind not in self._answers and is_first:
            self.note(
                f"waiting for site{'s' * (len(missing) > 1)} {self.label(*missing)}"
            )

    def _answer_questions(self) -> None:
        """Sends each waiting site its answer, if that answer has been settled."""
        following = [*self._questions[1:], EXPECT_READY]
        for (kind, *_), then in zip(self._questions, following, strict=True):
            if kind not in self._answers and not self._close_question(kind):
                return
            for guest in list(self.guests.values()):
                if guest.awaits == kind:
                    guest.awaits = None
                    guest.owed.expect([then])
                    changed = any(x["site"] == guest.site for x in self.record.changes)
                    answer = protocol.Gathered(
                        self._answers[kind], changed, (*guest.warnings,)
                    )
                    self.send(guest, answer)

    def _close_question(self, kind: str) -> bool:
        """Tries to settle the answer to a question, and returns whether it has.

        An answer needs the values of all sites. Once `num_to_start` sites have sent
        theirs, the others are awaited for only `STARTUP_GRACE_SECONDS`. Each site that
        is still absent then is assumed to have the value of the first site that is
        present, so that the run can be planned.
        """
        values, now = self._values[kind], time.monotonic()
        if len(values) < self.num_to_start:
            return False
        # A site that was absent for the first question is not awaited for the later
        # ones, which would delay the start again.
        first = self._values[self._questions[0].kind]
        is_complete = len(values) == self._num_sites or (
            values is not first and values.keys() >= first.keys()
        )
        deadline = self._deadlines.setdefault(kind, now + STARTUP_GRACE_SECONDS)
        if not is_complete and now < deadline:
            return False
        sites = range(self._num_sites)
        if kind in totals.QUESTIONS:
            self._answers[kind] = totals.answer(kind, [values[site] for site in sites])
            return True
        if kind == protocol.SCAN:
            if self._has_table and len(values) > 1 and not self._compare_tables():
                del self._deadlines[kind]
                return False
            self.record.scans = {str(s): values.get(s, []) for s in sites}
            # The last two parts of a table's scan, with each column's share of missing
            # values and its rounded mean and deviation, are needed only for the
            # comparison above, so the other sites do not get them. Under masks they
            # have no figures, and name the columns that the sites compare themselves.
            if not is_masked(self._scheme):
                values = {site: scan[:3] for site, scan in values.items()}
        elif not self.record.saved:
            self.record.marks |= {str(s): "" for s in sites if s not in values}
        substitute = values[min(values)]
        # The copy that stands in for an absent site's summary omits the counts of used
        # and excluded rows, and the doubts. Otherwise a report would show another
        # site's as those of the absent site.
        if kind == protocol.SUMMARY:
            own = FLOW, DOUBTS
            substitute = {key: x for key, x in substitute.items() if key not in own}
        self._answers[kind] = [values.get(s, substitute) for s in sites]
        if kind == protocol.SUMMARY:
            self._doubts.add_summaries(self._answers[kind])
            self.record.gathered = self._answers
            self.save_record()
        return True
