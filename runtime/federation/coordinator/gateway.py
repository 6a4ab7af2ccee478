"""Validates and dispatches all messages from sites, and handles their handshake.

Every message of a site passes through here. It is checked against the messages that the
site *owes*, those that the protocol calls for next, and is then decoded. This module
greets the site and serves it any imported model. It hands the site's descriptions of
its data to `questions.py`, and all later messages to `transport.py` or `handover.py`.
"""

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.roles import is_masked
from diamond.runtime.actors.messages import Layouts, Message, to_typed
from diamond.runtime.actors.rounds.protocol import Contribute, StageMessage, Train
from diamond.runtime.actors.transports.interface import LossReason
from diamond.runtime.base.processes.peers import SEE_ITS_OUTPUT
from diamond.runtime.base.storage.sites import label_sites
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.tasks.user_code.digests import Likeness
from diamond.runtime.failures import RunError
from diamond.runtime.federation import decoding
from diamond.runtime.federation.base_model.digests import WEIGHTS
from diamond.runtime.federation.base_model.model_transfer import (
    expect_fetch,
    read_piece,
)
from diamond.runtime.federation.base_model.served_model import ServedModel
from diamond.runtime.federation.coordinator.metrics_feed import MetricsFeed
from diamond.runtime.federation.coordinator.questions import Questions
from diamond.runtime.federation.coordinator.roster import Roster
from diamond.runtime.federation.coordinator.stages.base_pins import (
    compare_spare_weights,
    pin_stage,
)
from diamond.runtime.federation.coordinator.stages.group_watch import GroupWatch
from diamond.runtime.federation.generation.protocol import Decoded, OfferDecoding
from diamond.runtime.federation.generation.relay import TextRelay
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.expectations import (
    EXPECT_INVENTORY,
    check_finite,
)
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.errors import clean_text
from diamond.runtime.federation.network.server import CLOSED, SiteServer
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.replicas.masks import totals
from diamond.runtime.federation.spec.check import find_served_pipeline
from diamond.runtime.federation.spec.inputs import digest_tokenizer
from diamond.runtime.federation.spec.named_device import warn_at_coordinator
from diamond.runtime.federation.spec.own_code import compare_site_code
from diamond.runtime.federation.spec.run_spec import RunSpec
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.cuts import find_blocks
from diamond.runtime.federation.state.record import Record
from diamond.runtime.federation.state.saved_work import SavedWork


def check_numbers(message: Message) -> None:
    """Checks the numbers of all messages but those from one stage to another."""
    # A NaN must travel on to the last stage, which finds it in the loss. An update for
    # the other replicas may be on its way before that has happened. A whole replica
    # sends its updates as pieces, which are checked.
    if not isinstance(message, StageMessage | Contribute | Decoded):
        check_finite(message)


