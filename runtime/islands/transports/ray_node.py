"""The Ray actor that runs one member on a node.

The member is a child of the actor, under a `ProcessTransport`. It is the same program
as on one machine, and somebody is left to say how it has ended.
"""

import contextlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import ray

from diamond.runtime.failures import format_reason
from diamond.runtime.islands.messages import Message
from diamond.runtime.islands.transports.processes import ProcessTransport


@dataclass(frozen=True, slots=True)
class MemberSpec:
    """What a node needs to start a member.

    Attributes:
        arguments: Those of the node's Python, which make it run a member.
        num_devices: The member's devices.
        heartbeat: Seconds of silence after which it counts as lost.
        directory: Its working directory.
        environment: Variables that it has on top of the node's.
        shared: Files that the node must see, with their contents.
    """

    arguments: Sequence[str]
    num_devices: int
    heartbeat: float
    directory: Path
    environment: Mapping[str, str]
    shared: Mapping[Path, bytes]


class MemberActor:
    """Runs a member, which ends with this process. Calls come in several threads."""

    def __init__(self, member: int, spec: MemberSpec) -> None:
        self._member, self._spec = member, spec
        self._running = contextlib.ExitStack()

    def start(self) -> str | None:
        """Starts the member, or returns which path is not as the launcher sees it."""
        spec = self._spec
        try:
            os.chdir(spec.directory)
            for path, contents in spec.shared.items():
                if path.read_bytes() != contents:
                    return f"{path} is not the file that the run began with"
        except OSError as error:
            return f"{error.filename}: {format_reason(error)}"
        os.environ.update(spec.environment)
        self._transport = ProcessTransport(
            spec.arguments, spec.num_devices, spec.heartbeat
        )
        self._running.enter_context(self._transport).start(self._member)
        return None

    def stop(self) -> None:
        """Kills the member with its children, and waits for its end."""
        self._running.close()

    def locate(self) -> str:
        """Returns the address of the node, and the start of Ray's name for it."""
        name = ray.get_runtime_context().get_node_id()
        return f"{ray.util.get_node_ip_address()} (node {name[:8]})"

    def send(self, message: Message) -> None:
        """Says something to the member."""
        self._transport.send(self._member, message)

    def receive(self) -> Message | str | None:
        """Returns what the member says, why it is lost, or None as a heartbeat."""
        heard = self._transport.receive(self._spec.heartbeat / 4)
        return heard[1] if heard else self._transport.lost().get(self._member)
