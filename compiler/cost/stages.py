"""The time of a step of a pipeline whose stages have hosts of their own.

No formula gives that time, since each stage computes whichever pass its messages allow,
and those messages queue on the links. So a few steps are simulated, event by event, in
the order of `runtime/actors/stages/step.py`.

Each host has one link to the coordinator, which sends and receives at the same time. A
message waits its turn on the sender's uplink, and reaches the coordinator one latency
after its last byte has left. Only then does it queue for the receiver's downlink. On
both ways it also queues for the coordinator's own link. Relaying itself counts as free.

On a direct route, nobody waits for the last byte. A message comes down the receiver's
link while it goes up the sender's, but it goes up once for each receiver.

The replicas of a pipeline are simulated one at a time, as if all were alike. Their
exchanges use the same connections as the activations. A delay therefore hides the
latency of a round, but the activations still wait behind its bytes.
"""

import heapq
import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

# The first step fills the links, and the last one is timed.
_NUM_STEPS = 3
# A stage yields the seconds for which it computes, or None to wait for any message.
Process = Iterator[float | None]


class Transfer(NamedTuple):
    """The seconds for which a message occupies an uplink and then a downlink.

    `relay` has those for which it occupies the coordinator's link meanwhile, on its way
    in and on its way out. A message that `is_direct` bypasses the coordinator.
    """

    upload: float = 0.0
    download: float = 0.0
    latency: float = 0.0
    relay: tuple[float, float] = (0.0, 0.0)
    is_direct: bool = False


class StageTimes(NamedTuple):
    """How long a stage computes and transmits.

    Attributes:
        forward: The seconds of a forward pass. The last stage has none.
        backward: The seconds of a backward pass, which repeats the forward one.
        update: The seconds of the optimizer, and of coding for any exchanges.
        activations: A microbatch's message to the next stage.
        gradients: Its answer to the previous stage.
        norm: The stage's share of the gradient's norm, or None without `clip`.
        shared: For trained parameters that other stages read too, their new values from
            the first of those stages, and their gradients from the others.
        round: The stage's exchange with its replicas, if every step has one.
        waits_for_round: Whether the next step needs the result of that exchange.
        max_under_way: How many microbatches may wait for their backward pass.
    """

    forward: float
    backward: float
    update: float = 0.0
    activations: Transfer = Transfer()
    gradients: Transfer = Transfer()
    norm: Transfer | None = None
    shared: Transfer | None = None
    round: Transfer | None = None
    waits_for_round: bool = True
    max_under_way: float = math.inf


def simulate_step(stages: Sequence[StageTimes], num_microbatches: int) -> float:
    """Returns the seconds from the end of one step to the end of the next.

    Example:
        One microbatch takes 6 s of computing, and four trips over a link of 1 + 0.5 s.

        >>> message = Transfer(upload=1, download=1, latency=0.5)
        >>> first = StageTimes(forward=1, backward=3, activations=message)
        >>> simulate_step([first, StageTimes(0, 2, gradients=message)], 1)
        12.0
    """
    return _Simulation(stages, num_microbatches).run()


