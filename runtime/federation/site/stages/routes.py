"""Sends a stage's messages straight to its neighbors, and relays them where that fails.

`actors/rounds/direct.py` numbers the messages, and restores their order. This file is
what lies beneath it at a site. A message is kept until the next site has confirmed it.
If their stream ends first, the coordinator gets the message for all its recipients, who
drop what they have had. So a broken route costs time, but no step.

All that comes from neighbors is queued among the coordinator's messages, so the thread
that trains does all the routing, and needs no lock. A second thread only reports.
"""

import contextlib
import functools
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

from diamond.runtime.actors.messages import Layouts, Message, is_count, to_typed
from diamond.runtime.actors.rounds.direct import DirectLink
from diamond.runtime.actors.rounds.protocol import StageMessage, Train
from diamond.runtime.base.storage.untrusted_json import Count
from diamond.runtime.base.system.background import repeat_in_background
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.failures import Failure, SetupError
from diamond.runtime.federation.disclosure.stages import DIRECT
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.network.peers import PeerStreams, has_answered
from diamond.runtime.federation.network.site import FromPeer
from diamond.runtime.federation.network.stream import Stream
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.site.state import SiteState
from diamond.runtime.federation.stages import neighbors
from diamond.runtime.federation.stages.spec import PipelineSpec

START_SECONDS = 3.0  # A start waits this long for its streams, and then uses the relay.
WATCH_SECONDS = 0.25  # This is the time between two looks at the streams.
# This takes the place of a message that has been dealt with here, so that a look for
# the next does not block. It is a message for nobody, which `DirectLink` drops.
_NOTHING = StageMessage(0, (), "", serials=())


class Confirm(Message, kind="confirm"):
    """A site tells a neighbor that `count` more of its messages have arrived."""

    count: Count


class _ForwardedMessage(StageMessage):
    """A message from a neighbor, which the sites further along the chain still lack."""


