"""The Ray actor that supervises one member on a cluster node.

The member (a process that trains one model replica) runs as a child of the actor, under
a `ProcessTransport`. It is therefore the same program as in a single-machine run, and
the actor survives to report the cause if the member crashes. `RayTransport` creates the
actors and calls their methods from the launcher.
"""

import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import ray

from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.transports.interface import Delivery
from diamond.runtime.actors.transports.processes import (
    BEATS_PER_TIMEOUT,
    ProcessTransport,
)
from diamond.runtime.failures import format_reason
from diamond.runtime.storage.visibility import refresh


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
    """Relays messages between the launcher and a member that exits with this actor.

    After `start`, Ray may call `send`, `receive` and `stop` from concurrent threads.
    """

    def __init__(self, member: int, spec: MemberSpec) -> None:
        self._member, self._spec = member, spec
        self._exit_stack = contextlib.ExitStack()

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
        os.environ.update(spec.environment)
        self._transport = ProcessTransport(
            spec.arguments, spec.num_devices, spec.timeout
        )
        self._exit_stack.enter_context(self._transport).start(self._member)
        return None

    def stop(self) -> None:
        """Kills the member and its children, and waits for the member to exit."""
        self._exit_stack.close()

    def describe_node(self) -> str:
        """Returns the node's IP address and abbreviated Ray id, for display."""
        node_id = ray.get_runtime_context().get_node_id()
        return f"{ray.util.get_node_ip_address()} (node {node_id[:8]})"

    def send(self, message: Message) -> None:
        """Queues a message for the member."""
        self._transport.send(self._member, message)

    def receive(self) -> Delivery | None:
        """Returns the member's next message or its loss, or None if idle."""
        # Return well within the timeout, since each reply is the actor's heartbeat.
        return self._transport.receive(self._spec.timeout / BEATS_PER_TIMEOUT)
