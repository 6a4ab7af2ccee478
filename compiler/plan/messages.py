"""Plan nodes for individual collectives, and their cost model.

A plan lists every collective of a training step as a `Message`. Messages that
synchronize replicas belong to an `Exchange`. Messages within one replica, sent by a
parallelism strategy such as ZeRO, belong to a `StrategyTraffic`. Both use HLO's names
for operations and dtypes so that they can be compared with the compiled program.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

CollectiveKind = Literal[
    "all-reduce", "all-gather", "reduce-scatter", "all-to-all", "collective-permute"
]
# `(source, destination)` ranks, like the `perm` argument of `jax.lax.ppermute`.
Pairs = tuple[tuple[int, int], ...]

# Bytes per element, keyed by the dtype's name in HLO.
ITEM_BYTES = {
    **dict.fromkeys(("f64", "s64", "u64"), 8),
    **dict.fromkeys(("f32", "s32", "u32"), 4),
    **dict.fromkeys(("f16", "bf16", "s16", "u16"), 2),
    **dict.fromkeys(("s8", "u8", "pred"), 1),
}


@dataclass(frozen=True, slots=True)
class Message:
    """One collective operation, from the point of view of a single device.

    Attributes:
        kind: HLO name of the collective.
        dtype: HLO name of the element type, e.g. `f32`.
        elements: Number of elements in the device's operand.
        turn: Index of the exchange's communication pattern that sends the message. The
            field name is fixed by the plan's text format.
        pairs: Sorted `(source, destination)` ranks of a collective-permute.
        is_optimizer_state: Whether the message averages optimizer state. It is skipped
            at steps at which an outer axis resets that state.
        axis: Mesh axis of the collective. Empty means the axis of the parent node.

    Example:
        >>> message = Message("all-reduce", "f32", elements=100)
        >>> message.operand_bytes, message.wire_bytes(4), message.hops(4)
        (400, 600.0, 6)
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

    def wire_bytes(self, num_devices: int) -> float:
        """Returns the bytes that each of `num_devices` devices sends.

        Assumes bandwidth-optimal algorithms, such as the ring all-reduce of Patarasuk
        and Yuan (2009).
        """
        factors = {
            # A reduce-scatter followed by an all-gather of the reduced chunks.
            "all-reduce": 2 * (num_devices - 1) / num_devices,
            "reduce-scatter": (num_devices - 1) / num_devices,
            # The operand is one shard, and a ring forwards all shards but one.
            "all-gather": num_devices - 1,
            "all-to-all": (num_devices - 1) / num_devices,
            "collective-permute": 1,
        }
        return self.operand_bytes * factors[self.kind]

    def hops(self, num_devices: int) -> int:
        """Returns the number of sequential transfers on a ring of `num_devices`."""
        if self.kind == "collective-permute":
            return 1
        return (num_devices - 1) * (2 if self.kind == "all-reduce" else 1)


@dataclass(frozen=True, slots=True)
class StrategyTraffic:
    """The collectives that a parallelism strategy issues in every step.

    Attributes:
        name: Named scope of the collectives, e.g. `host.zero`.
        axis: Mesh axis name, or `a x b` for a reduction over several axes.
        messages: Collectives of one device in one step.
        stages: Pipeline stages that send these messages. Empty means all devices.
        by_partitioner: Whether XLA's SPMD partitioner inserts the collectives. They are
            then unknown until compilation, and `messages` is empty.
    """

    name: str
    axis: str
    messages: tuple[Message, ...] = ()
    stages: tuple[int, ...] = ()
    by_partitioner: bool = False

    @property
    def axes(self) -> tuple[str, ...]:
        """The individual mesh axis names in `axis`."""
        return tuple(self.axis.split(" x "))

    @property
    def stage_suffix(self) -> str:
        """A label suffix such as " at stage 0, 1", or "" if all devices send."""
        return f" at stage {', '.join(map(str, self.stages))}" if self.stages else ""


def select_busiest_traffic(
    traffic: Sequence[StrategyTraffic],
) -> tuple[StrategyTraffic, ...]:
    """Selects the traffic of the busiest pipeline stage, separately for each axis.

    Stages send different amounts, and cost estimates use the worst case by operand
    bytes. Traffic that is common to all devices is always included.
    """
    stage_bytes: dict[str, Counter[int]] = defaultdict(Counter)
    for group in traffic:
        num_bytes = sum(message.operand_bytes for message in group.messages)
        for stage in group.stages:
            stage_bytes[group.axis][stage] += num_bytes
    # Sorting breaks ties in favor of the first stage.
    busiest_stages = {
        axis: max(sorted(totals), key=lambda stage: totals[stage])
        for axis, totals in stage_bytes.items()
    }
    return tuple(
        group
        for group in traffic
        if not group.stages or busiest_stages[group.axis] in group.stages
    )