class SiteRoutes:
    """A stage's `Link` to the coordinator and the other sites, for one connection.

    It is also the `Peers` of its own `DirectLink`. `is_due` says whether the
    instructions so far call for a message.
    """

    def __init__(
        self,
        link: MeteredLink,
        spec: PipelineSpec,
        state: SiteState,
        is_due: Callable[[StageMessage], bool],
    ) -> None:
        self._is_due = is_due
        self._link = link
        self._message_schedule = spec.message_schedule
        self._site = state.identity.site
        self._port = state.options.port
        self._note = state.progress.note
        self._has_agreed = DIRECT in state.dialog.optional
        self._neighbors = neighbors.list_neighbors(spec.message_schedule, self._site)
        self._peers = PeerStreams(
            identity=state.identity,
            num_sites=spec.num_sites,
            timeout=state.options.timeout,
            check=self._check,
            deliver=link.put,
            note=self._note,
            uplink=state.uplink,
        )
        link.count_peers(self._peers.streams)
        self._limit_weight = functools.cache(
            functools.partial(neighbors.limit_weight, spec.message_schedule, self._site)
        )
        self._round_length = spec.find_round_end(0)
        self._direct = DirectLink(
            host=self._site,
            peers=self,
            relay=link.send,
            take_arrival=self._take,
            has_arrival=link.has_message,
            is_due=self._let_in,
        )
        self.has_message = self._direct.has_message
        self._kept = defaultdict[Stream, list[StageMessage]](list)
        # These are the weights of the messages that have come, and are not confirmed
        # yet.
        self._arrived = defaultdict[Stream, list[int]](list)
        self._said: dict[int, str] = {}  # the latest note on each neighbor
        self._reported: dict[str, float | None] = {}
        self._reported_at = self._report_seconds = 0.0
        self._has_finished = False

    @contextlib.contextmanager
    def connecting(self) -> Iterator[None]:
        """Takes direct routes until the block ends, if the user has agreed to them."""
        if self._has_agreed:
            self._link.send(
                protocol.OfferAddress(self._port.address if self._port else "")
            )
        # If a report cannot be sent, the next step's message meets the same error.
        reporting = repeat_in_background(self._report, WATCH_SECONDS, ignore=Failure)
        with contextlib.closing(self._peers), reporting:
            yield

    def send(self, message: Message) -> None:
        """Queues a message for the stages that it names, or for the coordinator."""
        (self._direct if self._link.last_instruction else self._link).send(message)

    def receive(self) -> Message:
        """Returns the coordinator's next message, or a stage's that is due."""
        message = self._direct.receive()
        self._has_finished |= isinstance(message, protocol.Finish)
        if isinstance(message, Train):
            length = len(message.instruction.shard_ids)
            self._round_length = max(self._round_length, length)
            self._note_routes()
        return message

    def begin(self, train: Train) -> None:
        """Gives new streams a moment, since the first messages include large ones."""
        self._said.clear()
        peers = self._peers
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline and not all(
            map(peers.find, peers.peer_infos)
        ):
            time.sleep(0.01)

    def send_direct(self, message: StageMessage) -> bool:
        """Gives a message to the next sites, or returns False if one has no stream."""
        sites = neighbors.list_next(message, self._site)
        streams = {x: stream for x in sites if (stream := self._peers.find(x))}
        if len(streams) < len(sites):
            return False
        for site, stream in streams.items():
            self._link.send_to_peer(stream, site, message)
            self._kept[stream].append(message)
        return True

    def _let_in(self, message: StageMessage) -> bool:
        """Returns whether a message is due, and if so passes it along the chain."""
        # A batch that was sent ahead may come after the run has stopped early.
        is_due = self._is_due(message) and not self._has_finished
        if (
            is_due
            and isinstance(message, _ForwardedMessage)
            and not self.send_direct(message)
        ):
            self._link.send(message)
        return is_due

    def _check(self, site: int, header: dict[str, Any], layouts: Layouts) -> None:
        """Raises `ValueError` for a wrong message, before its arrays take memory."""
        is_confirm = header["kind"] == Confirm.kind and is_count(header.get("count"))
        if layouts or not is_confirm:
            sites = neighbors.check_numbered(
                self._message_schedule, site, header, layouts
            )
            if self._site not in sites:
                raise ValueError("sent a post for another site")

    def _take(self) -> Message:
        """Waits for a message, and deals with it if it only concerns the routes."""
        match message := self._link.receive():
            case protocol.Neighbors():
                self._update_neighbors(message)
            case FromPeer(site, stream, Exception() as ending):
                self._fall_back(site, stream, ending)
            case FromPeer(site, stream, Message() as content):
                stream.mark_read()
                return self._receive_from_peer(site, stream, content)
            case _:
                # The relay gets more room than the neighbors, as it repeats messages.
                protocol.require(self._measure_fill() < 4, "the use of other posts")
                return message
        return _NOTHING

    def _measure_fill(self) -> float:
        """Returns the weight of the early messages, as a share of what can be early."""
        weight = sum(
            neighbors.MESSAGE_WEIGHT + x.num_bytes for _, x in self._direct.held
        )
        return weight / self._limit_weight(self._round_length)

    def _update_neighbors(self, told: protocol.Neighbors) -> None:
        """Learns how to reach the neighbors, and opens any port of this site."""
        allowed = {str(x) for x in self._neighbors if self._has_agreed}
        are_sound = told.cards.keys() <= allowed
        protocol.require(are_sound, "a direct route to another site")
        self._report_seconds = told.report_seconds
        try:
            if self._port:
                self._peers.listen(self._port.listen, told.certificate)
        except SetupError as error:
            self._note(as_warning(f"no neighbor can dial this site: {error}"))
        self._peers.update({int(x): peer for x, peer in told.cards.items()})

    def _receive_from_peer(
        self, site: int, stream: Stream, message: Message
    ) -> Message:
        """Takes a neighbor's confirmation, or returns its message."""
        if message.kind == Confirm.kind:
            del self._kept[stream][: message.header["count"]]
        elif self._measure_fill() >= 1:
            stream.end(ValueError("sent more than the steps call for"))
        elif site in self._peers.peer_infos:
            weights = self._arrived[stream]
            weights.append(neighbors.MESSAGE_WEIGHT + message.num_bytes)
            if sum(weights) >= neighbors.CONFIRMED_WEIGHT:
                self._link.send_to_peer(stream, site, Confirm(len(weights)))
                weights.clear()
            return to_typed(message, {StageMessage.kind: _ForwardedMessage})
        return _NOTHING

    def _fall_back(self, site: int, stream: Stream, ending: Exception) -> None:
        """Relays what may have been lost with a stream."""
        self._link.settle_peer(stream)
        self._arrived.pop(stream, None)
        kept = self._kept.pop(stream, [])
        if self._has_finished:
            return
        for message in kept:
            self._link.send(message)
        if has_answered(stream) and site in self._peers.peer_infos:
            cause = "its link has broken or fallen silent"
            is_refused = isinstance(ending, ValueError)
            self._peers.problems[site] = f"it {ending}" if is_refused else cause
            self._note_routes()

    def _note_routes(self) -> None:
        """Tells the user of each route that has changed."""
        for site in self._neighbors:
            cause = "that is the default, and `join --listen` can shorten it"
            if site in self._peers.peer_infos:
                cause = self._peers.problems.get(site, "it has not connected yet")
                cause += "; a direct route is tried again"
            route = "direct" if self._peers.find(site) else f"relayed: {cause}"
            if route != self._said.get(site):
                self._said[site] = route
                self._note(f"the route to site {site} is {route}")

    def _report(self) -> None:
        """Tells the coordinator of changed routes, and now and then of moving ones."""
        streams = {x: y for x in self._neighbors if (y := self._peers.find(x))}
        rates = {str(site): x.arrivals.measure_rate() for site, x in streams.items()}
        has_moved = any(x.moved_at > self._reported_at for x in streams.values())
        is_time = time.monotonic() > self._reported_at + self._report_seconds
        if rates.keys() != self._reported.keys() or (has_moved and is_time):
            self._reported = rates
            self._reported_at = time.monotonic()
            self._link.send(protocol.Routes(rates))
