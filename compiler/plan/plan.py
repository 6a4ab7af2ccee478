"""The whole plan, and the sets of exchanges that happen in one step."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from diamond.compiler.plan.axes import MeshAxis, TensorSpec, local_tensor
from diamond.compiler.plan.exchanges import APPLY_PENDING, Agreement, Exchange
from diamond.compiler.plan.messages import (
    Message,
    StrategyTraffic,
    select_busiest_traffic,
)
from diamond.dsl.vocabulary import Call

TEMPORARIES = "activations and temporaries, an estimate"
ON_HOST = "inputs of blocks, in host memory (a CPU's own)"


@dataclass(frozen=True, slots=True)
class MemoryItem:
    """Bytes that a device holds between steps.

    `TEMPORARIES` are held within a step, and `ON_HOST` in the memory of the host.
    """

    name: str
    bytes: int


@dataclass(frozen=True, slots=True)
class Plan:
    """A scheme as the compiler carries it out.

    Attributes:
        name: The scheme's name.
        steps: Steps to train.
        batch: Examples a step, over all members.
        precision: `fp32`, `fp64`, or `bf16`, whose parameters are fp32.
        accumulate: Microbatches that a device takes its share of the batch in.
        remat: What the backward pass computes again, as in `Train`.
        average_decay: The decay of the average of parameters, or None.
        clip: The global norm to which gradients are clipped, or None.
        optimizer: The scheme's optimizer; None where it is the caller's own.
        batch_bytes: Bytes of one device's share of a batch.
        flops: Floating-point operations of the loss and gradient of one share, where
            they were counted; see `add_flops`.
        axes: The mesh, outermost first.
        tensors: The parameters, in the tree's order.
        optimizer_tensors: The arrays of the optimizer's state, in the tree's order.
        optimizer_bytes: Bytes of the optimizer's state on one device.
        variables: What the model carries beside its parameters, such as batch
            statistics; equally large on all devices.
        traffic: What the strategies of parallelism send.
        agreements: What replicas agree on over each axis, and when.
        exchanges: In the order of the step: gradients from the innermost axis
            outwards, then parameters from the innermost axis outwards.
        memory: What a device holds.
        equations: The step in symbols.
        seed: Seed of all random numbers of the exchanges.
    """

    name: str
    steps: int
    batch: int
    precision: str
    optimizer: Call | None = None
    accumulate: int = 1
    remat: str = "none"
    clip: float | None = None
    average_decay: float | None = None
    batch_bytes: int = 0
    flops: float | None = None
    axes: tuple[MeshAxis, ...] = ()
    tensors: tuple[TensorSpec, ...] = ()
    optimizer_tensors: tuple[TensorSpec, ...] = ()
    optimizer_bytes: int = 0
    variables: tuple[TensorSpec, ...] = ()
    traffic: tuple[StrategyTraffic, ...] = ()
    agreements: tuple[Agreement, ...] = ()
    exchanges: tuple[Exchange, ...] = ()
    memory: tuple[MemoryItem, ...] = ()
    equations: tuple[str, ...] = ()
    seed: int = 0

    @property
    def num_devices(self) -> int:
        """Number of devices of the mesh."""
        return math.prod(axis.size for axis in self.axes)

    @property
    def num_members(self) -> int:
        """Number of copies of the model: replicas, and members of an ensemble."""
        return math.prod(axis.size for axis in self.axes if axis.holds_replicas)

    @property
    def num_batch_shards(self) -> int:
        """Number of equal shares that a batch is cut into."""
        return math.prod(axis.size for axis in self.axes if axis.splits_batch)

    @property
    def repeats(self) -> int:
        """Number of members that compute each share: 1, except under `coded`."""
        return math.prod(axis.repeats for axis in self.axes)

    @property
    def shard_axes(self) -> tuple[str, ...]:
        """Names of the axes that one copy is sharded over, outermost first."""
        return tuple(axis.name for axis in self.axes if not axis.holds_replicas)

    @property
    def replica_axes(self) -> tuple[str, ...]:
        """Names of the axes whose members have a copy each, outermost first."""
        return tuple(axis.name for axis in self.axes if axis.holds_replicas)

    @property
    def local_tensors(self) -> tuple[TensorSpec, ...]:
        """The shard of each tensor that one device updates and exchanges."""
        sizes = {axis.name: axis.size for axis in self.axes}
        return tuple(local_tensor(tensor, sizes) for tensor in self.tensors)

    @property
    def loose_axes(self) -> tuple[str, ...]:
        """Names of the axes along which copies may differ, outermost first."""
        return tuple(axis.name for axis in self.axes if axis.is_loose)

    @property
    def num_parameters(self) -> int:
        """Number of parameters of one copy."""
        return sum(tensor.elements for tensor in self.tensors)

    def axis(self, name: str) -> MeshAxis:
        """Returns an axis by its name."""
        return next(axis for axis in self.axes if axis.name == name)

    def wire_bytes(self) -> dict[str, float]:
        """Returns the bytes that a device sends over each axis, mean a step.

        Where members send unequal amounts, the most that one sends or receives.
        """
        total = {axis.name: 0.0 for axis in self.axes}
        for axis, message, rate in self._all_message_rates():
            total[axis.name] += message.wire_bytes(axis.size) * rate
        return total

    def wire_seconds(self) -> dict[str, float]:
        """Returns the time that each axis with a link is busy, mean a step.

        Bytes over bandwidth plus latency times hops: what the exchange costs where
        nothing hides it.
        """
        busy = {axis.name: 0.0 for axis in self.axes if axis.bandwidth}
        for axis, message, rate in self._all_message_rates():
            if axis.bandwidth:
                busy[axis.name] += _seconds(axis, message) * rate
        return busy

    def exchange_seconds(self, exchange: Exchange) -> float | None:
        """Returns the time that one exchange takes on its axis's link, mean a step.

        None where nothing is known of the link.
        """
        axis = self.axis(exchange.agreement.axis)
        if not axis.bandwidth:
            return None
        rates = self._message_rates(self.exchanges.index(exchange))
        return sum(
            _seconds(axis, message) * rate
            for message, rate in rates
            if not message.axis
        )

    def messages_at(
        self, due: Mapping[str, int]
    ) -> Iterator[tuple[Exchange, tuple[Message, ...]]]:
        """Yields what each exchange sends in a step.

        Args:
            due: The names of the exchanges that happen in it, with their patterns.
        """
        for index, exchange in enumerate(self.exchanges):
            messages = exchange.messages_of(due.get(exchange.name, APPLY_PENDING))
            outer = self.exchanges[index + 1 :]
            if any(
                e.resets_optimizer and due.get(e.name, APPLY_PENDING) >= 0
                for e in outer
            ):
                messages = tuple(m for m in messages if not m.is_optimizer_state)
            yield exchange, messages

    def _message_rates(self, index: int) -> Iterator[tuple[Message, float]]:
        """Yields what an exchange sends, with how often a step does, on average."""
        exchange = self.exchanges[index]
        due = exchange.due_steps(self.steps)
        # At these steps `messages_at` leaves the optimizer's state out.
        resets = {
            step
            for other in self.exchanges[index + 1 :]
            if other.resets_optimizer
            for step in other.due_steps(self.steps)
            if step in due
        }
        for message, rate in exchange.message_rates(self.steps):
            if message.is_optimizer_state and resets:
                rate *= 1 - len(resets) / len(due)
            yield message, rate

    def _all_message_rates(self) -> list[tuple[MeshAxis, Message, float]]:
        """Returns all messages of the busiest devices, with axis and rate a step."""
        of_strategies = [
            (self.axis(name), message, 1.0)
            for traffic in select_busiest_traffic(self.traffic)
            for name in traffic.axes
            for message in traffic.messages
        ]
        return of_strategies + [
            (self.axis(message.axis or exchange.agreement.axis), message, rate)
            for index, exchange in enumerate(self.exchanges)
            for message, rate in self._message_rates(index)
        ]


def _seconds(axis: MeshAxis, message: Message) -> float:
    assert axis.bandwidth
    moving = message.wire_bytes(axis.size) * 8 / axis.bandwidth
    return moving + message.hops(axis.size) * (axis.latency or 0.0)


DueExchanges = frozenset[tuple[str, int]]
"""The exchanges that happen at a step: name and pattern of each."""


def due_exchanges(plan: Plan, step: int) -> DueExchanges:
    """Returns names and patterns of the exchanges that happen at a step.

    Example:
        >>> due_exchanges(Plan("tiny", 10, 8, "fp32"), 0)
        frozenset()
    """
    patterns = (
        (exchange.name, exchange.pattern_at(step)) for exchange in plan.exchanges
    )
    return frozenset(
        (name, pattern) for name, pattern in patterns if pattern is not None
    )


def distinct_due_exchanges(plan: Plan) -> tuple[DueExchanges, ...]:
    """Returns the distinct sets of exchanges of all steps: each needs a program."""
    return tuple(dict.fromkeys(due_exchanges(plan, step) for step in range(plan.steps)))


def find_starting_exchanges(plan: Plan, step: int) -> frozenset[str]:
    """Returns the exchanges whose agreements begin at a step other than the first."""
    if step == 0:
        return frozenset()
    return frozenset(
        exchange.name for exchange in plan.exchanges if exchange.agreement.start == step
    )