class SiteGateway:
    """Checks every message of the sites, and answers those that precede training.

    Args:
        scheme: The scheme to serve.
        record: The run's record, which has the scheme's text and receives the answers.
        run_dir: Where `record` is saved.
        model: What the coordinator has of a pretrained or imported model.
        plugins: The digest of each plugin, from `digest_plugins`.
        num_sites: The number of sites.
        num_to_start: The fewest sites with which the run may start, once it has waited
            for the others.
        min_sites: The fewest sites with which the run goes on.
        authority: Has the sites' invitations.
        saved_work: Decides whether saved steps may be given up.
        make_server: Binds the port, given a `SiteServer`'s `check` and `spool`.
        note: Receives messages for the user.
        questions_class: Gathers the descriptions of the sites' data.

    Attributes:
        server: Owns the port, and accepts sites within `listening`.
        spool: Keeps the sites' large messages while they arrive.
        connections: The open connections, by number.
        metrics: Tells the sites how training is going.
        group: Follows the sites, if they are the stages of a pipeline.
        text_relay: Has them generate text, once a language model's run is planned.
        record: The run's record, which `transport.py` and `handover.py` use too.
        label: Formats sites' numbers with their names. The names are shown only to the
            coordinator's user, and other sites do not learn them.
    """

    def __init__(
        self,
        scheme: Scheme,
        record: Record,
        run_dir: Path,
        *,
        model: ServedModel,
        plugins: Mapping[str, str],
        num_sites: int,
        num_to_start: int,
        min_sites: int,
        authority: Authority,
        saved_work: SavedWork,
        make_server: Callable[..., SiteServer],
        note: Callable[[str], None],
        questions_class: type[Questions] = Questions,
    ) -> None:
        self._scheme = scheme
        self.record = record
        self.run_dir = run_dir
        self.model = model
        self._plugins = dict(plugins)
        self.num_to_start = num_to_start
        self.saved_work = saved_work
        self.note = note
        self.spool = Spool(run_dir)
        self.label = partial(label_sites, run_dir)
        self._kinds = (
            decoding.FROM_MASKED_SITE if is_masked(scheme) else decoding.FROM_SITE
        )
        self.connections: dict[int, SiteConnection] = {}
        self._closed = deque[int](maxlen=1024)  # the latest connections that have ended
        self._lock = threading.Lock()
        hosted = find_served_pipeline(scheme, num_sites)
        self.group = GroupWatch(hosted) if hosted else None
        self.text_relay: TextRelay | None = None
        self.metrics = MetricsFeed(shares_loss=hosted is not None)
        self._questions = questions_class(
            scheme=scheme,
            record=record,
            run_dir=run_dir,
            num_sites=num_sites,
            num_to_start=num_to_start,
            note=note,
            connections=self.connections,
            drop=self.drop,
        )
        self.server = make_server(check=self.check, spool=self.spool)
        self._roster = Roster(
            connections=self.connections,
            server=self.server,
            group=self.group,
            authority=authority,
            run_dir=run_dir,
            min_sites=min_sites,
        )

    @contextlib.contextmanager
    def listening(self) -> Iterator[None]:
        """Accepts sites during the `with` block, and keeps `status` informed."""
        with (
            self._roster.publishing(),
            self.server,
            self.server.watching_loss(self.run_dir),
        ):
            try:
                yield
            finally:
                self.server.abandon_transfers()

    def check(
        self, number: int, site: int, header: dict[str, Any], layouts: Layouts
    ) -> None:
        """Raises `ValueError` unless a header is that of a message which its site owes.

        The server calls this on the connection's thread, before it reads the arrays.
        """
        with self._lock:
            # The main thread has already handled the loss of this connection.
            if number in self._closed:
                raise ValueError("is gone")
            connection = self.connections.setdefault(
                number, SiteConnection(number, site)
            )
        connection.owed.check(header, layouts)
        if self.group:
            self.group.allow_next(connection, header["kind"])
        self._roster.note_header(connection, header)

    def receive(
        self, timeout: float
    ) -> tuple[SiteConnection, Message | LossReason] | None:
        """Handles the server's next event, and returns it if it is for a later stage.

        The later stages are training and the handover of the model. They get a site's
        SiteReady and all its messages after that, and the loss of a site that was
        ready. The result is None for any other event, and after `timeout` seconds.
        """
        answers = list(self._questions.iter_answers())
        for waiting, answer in answers:
            self.send(waiting, answer)
        if answers:
            return None  # The caller must plan the run before it takes a SiteReady.
        if self.text_relay:
            self.text_relay.tick()
        event = self.server.receive(timeout)
        if event is None:
            return None
        number, site, content = event
        if isinstance(content, LossReason):
            with self._lock:
                self._closed.append(number)
                connection = self.connections.pop(number, SiteConnection(number, site))
            self._questions.withdraw(connection)
            # A site that has missed its Bye dials again, and has to find this end
            # there. One that was told to stay gets no Bye, and may end in any way.
            has_stayed = self.text_relay and self.text_relay.is_staying(connection)
            if connection.is_dismissed and (content == CLOSED or has_stayed):
                self.record.served = sorted({*self.record.served, site})
                self.save_record()
            # A site that reports a failure may hang up before the server drops it. The
            # reported failure is then a better reason than the closed connection.
            reason = connection.dropped_for or content
            if self.text_relay:
                self.text_relay.note_loss(connection, reason)
            if connection.saved is not None:
                return connection, reason
            self.note(f"site {self.label(site)} {reason}")
            self._questions.note_lost_site()
            return None
        connection = self.connections[number]
        if connection.dropped_for:
            return None
        try:
            message = to_typed(content, self._kinds)
            check_numbers(message)
            if self.group:
                self.group.note_received(connection, message, self.server)
            if self.text_relay:
                self.text_relay.receive(connection, message)
            return None if self._handle(connection, message) else (connection, message)
        except ValueError as error:
            self.drop(connection, str(error))
            return None

    @property
    def knows_data(self) -> bool:
        """Whether the sites have described their data."""
        return self._questions.are_settled

    def ask_for_data(self) -> None:
        """Has the sites of a resumed run describe their data, which may be new."""
        self._questions.ask_again()

    def save_record(self) -> None:
        """Saves `record`, or raises `SetupError`."""
        self.record.write(self.run_dir)

    def send(self, connection: SiteConnection, message: Message) -> None:
        """Queues a message for a site.

        The caller must first update `connection.owed`, since the answer may come at
        once.
        """
        if isinstance(message, Train):
            message = self.metrics.annotate(message, connection.number)
        if self.group:
            self.group.note_sent(connection, message)
        if self.text_relay:
            self.text_relay.note_sending(connection, message)
        if (
            isinstance(message, Train)
            and (old := connection.last_instruction) is not None
        ):
            new = connection.last_instruction = dict.fromkeys(old) | message.header
            delta = {key: x for key, x in new.items() if (key, x) not in old.items()}
            message = protocol.InstructionDelta(delta)
        self.server.send(connection.number, message)

    def dismiss(self, connection: SiteConnection) -> None:
        """Lets a site go or stay. It counts as served once it has left in order."""
        connection.is_dismissed = True
        if not (self.text_relay and self.text_relay.keep(connection)):
            self.send(connection, protocol.Bye())

    def drop(self, connection: SiteConnection, reason: str) -> None:
        """Ends a connection. The user sees `reason` after the words "site N"."""
        connection.dropped_for = clean_text(reason)
        self.server.drop(connection.number, reason)

    def drop_if_hung(
        self, connection: SiteConnection, asked_at: float, patience: float
    ) -> None:
        """Drops a site whose messages have stood still for `patience` seconds.

        A site sends heartbeats from a separate thread, so they go on while its device
        or disk hangs. The connection's timeout would thus never notice such a site.

        Args:
            connection: The site's connection.
            asked_at: The monotonic time since which it owes an answer, or infinity.
            patience: The limit in seconds.
        """
        is_stalled = self.server.is_stalled(connection.number, asked_at, patience)
        if is_stalled and not connection.dropped_for:
            self.drop(connection, protocol.describe_silence(patience))

    def admit(
        self, connection: SiteConnection, ready: protocol.SiteReady, spec: RunSpec
    ) -> bool:
        """Returns whether a ready site would train the same model, or else drops it."""
        if ready.digest != spec.digest:
            reason = (
                "derives another model or length from the scheme than the coordinator"
            )
        elif difference := self._compare_code(connection, ready, spec):
            reason = difference
        elif not spec.has_same_start(ready.start):
            reason = (
                "starts from other weights than the coordinator; use the same "
                "version of JAX"
            )
        elif difference := self._pin_base(connection, ready, spec):
            reason = difference
        else:
            if ready.lacks_device and connection.saved is None:
                warn_at_coordinator(spec, connection.site, self.note)
            connection.saved = ready.saved
            self.saved_work.note_ready(connection.site, ready.saved)
            return True
        self.drop(connection, reason)
        return False

    def _compare_code(
        self, connection: SiteConnection, ready: protocol.SiteReady, spec: RunSpec
    ) -> str | None:
        """Returns how a site's plugins differ in what they compute, if they do."""
        likeness, parts = compare_site_code(spec.session, ready.code)
        if likeness == Likeness.DIFFERENT:
            return (
                f"differs from the coordinator in {parts}; use the same copies of all "
                "modules that the plugins import"
            )
        # A site is ready again after each rollback, and is warned of only at first.
        if likeness == Likeness.UNKNOWN and connection.saved is None:
            warning = as_warning(
                f"{parts} at site {self.label(connection.site)} could not be compared "
                "with the coordinator's: check that the plugins import the same code"
            )
            self.note(warning)
        return None

    def _pin_base(
        self, connection: SiteConnection, ready: protocol.SiteReady, spec: RunSpec
    ) -> str | None:
        """Pins the pretrained weights of a stage, or returns how they differ."""
        if not (self.model.base and isinstance(spec, PipelineSpec)):
            return None
        connection.base = ready.base or {}
        own = self.model.base.get(WEIGHTS, {})
        has_saved = bool(self.record.saved)
        for other in () if has_saved else self.list_ready():
            # Site 0 is most likely the organizer's, so the lower number prevails.
            lower, higher = sorted((connection, other), key=lambda x: x.site)
            if difference := compare_spare_weights(spec, lower, higher):
                if higher is connection:
                    return difference
                self.drop(higher, difference)
        return pin_stage(
            spec=spec,
            connection=connection,
            others=self.list_ready(),
            own=own,
            has_saved=has_saved,
        )

    def list_ready(self) -> list[SiteConnection]:
        """Returns the connections whose sites are ready to train."""
        # The dict is copied, because the server's threads may add to it meanwhile.
        connections = list(self.connections.values())
        return [g for g in connections if g.saved is not None and not g.dropped_for]

    def _handle(self, connection: SiteConnection, message: Message) -> bool:
        """Handles a message that precedes training, and returns False for any other."""
        match message:
            case protocol.StepTimes() | protocol.OfferAddress() | protocol.Routes():
                pass  # Only `group` needs them.
            case OfferDecoding() | Decoded():
                pass  # Only `text_relay` needs them.
            case protocol.Fail("overflow") if (
                self.group and connection.saved is not None
            ):
                reason = self.group.explain_overflow(connection.site)
                # A single pipeline would only come to the same value again.
                if self.group.hosted.num_replicas == 1:
                    raise RunError(f"site {self.label(connection.site)} {reason}")
                raise ValueError(reason)
            case protocol.Fail(cause):
                raise ValueError(f"{protocol.FAILURES[cause][1]}; {SEE_ITS_OUTPUT}")
            case protocol.Hello(version):
                protocol.check_site_version(version)
                self._greet(connection)
            case protocol.Inventory():
                self.saved_work.review(connection.site, message)
                self.send(connection, self._make_offer())
            case protocol.Fetch(name, start, token):
                if self.model.listing and not token:
                    self.note(f"site {self.label(connection.site)} fetches the model")
                piece = read_piece(self.model.locate(name), start)
                connection.owed.allow(
                    expect_fetch(self.model.list_offered(), piece.token)
                )
                self.send(connection, piece)
            case protocol.Question():
                self._questions.take(connection, message, self.server.port)
            case protocol.Keys(offer):
                connection.offer = offer
                connection.owed.allow(totals.EXPECT_KEYS)
            case _:
                return False
        return True

    def _greet(self, connection: SiteConnection) -> None:
        """Offers the scheme to a site that has connected, and awaits its answer."""
        self.note(f"site {self.label(connection.site)} has connected")
        self._questions.await_first(connection)
        if is_masked(self._scheme):
            connection.owed.allow(totals.EXPECT_KEYS)
        if offered := self.model.list_offered():
            connection.owed.allow(expect_fetch(offered))
        connection.owed.allow(EXPECT_INVENTORY)
        self.send(connection, self._make_offer())

    def _make_offer(self) -> protocol.Offer:
        record = self.record
        summaries = record.gathered.get(protocol.SUMMARY, [])
        return protocol.Offer(
            text=record.scheme,
            run=record.run,
            format=record.format,
            restarts=record.num_restarts,
            tokenizer=digest_tokenizer(self.model.tokenizer or None),
            model=self.model.listing or None,
            hosts=record.hosts,
            origin=record.origin,
            base=self.model.base,
            adapters=self.model.adapters or None,
            small_files=self.model.small_files or None,
            description=summaries[0] if self.group and summaries else None,
            asks_for_data=True if summaries and not self.knows_data else None,
            cut=find_blocks(record.meta),
            sizes=record.sizes or None,
            revision=record.revision,
            starts=record.starts,
            saved_step=record.saved_step,
            plugins=self._plugins,
        )
