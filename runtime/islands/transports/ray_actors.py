"""Members on the nodes of a Ray cluster, each in the care of an actor.

Messages travel as calls of the actors, so Ray's token guards them and we open no port.
Actors belong to this process: Ray ends them with it, however it ends. It does not
restart them, since the successor of a lost member is a new one to the table.
"""

import contextlib
import itertools
import os
import queue
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Self

import numpy as np
import ray

from diamond.runtime.failures import format_reason
from diamond.runtime.islands.messages import Message
from diamond.runtime.islands.transports.interface import Inbox
from diamond.runtime.islands.transports.processes import (
    EXIT_TIMEOUT,
    POLL_INTERVAL,
    START_TIMEOUT,
)
from diamond.runtime.islands.transports.ray_cluster import connect_to_ray
from diamond.runtime.islands.transports.ray_node import MemberActor, MemberSpec

# Seconds until a member without a node is first reported, and then again.
FIRST_NOTE, NEXT_NOTE = 15.0, 60.0
PLACEMENT_RETRIES = 2


class _Member(threading.Thread):
    """A member's actor, and the thread that listens to it until it is gone."""

    def __init__(
        self,
        number: int,
        spec: MemberSpec,
        resources: Mapping[str, float],
        inbox: Inbox,
        note: Callable[[str], None],
    ) -> None:
        super().__init__(daemon=True, name=f"member {number}")
        self._number, self._heartbeat = number, spec.heartbeat
        self._resources, self._inbox, self._note = resources, inbox, note
        others = dict(resources)
        actor_class = ray.remote(
            num_cpus=others.pop("CPU"),
            num_gpus=others.pop("GPU", 0),
            memory=others.pop("memory", None),
            resources=others,
            scheduling_strategy="SPREAD",  # so that a node takes few members with it
            max_concurrency=3,  # to send, to receive and to stop
        )(MemberActor)
        self._make_actor = partial(actor_class.remote, number, spec)
        self._actor = self._make_actor()
        self.outbox: queue.Queue[Message | None] = queue.Queue()
        self.is_dismissed = False

    def run(self) -> None:
        sender = threading.Thread(target=self._send_all, daemon=True)
        sender.start()
        reason = "has lost its connection"
        try:
            reason = self._listen()
        except TimeoutError:
            reason = f"was silent for {self._heartbeat:g} s, as was its Ray actor"
        except ray.exceptions.RayError as error:
            reason = f"was lost with its Ray actor ({_describe_error(error)})"
        finally:
            if self.is_dismissed:
                # It must not write to the run folder once the lock is released.
                ray.wait([self._actor.stop.remote()], timeout=EXIT_TIMEOUT)
            self.is_dismissed = True
            self.outbox.put(None)
            ray.kill(self._actor)
            sender.join()
            self._inbox.put(self._number, reason)

    def _listen(self) -> str:
        """Passes on what the member says, and returns why it is gone."""
        node = self._place()
        if problem := self._get(self._actor.start.remote(), START_TIMEOUT):
            return (
                f"cannot start on {node}: {problem}; all nodes must share the working "
                "directory, the scheme and the run folder"
            )
        self._note(f"member {self._number} starts on {node}")
        while True:
            heard = self._get(self._actor.receive.remote(), self._heartbeat)
            if isinstance(heard, str):
                return heard
            if heard is not None:
                # Ray's arrays are read-only, and would hold on to its object store.
                heard = Message(heard.header, [np.array(x) for x in heard.arrays])
                self._inbox.put(self._number, heard)

    def _place(self) -> str:
        """Returns the member's node, once it has one."""
        # Until Ray gives a lost node up it places actors there, which then die with it.
        for _ in range(PLACEMENT_RETRIES):
            try:
                return self._wait_for_node()
            except ray.exceptions.ActorDiedError as error:
                reason = _describe_error(error)
                self._note(f"member {self._number} is placed again ({reason})")
                self._actor = self._make_actor()
        return self._wait_for_node()

    def _wait_for_node(self) -> str:
        """Waits without a limit, since a node may yet come, but not in silence."""
        call, seconds = self._actor.locate.remote(), FIRST_NOTE
        while not self._wait(call, seconds) and not self.is_dismissed:
            nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
            lack = _describe_lack(self._resources, nodes)
            self._note(f"member {self._number} waits for a node: {lack}")
            seconds = NEXT_NOTE
        return str(self._get(call, self._heartbeat))

    def _wait(self, call: Any, seconds: float) -> bool:
        """Returns whether a call is answered in time, wherever its result then lies."""
        for num_polls in itertools.count():
            if self.is_dismissed or num_polls * POLL_INTERVAL >= seconds:
                break
            if ray.wait([call], timeout=POLL_INTERVAL, fetch_local=False)[0]:
                return True
        return False

    def _get(self, call: Any, seconds: float) -> Any:
        """Returns the result of a call; fetching a large one is no silence."""
        if self._wait(call, seconds):
            while not self.is_dismissed:
                with contextlib.suppress(ray.exceptions.GetTimeoutError):
                    return ray.get(call, timeout=POLL_INTERVAL)
        raise TimeoutError

    def _send_all(self) -> None:
        try:
            # One after another: an actor with threads does not keep the order of calls.
            while (message := self.outbox.get()) is not None:
                self._get(self._actor.send.remote(message), float("inf"))
        except (TimeoutError, ray.exceptions.RayActorError):
            pass  # the listener says why it is gone
        except ray.exceptions.RayError as error:
            reason = _describe_error(error)
            self._note(f"Ray cannot bring a message to member {self._number}: {reason}")
            ray.kill(self._actor)  # or it would wait for that message for ever


