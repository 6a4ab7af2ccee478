"""A transport that runs members on the nodes of a Ray cluster.

Each member (a process that trains one model replica) is supervised by a `MemberActor`.
Messages travel as actor calls, so Ray's token authenticates them and Diamond opens no
port. The launcher owns the actors, and Ray kills them however the launcher exits. Ray's
automatic restarts are not used, because the coordinator treats the replacement of a
lost member as a new member.
"""

import contextlib
import os
import queue
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Self

import numpy as np
import ray

from diamond.runtime.actors.messages import Message, RawMessage
from diamond.runtime.actors.transports.interface import (
    Inbox,
    ListenerTransport,
    LossReason,
)
from diamond.runtime.actors.transports.processes import (
    EXIT_TIMEOUT_SECONDS,
    POLL_SECONDS,
    START_TIMEOUT_SECONDS,
)
from diamond.runtime.actors.transports.ray_accelerators import choose_accelerators
from diamond.runtime.actors.transports.ray_cluster import connect_to_ray
from diamond.runtime.actors.transports.ray_node import MemberActor, MemberSpec
from diamond.runtime.failures import format_reason

# Time until the user is told that a member has no node, and between reminders.
FIRST_NOTE_DELAY_SECONDS = 15.0
NOTE_INTERVAL_SECONDS = 60.0
MAX_PLACEMENT_RETRIES = 2


class _ActorListener(threading.Thread):
    """Creates a member's actor, and forwards its messages until it is lost."""

    def __init__(
        self,
        member: int,
        spec: MemberSpec,
        resources: Mapping[str, float],
        inbox: Inbox,
        note: Callable[[str], None],
        listeners: Mapping[int, Any],
    ) -> None:
        super().__init__(daemon=True, name=f"member {member}")
        self._member = member
        self._timeout = spec.timeout
        self._resources = resources
        self._inbox = inbox
        self._note = note
        self._listeners = listeners  # those of all live members
        # Ray takes its built-in resources as separate arguments.
        custom_resources = dict(resources)
        actor_class = ray.remote(
            num_cpus=custom_resources.pop("CPU"),
            num_gpus=custom_resources.pop("GPU", 0),
            memory=custom_resources.pop("memory", None),
            resources=custom_resources,
            scheduling_strategy="SPREAD",  # limits the members lost with one node
            max_concurrency=3,  # Only `receive` and `stop` can hold a thread for long.
        )(MemberActor)
        self._make_actor = partial(actor_class.remote, member, spec)
        self._actor = self._make_actor()
        self._outbox: queue.Queue[Message | None] = queue.Queue()
        self._is_terminated = False

    def send(self, message: Message) -> None:
        # Unpickling a JAX array would make the actor claim the member's devices.
        arrays = [np.asarray(array) for array in message.arrays]
        self._outbox.put(RawMessage(message.header, arrays))

    def terminate(self) -> None:
        self._is_terminated = True

    def run(self) -> None:
        """Forwards messages until the member is lost, then cleans up and reports it."""
        sender = threading.Thread(target=self._drain_outbox, daemon=True)
        sender.start()
        reason = "lost its connection"
        try:
            reason = self._listen()
        except TimeoutError:
            reason = f"and its Ray actor did not respond for {self._timeout:g} s"
        except ray.exceptions.RayError as error:
            reason = f"was lost with its Ray actor ({_describe_error(error)})"
        finally:
            if self._is_terminated:
                # Wait for the member to exit. It must not write to the run directory
                # after the launcher has released its lock.
                ray.wait([self._actor.stop.remote()], timeout=EXIT_TIMEOUT_SECONDS)
            self._is_terminated = True
            self._outbox.put(None)
            ray.kill(self._actor)
            sender.join()
            self._inbox.put((self._member, reason))

    def _listen(self) -> LossReason:
        """Starts the member, forwards its messages, and returns why it was lost."""
        node = self._schedule_actor()
        if problem := self._fetch_result(
            self._actor.start.remote(), START_TIMEOUT_SECONDS
        ):
            return (
                f"failed to start on {node}: {problem}; all nodes must share the "
                "working directory, the scheme and the run directory"
            )
        self._note(f"worker {self._member} is starting on {node}")
        while True:
            match self._fetch_result(self._actor.receive.remote(), self._timeout):
                case _, str(loss_reason):
                    return loss_reason
                case member, RawMessage(header, arrays):
                    # Copy, because Ray's arrays are read-only and pin its object store.
                    copies = [np.array(array) for array in arrays]
                    self._inbox.put((member, RawMessage(header, copies)))

    def _schedule_actor(self) -> str:
        """Waits until Ray has scheduled the actor, and returns the node's name."""
        # Ray keeps scheduling actors on a failed node until it declares the node dead.
        for _ in range(MAX_PLACEMENT_RETRIES):
            try:
                return self._wait_for_node()
            except ray.exceptions.ActorDiedError as error:
                reason = _describe_error(error)
                self._note(f"rescheduling worker {self._member} ({reason})")
                self._actor = self._make_actor()
        return self._wait_for_node()

    def _wait_for_node(self) -> str:
        """Waits indefinitely, since a node may still join, and reports the shortage."""
        call = self._actor.describe_node.remote()
        seconds = FIRST_NOTE_DELAY_SECONDS
        while not self._wait_for_call(call, seconds) and not self._is_terminated:
            nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
            shortage = _describe_shortage(self._resources, nodes)
            self._note(f"worker {self._member} is waiting for a node: {shortage}")
            seconds = NOTE_INTERVAL_SECONDS
        return str(self._fetch_result(call, self._timeout))

    def _wait_for_call(self, call: Any, seconds: float) -> bool:
        """Returns whether `call` completes within `seconds`, without fetching it."""
        waited_seconds = 0.0
        while waited_seconds < seconds and not self._is_terminated:
            finished, _ = ray.wait([call], timeout=POLL_SECONDS, fetch_local=False)
            if finished:
                return True
            waited_seconds += POLL_SECONDS
        return False

    def _fetch_result(self, call: Any, seconds: float) -> Any:
        """Returns the result of `call`. Transfer time does not count towards `seconds`.

        Raises:
            TimeoutError: If the call times out, or the listener is terminated.
        """
        if self._wait_for_call(call, seconds):
            while not self._is_terminated:
                with contextlib.suppress(ray.exceptions.GetTimeoutError):
                    return ray.get(call, timeout=POLL_SECONDS)
        raise TimeoutError

    def _drain_outbox(self) -> None:
        """Sends queued messages to the actor, until `run` queues None."""
        try:
            # Wait for each call, because a threaded actor may reorder concurrent calls.
            while (message := self._outbox.get()) is not None:
                # An instruction that names other members brings their actors along.
                named = message.header.get("members", {}).values()
                peers = {m: x._actor for m in named if (x := self._listeners.get(m))}
                call = self._actor.send.remote(message, peers)
                self._fetch_result(call, float("inf"))
        except TimeoutError, ray.exceptions.RayActorError:
            pass  # `run` reports the loss
        except ray.exceptions.RayError as error:
            reason = _describe_error(error)
            self._note(f"failed to send a message to worker {self._member}: {reason}")
            ray.kill(self._actor)  # the member would otherwise wait forever


