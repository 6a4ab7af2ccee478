"""Sends pipeline messages peer to peer, and falls back on the coordinator's relay.

A `DirectLink` lies between a member and its connection to the coordinator. To the code
above it, all of them still seem to be relayed. Each engine supplies the `Peers` that
carry them, and puts what arrives from peers among the coordinator's messages.

A message gets a serial number for each recipient, counted by generation and topic. The
recipient restores that order and drops repetitions. So if a direct route fails, every
message that may not have arrived can be relayed, and no step is lost.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Protocol

from diamond.runtime.actors.messages import Message, to_typed
from diamond.runtime.actors.rounds import protocol
from diamond.runtime.actors.rounds.protocol import Done, Rollback, StageMessage, Train
from diamond.runtime.actors.transports.peer_routes import SendToPeers


class Peers(Protocol):
    """One host's direct routes to the others. Neither method may block."""

    def begin(self, train: Train) -> None:
        """Gets a generation's first instruction. Earlier messages are obsolete."""

    def send_direct(self, message: StageMessage) -> bool:
        """Queues a copy for each recipient, or returns False to have it relayed.

        If a copy may have been lost later on, the message must be sent to the
        coordinator.
        """


class DirectLink:
    """A `Link` whose messages take direct routes where there are any.

    Args:
        host: This member's host.
        peers: Its routes to the other hosts.
        relay: Queues a message for the coordinator.
        take_arrival: Waits for the next message from the coordinator or a peer.
        has_arrival: Says whether `take_arrival` would return at once.
        is_due: Holds a message back while it returns False. A direct message can
            overtake the instruction that calls for it. Once it returns True, the
            message is next.

    Attributes:
        held: The messages that wait for their turn, each after its serial number.
    """

    def __init__(
        self,
        *,
        host: int,
        peers: Peers,
        relay: Callable[[Message], None],
        take_arrival: Callable[[], Message],
        has_arrival: Callable[[], bool],
        is_due: Callable[[StageMessage], bool] = lambda message: True,
    ) -> None:
        self._relay = relay
        self._take_arrival = take_arrival
        self._has_arrival = has_arrival
        self._host = host
        self._peers = peers
        self._is_due = is_due
        self._generation = -1
        self._is_training = False
        # These count the generation's messages, by the other host and the topic.
        self._num_sent = Counter[tuple[int, str]]()
        self._num_read = Counter[tuple[int, str]]()
        self._posted = Counter[str]()  # the next `Done.posted`
        self.held: list[tuple[int, StageMessage]] = []
        self._next: Message | None = None

    def send(self, message: Any) -> None:
        """Queues a message for the stages that it names, or for the coordinator."""
        # Hosts wait for each other by text. That must be relayed, so that the reports
        # of all hosts reach the coordinator before any host tells it to end the run.
        if isinstance(message, StageMessage) and message.text is None:
            keys = [(host, message.topic) for host in message.to]
            message = replace(message, serials=tuple(self._num_sent[x] for x in keys))
            self._num_sent.update(keys)
            is_direct = self._peers.send_direct(message)
            for host in message.to if is_direct else message.to[:1]:
                self._posted[str(host)] += message.num_bytes
            if is_direct:
                return
        elif message.kind == Done.kind and self._posted:
            message = replace(message, posted=dict(self._posted))
            self._posted.clear()
        self._relay(message)

    def has_message(self) -> bool:
        """Returns whether `receive` would return without waiting."""
        while not self._find_next() and self._has_arrival():
            self._sort_arrival()
        return self._next is not None

    def receive(self) -> Message:
        """Blocks until the coordinator has written, or a stage's message is due."""
        while not (message := self._find_next()):
            self._sort_arrival()
        self._next = None
        if isinstance(message, Rollback):
            self._is_training = False
        elif isinstance(message, Train):
            self._is_training = True
            if (generation := message.generation or 0) != self._generation:
                self._generation = generation
                self._num_sent.clear()
                self._num_read.clear()
                self._peers.begin(message)
        return message

    def _sort_arrival(self) -> None:
        """Waits for a message. A numbered one is held, and any other comes next."""
        message = to_typed(self._take_arrival(), protocol.TO_MEMBER)
        if not isinstance(message, StageMessage) or message.serials is None:
            self._next = message
            return
        for host, serial in zip(message.to, message.serials, strict=False):
            if host == self._host:
                self.held.append((serial, message))

    def _find_next(self) -> Message | None:
        """Returns the next message, if it has come, and drops the outdated messages."""
        held = self.held
        self.held = []
        for serial, message in held:
            key = message.sender, message.topic
            place = message.generation, serial
            turn = self._generation, self._num_read[key]
            may_go = self._is_training and not self._next and place == turn
            if may_go and self._is_due(message):
                self._next = replace(message, serials=None)
                self._num_read[key] += 1
            elif place >= turn:
                self.held.append((serial, message))
        return self._next


class LaunchedPeers:
    """The `Peers` under `diamondc launch`, whose transports know members by id."""

    def __init__(self, send: SendToPeers) -> None:
        self._send = send
        self._members: dict[str, int] = {}

    def begin(self, train: Train) -> None:
        """Notes the member of each host. A launch trains only while all have one."""
        self._members = train.members or {}

    def send_direct(self, message: StageMessage) -> bool:
        """Queues a copy for each recipient's member."""
        self._send([self._members[str(host)] for host in message.to], message)
        return True