class RayTransport:
    """Lets Ray place members, and ends them with the `with` block.

    They have the working directory of this process, and its variables for JAX and XLA.

    Args:
        arguments: Those of a node's Python, which make it run a member.
        devices_each: Devices of each member.
        heartbeat: Seconds of silence after which a member counts as lost.
        address: That of the cluster; see `connect_to_ray`.
        resources: What Ray reserves for each member. By default it is a CPU for each
            device, and a GPU too if the cluster has any.
        shared: Files that each node must see as they are when the block begins.
        note: Is told in a line what Ray opens, and where members are.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        devices_per_member: int,
        heartbeat: float,
        *,
        address: str,
        resources: Mapping[str, float],
        shared: Sequence[Path],
        note: Callable[[str], None],
    ) -> None:
        self._arguments, self._devices_per_member = arguments, devices_per_member
        self._heartbeat, self._address = heartbeat, address
        self._resources, self._shared, self._note = resources, shared, note
        self._environment = {
            name: value
            for name, value in os.environ.items()
            if name.startswith(("JAX_", "XLA_"))
        }
        self._members: dict[int, _Member] = {}
        self._inbox = Inbox()
        self._connection = contextlib.ExitStack()

    def __enter__(self) -> Self:
        shared = {path: path.read_bytes() for path in self._shared}
        self._note(self._connection.enter_context(connect_to_ray(self._address)))
        defaults = {"CPU": self._devices_per_member}
        wants_cpu = self._environment.get("JAX_PLATFORMS") == "cpu"
        if ray.cluster_resources().get("GPU") and not wants_cpu:
            defaults["GPU"] = self._devices_per_member
        self._resources = {**defaults, **self._resources}
        if not self._resources.get("GPU"):
            # Ray does not hide the GPUs of others from an actor that has none.
            self._environment.setdefault("JAX_PLATFORMS", "cpu")
        self._spec = MemberSpec(
            arguments=self._arguments,
            num_devices=self._devices_per_member,
            heartbeat=self._heartbeat,
            directory=Path.cwd(),
            environment=self._environment,
            shared=shared,
        )
        return self

    def __exit__(self, *exception: object) -> None:
        with self._connection:
            for member in self._members.values():
                member.is_dismissed = True
            for member in self._members.values():
                member.join()

    def start(self, member: int) -> None:
        """See `Transport`."""
        self._members[member] = _Member(
            member, self._spec, self._resources, self._inbox, self._note
        )
        self._members[member].start()

    def send(self, member: int, message: Message) -> None:
        """See `Transport`."""
        if recipient := self._members.get(member):
            # An array of JAX would make the actor take the member's devices.
            arrays = [np.asarray(array) for array in message.arrays]
            recipient.outbox.put(Message(message.header, arrays))

    def receive(self, seconds: float) -> tuple[int, Message] | None:
        """See `Transport`."""
        return self._inbox.receive(seconds)

    def lost(self) -> dict[int, str]:
        """See `Transport`."""
        gone = self._inbox.lost()
        for member in gone:
            del self._members[member]
        return gone

    def now(self) -> float:
        """See `Transport`."""
        return time.monotonic()


def _describe_lack(
    needed: Mapping[str, float], nodes: Sequence[Mapping[str, float]]
) -> str:
    """Says why a member has no node yet, by the resources that each one has in all."""
    amounts = ",".join(f"{name}={amount:g}" for name, amount in needed.items())
    fits = any(all(node.get(n, 0) >= x for n, x in needed.items()) for node in nodes)
    state = "those that have so much are busy" if fits else "none has so much"
    return (
        f"it needs {amounts}, and {state}; see `ray status`, and add a node or ask for "
        "less with --resources"
    )


def _describe_error(error: Exception) -> str:
    """Returns the cause in an error of Ray, which follows the actor's description."""
    if isinstance(error, ray.exceptions.RayActorError | ray.exceptions.RayTaskError):
        text = str(error).partition("The actor never ran")[0]  # which is no cause
        return text.strip().splitlines()[-1].partition(". ")[0].strip(". \t")
    return format_reason(error)