class RayTransport(ListenerTransport):
    """A `Transport` over Ray. Entering the `with` block connects to the cluster.

    Members inherit the launcher's working directory and its `JAX_*` and `XLA_*`
    environment variables.

    Args:
        arguments: Arguments to a node's Python interpreter that run a member.
        devices_per_member: Number of devices of each member, all on one node.
        timeout: Seconds of silence after which a member counts as lost.
        address: `HOST:PORT` of the cluster's head, or "auto".
        resources: Ray resources per member. They override the default of one CPU per
            device, plus one GPU or TPU per device if the cluster has any.
        shared: Files that every node must see with the contents they have on entry.
        note: Receives one-line notes for the user on open ports and member placement.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        devices_per_member: int,
        timeout: float,
        *,
        address: str,
        resources: Mapping[str, float],
        shared: Sequence[Path],
        note: Callable[[str], None],
    ) -> None:
        super().__init__()
        self._address = address
        self._shared_paths = shared
        self._note = note
        self._resources = {"CPU": devices_per_member, **resources}
        env = {k: v for k, v in os.environ.items() if k.startswith(("JAX_", "XLA_"))}
        self._spec = MemberSpec(
            arguments, devices_per_member, timeout, Path.cwd(), env, shared_files={}
        )
        self._exit_stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        spec = self._spec
        # The files include the run's lock, which is not yet written at construction.
        spec.shared_files.update(
            {path: path.read_bytes() for path in self._shared_paths}
        )
        self._exit_stack.enter_context(connect_to_ray(self._address, self._note))
        self._resources, platforms = choose_accelerators(
            self._resources,
            ray.cluster_resources(),
            spec.num_devices,
            spec.environment.get("JAX_PLATFORMS"),
        )
        if platforms is not None:
            spec.environment["JAX_PLATFORMS"] = platforms
        return self

    def __exit__(self, *exception: object) -> None:
        with self._exit_stack:  # disconnect only after the members have stopped
            super().__exit__(*exception)

    def start(self, member: int) -> None:
        """Requests an actor for `member`, without waiting for it to be scheduled."""
        listener = _ActorListener(
            member=member,
            spec=self._spec,
            resources=self._resources,
            inbox=self._inbox,
            note=self._note,
            listeners=self._listeners,
        )
        self._listeners[member] = listener
        listener.start()


def _describe_shortage(
    needed: Mapping[str, float], nodes: Sequence[Mapping[str, float]]
) -> str:
    """Explains why no node is available, given each live node's total resources."""
    amounts = ",".join(f"{name}={amount:g}" for name, amount in needed.items())
    cause = "no node is large enough"
    for node in nodes:
        if all(node.get(name, 0) >= amount for name, amount in needed.items()):
            cause = "all suitable nodes are busy"
    hint = "check `ray status`, then add a node or reduce --resources"
    return f"it needs {amounts}, but {cause}; {hint}"


def _describe_error(error: Exception) -> str:
    """Extracts a one-line cause from a Ray error."""
    if isinstance(error, ray.exceptions.RayActorError | ray.exceptions.RayTaskError):
        # The cause is on the message's last line, preceded by a long description of
        # the actor, and possibly followed by a generic "never ran" remark.
        text, _, _ = str(error).partition("The actor never ran")
        last_line = text.strip().splitlines()[-1]
        first_sentence, _, _ = last_line.partition(". ")
        return first_sentence.strip(". \t")
    return format_reason(error)