class _Simulation:
    """The stages of one pipeline, their links, and the events that are to come."""

    def __init__(self, stages: Sequence[StageTimes], num_microbatches: int) -> None:
        self._stages, self._num_microbatches = stages, num_microbatches
        self._now = 0.0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()  # Simultaneous events keep their order.
        # The times from which each host's uplink and downlink are free.
        self._uplinks, self._downlinks = [0.0] * len(stages), [0.0] * len(stages)
        self._relay_in = self._relay_out = 0.0  # the same for the coordinator's link
        self._unread = [Counter[str]() for _ in stages]  # messages by their topic
        self._waiting: set[int] = set()
        self._ends: list[list[float]] = [[] for _ in stages]
        self._processes = [self._take_steps(host) for host in range(len(stages))]

    def run(self) -> float:
        for host in range(len(self._stages)):
            self._resume(host)
        while self._events:
            self._now, _, happen = heapq.heappop(self._events)
            happen()
        return max(ends[-1] - ends[-2] for ends in self._ends)

    def _take_steps(self, host: int) -> Process:
        """Does what `StageStepper.take_step` does, for a few steps."""
        stage, hosts = self._stages[host], range(len(self._stages))
        holders = [other for other in hosts if self._stages[other].shared]
        for step in range(_NUM_STEPS):
            yield from self._run_passes(host)
            if stage.shared and host != holders[0]:
                self._post(host, holders[:1], "shared", stage.shared)
            elif stage.shared:
                yield from self._take(host, "shared", len(holders) - 1)
            if stage.round and not stage.waits_for_round and step:
                yield from self._take(host, "round")
            if stage.norm:
                self._post(host, (x for x in hosts if x != host), "norm", stage.norm)
                yield from self._take(host, "norm", len(hosts) - 1)
            yield stage.update
            if stage.round:
                # The replicas contribute at the same time, so the result comes back as
                # if the stage had written to itself.
                self._post(host, [host], "round", stage.round)
                yield from self._take(host, "round", stage.waits_for_round)
            if stage.shared and host == holders[0]:
                self._post(host, holders[1:], "shared", stage.shared)
            elif stage.shared:
                yield from self._take(host, "shared")
            self._ends[host].append(self._now)

    def _run_passes(self, host: int) -> Process:
        stage, unread = self._stages[host], self._unread[host]
        is_first, is_last = host == 0, host == len(self._stages) - 1
        num_begun = num_done = 0
        was_forward = False
        while num_done < self._num_microbatches:
            can_answer = num_begun > num_done and (is_last or unread["gradients"])
            limit = min(self._num_microbatches, num_done + stage.max_under_way)
            can_begin = num_begun < limit and (is_first or unread["activations"])
            if can_begin and not (can_answer and was_forward):
                unread["activations"] -= not is_first
                if not is_last:
                    yield stage.forward
                    self._post(host, [host + 1], "activations", stage.activations)
                num_begun, was_forward = num_begun + 1, True
            elif can_answer:
                unread["gradients"] -= not is_last
                yield stage.backward
                if not is_first:
                    self._post(host, [host - 1], "gradients", stage.gradients)
                num_done, was_forward = num_done + 1, False
            else:
                yield None

    def _take(self, host: int, topic: str, count: int = 1) -> Process:
        while self._unread[host][topic] < count:
            yield None
        self._unread[host][topic] -= count

    def _post(self, host: int, to: Iterable[int], topic: str, sent: Transfer) -> None:
        """Uploads a message for each receiver, or once for the coordinator to relay."""
        if sent.is_direct:
            for other in to:
                start = max(self._uplinks[host], self._now)
                self._uplinks[host] = start + sent.upload
                stream = partial(self._stream, other, topic, sent)
                self._schedule(start + sent.latency, stream)
            return
        end = self._uplinks[host] = max(self._uplinks[host], self._now) + sent.upload
        self._relay_in = max(self._relay_in, self._now) + sent.relay[0]
        arrival = max(end, self._relay_in) + sent.latency
        for other in to:
            self._schedule(arrival, partial(self._relay, other, topic, sent))

    def _stream(self, host: int, topic: str, sent: Transfer) -> None:
        """Downloads a direct message, whose first byte has reached a host's link."""
        self._downlinks[host] = max(self._downlinks[host], self._now) + sent.download
        end = max(self._downlinks[host], self._now + sent.upload)
        self._schedule(end + sent.latency, partial(self._deliver, host, topic))

    def _relay(self, host: int, topic: str, sent: Transfer) -> None:
        self._relay_out = max(self._relay_out, self._now) + sent.relay[1]
        end = max(self._downlinks[host], self._now) + sent.download
        self._downlinks[host] = end = max(end, self._relay_out)
        self._schedule(end + sent.latency, partial(self._deliver, host, topic))

    def _deliver(self, host: int, topic: str) -> None:
        self._unread[host][topic] += 1
        if host in self._waiting:
            self._waiting.remove(host)
            self._resume(host)

    def _resume(self, host: int) -> None:
        seconds = next(self._processes[host], math.inf)
        if seconds is None:
            self._waiting.add(host)
        elif seconds < math.inf:
            self._schedule(self._now + seconds, partial(self._resume, host))

    def _schedule(self, time: float, happen: Callable[[], None]) -> None:
        heapq.heappush(self._events, (time, next(self._order), happen))
