"""Messages: the collectives of exchanges, and those of strategies of parallelism."""

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

CollectiveKind = Literal[
    "all-reduce", "all-gather", "reduce-scatter", "all-to-all", "collective-permute"
]
Pairs = tuple[tuple[int, int], ...]

ITEM_BYTES = {"f64": 8, "f32": 4, "s32": 4, "u32": 4, "u16": 2, "s16": 2} | {
    "u8": 1,
    "s8": 1,
}
# Element types that only a caller's own model may have.
ITEM_BYTES |= {"s64": 8, "u64": 8, "f16": 2, "bf16": 2, "pred": 1}


@dataclass(frozen=True, slots=True)
class Message:
    """One collective as a device sees it.

    Attributes:
        kind: The collective's name in HLO.
        dtype: The element type's name in HLO.
        elements: Elements of the device's operand.
        turn: Index of the exchange's communication pattern that sends the message.
            The field name is part of the plan's text format.
        pairs: Of a collective-permute, the ranks of senders and receivers, in order.
        is_optimizer_state: Whether it averages the optimizer's state; it is left out at
            steps where an outer axis resets that.
        axis: The mesh axis that it crosses; empty: that of its exchange or traffic.
    """

    kind: CollectiveKind
    dtype: str
    elements: int
    turn: int = 0
    pairs: Pairs = ()
    is_optimizer_state: bool = False
    axis: str = ""

    @property
    def operand_bytes(self) -> int:
        """Bytes of the device's operand."""
        return self.elements * ITEM_BYTES[self.dtype]

    def wire_bytes(self, size: int) -> float:
        """Bytes that one member of a group of `size` sends, by the best algorithm.

        An all-reduce sends `2 (N-1)/N`, an all-gather `N-1`, an all-to-all `(N-1)/N`
        a reduce-scatter `(N-1)/N` too, and a collective-permute all of its operand.
        """
        share = {
            "all-reduce": 2 * (size - 1) / size,
            "reduce-scatter": (size - 1) / size,
            "all-gather": size - 1,
            "all-to-all": (size - 1) / size,
            "collective-permute": 1,
        }
        return self.operand_bytes * share[self.kind]

    def hops(self, size: int) -> int:
        """Number of messages in sequence, in a ring of `size` members."""
        if self.kind == "collective-permute":
            return 1
        return (size - 1) * (2 if self.kind == "all-reduce" else 1)


@dataclass(frozen=True, slots=True)
class StrategyTraffic:
    """The collectives by which devices compute with one copy, in every step.

    Attributes:
        name: `axis.strategy`; the compiled collectives carry it.
        axis: The mesh axis; `a x b` where one sum goes over the devices of several.
        messages: The collectives of one step, on one device.
        stages: The stages of a pipeline whose devices send them; empty where all do.
        by_partitioner: Whether XLA's partitioner chooses what is sent, which is known
            after compiling only; then no messages are listed.
    """

    name: str
    axis: str
    messages: tuple[Message, ...]
    stages: tuple[int, ...] = ()
    by_partitioner: bool = False

    @property
    def axes(self) -> tuple[str, ...]:
        """The mesh axes that the collectives cross."""
        return tuple(self.axis.split(" x "))

    @property
    def stage_suffix(self) -> str:
        """The stages in words; "" if all devices send alike."""
        return f" at stage {', '.join(map(str, self.stages))}" if self.stages else ""


def select_busiest_traffic(
    traffic: Sequence[StrategyTraffic],
) -> tuple[StrategyTraffic, ...]:
    """Returns the traffic of the stage that sends most over each axis.

    Traffic that is the same at all stages is returned too.
    """

    def sent_bytes(axis: str, stage: int) -> int:
        return sum(
            message.operand_bytes
            for item in traffic
            if item.axis == axis and stage in item.stages
            for message in item.messages
        )

    stages = sorted({stage for item in traffic for stage in item.stages})
    axes = {item.axis for item in traffic if item.stages}
    busiest_stages = {
        axis: max(stages, key=functools.partial(sent_bytes, axis)) for axis in axes
    }
    return tuple(
        item
        for item in traffic
        if not item.stages or busiest_stages[item.axis] in item.stages
    )
