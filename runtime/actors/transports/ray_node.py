"""The Ray actor that supervises one member on a cluster node.

The member (a process that trains one model replica) runs as a child of the actor, under
a `ProcessTransport`. It is therefore the same program as in a single-machine run, and
the actor survives to report the cause if the member crashes. `RayTransport` creates the
actors and calls their methods from the launcher.

What a member sends to other members goes from its actor straight to theirs, so Ray's
token, and any TLS, cover it as they cover the launcher's calls.
"""

import contextlib
import os
import queue
import sys
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ray

from diamond.runtime.actors.messages import Message, RawMessage
from diamond.runtime.actors.transports.interface import Delivery, Inbox
from diamond.runtime.actors.transports.peer_routes import FORWARD, PEERS_ENV, Outboxes
from diamond.runtime.actors.transports.processes import (
    BEATS_PER_TIMEOUT,
    ProcessTransport,
)
from diamond.runtime.base.storage.visibility import refresh
from diamond.runtime.failures import format_reason


@dataclass(frozen=True, slots=True)
class MemberSpec:
    """Settings for starting a member on any node.

    Attributes:
        arguments: Arguments to the node's Python interpreter that run a member.
        num_devices: Number of devices of the member.
        timeout: Seconds of silence after which the member counts as lost.
        directory: Working directory, which must exist on the node.
        environment: Variables added to the node's environment.
        shared_files: Expected contents of files, used to verify the shared file system.
    """

    arguments: Sequence[str]
    num_devices: int
    timeout: float
    directory: Path
    environment: dict[str, str]
    shared_files: dict[Path, bytes]


class MemberActor:
    """Relays messages to and from a member that exits with this actor.

    After `start`, Ray may call `send`, `receive` and `stop` from concurrent threads.
    """

    def __init__(self, member: int, spec: MemberSpec) -> None:
        self._member = member
        self._spec = spec
        self._exit_stack = contextlib.ExitStack()
        self._to_launcher: Inbox = queue.Queue()
        self._peers: dict[int, Any] = {}  # the actors of other members, by their ids

    def start(self) -> str | None:
        """Verifies the shared files and spawns the member.

        Returns:
            None on success, or a description of the path that is missing or differs.
        """
        spec = self._spec
        try:
            refresh(spec.directory)
            os.chdir(spec.directory)
            for path, contents in spec.shared_files.items():
                refresh(path)  # The launcher may just have created it.
                if path.read_bytes() != contents:
                    return f"{path} differs from the launcher's copy"
        except OSError as error:
            return f"{error.filename}: {format_reason(error)}"
        # This must come first, because `ProcessTransport` copies the environment.
        os.environ.update(spec.environment | {PEERS_ENV: ""})
        self._transport = ProcessTransport(
            spec.arguments, spec.num_devices, spec.timeout
        )
        self._exit_stack.enter_context(self._transport).start(self._member)
        threading.Thread(target=self._sort_messages, daemon=True).start()
        return None

    def stop(self) -> None:
        """Kills the member and its children, and waits for the member to exit."""
        self._exit_stack.close()

    def describe_node(self) -> str:
        """Returns the node's IP address and abbreviated Ray id, for display."""
        node_id = ray.get_runtime_context().get_node_id()
        return f"{ray.util.get_node_ip_address()} (node {node_id[:8]})"

    def send(self, message: Message, peers: Mapping[int, Any]) -> None:
        """Queues a message for the member, and notes the actors of any `peers`."""
        self._peers.update(peers)
        self._transport.send(self._member, message)

    def receive(self) -> Delivery | None:
        """Returns the member's next message or its loss, or None if idle."""
        # Return well within the timeout, since each reply is the actor's heartbeat.
        with contextlib.suppress(queue.Empty):
            return self._to_launcher.get(timeout=self._spec.timeout / BEATS_PER_TIMEOUT)
        return None

    def _sort_messages(self) -> None:
        """Forwards what is for other members, without waiting for the launcher."""
        put = self._to_launcher.put
        outboxes = Outboxes(self._deliver, lambda message: put((self._member, message)))

        # As a function, this lets go of a message's arrays before the next one comes.
        def sort(delivery: Delivery | None) -> None:
            match delivery:
                case _, RawMessage(outer, arrays) if outer["kind"] == FORWARD:
                    outboxes.send(outer["to"], RawMessage(outer["header"], arrays))
                case member, content:
                    put((member, content))

        while True:
            sort(self._transport.receive(self._spec.timeout))

    def _deliver(self, member: int, message: Message) -> bool:
        """Returns whether the actor of another member has taken a message."""
        timeout = self._spec.timeout
        try:
            peer = self._peers[member]
            call = peer.send.remote(message, {})
            # A large message may take any time, as long as the other actor answers.
            while not ray.wait([call], timeout=timeout)[0]:
                ray.get(peer.describe_node.remote(), timeout=timeout)
            ray.get(call)
        except KeyError, ray.exceptions.ActorDiedError:
            return False  # The member is lost, which the launcher reports.
        except ray.exceptions.RayError:
            problem = f"worker {self._member} cannot reach worker {member}"
            print(f"{problem}, and sends through the launcher", file=sys.stderr)
            return False
        return True
