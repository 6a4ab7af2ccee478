"""What members and the table say to each other."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any

from diamond.compiler.islands.collectives import Contribution
from diamond.dsl.vocabulary import Quorum, Scheme
from diamond.dsl.vocabulary.members import find_outer_replicas
from diamond.runtime.islands.messages import Array, Message


@dataclass(frozen=True, slots=True)
class RoundConfig:
    """What a table is set for.

    Attributes:
        num_places: Members of a full table.
        min_members: The fewest members that may go on.
        quorum: The members that suffice for a meeting, or None for all.
        grace: The most seconds that a quorum waits for the others.
        are_sites: Whether each place has examples of its own.
    """

    num_ranks: int
    min_members: int = 1
    quorum: int | None = None
    grace: float = 0.0
    is_partitioned: bool = False

    @property
    def min_group_size(self) -> int:
        """The fewest members of a meeting."""
        return min(self.min_members, self.quorum or self.min_members)


def make_round_config(scheme: Scheme, min_members: int) -> RoundConfig:
    """Returns the rules of a scheme, with the fewest members that go on."""
    redundancy = find_outer_replicas(scheme).redundancy
    quorum = redundancy if isinstance(redundancy, Quorum) else None
    return RoundConfig(
        scheme.mesh[0].size,
        min_members,
        quorum=quorum.members if quorum else None,
        grace=quorum.grace if quorum else 0.0,
        is_partitioned=getattr(scheme.data, "partition", None) is not None,
    )


@dataclass(frozen=True, slots=True)
class Instruction:
    """What a member does next.

    Attributes:
        attempt: Names the group's attempt to meet.
        group: The places that are expected, with the own one, in order.
        rank: The member's own.
        clock: Steps that the group has taken, by which exchanges are due.
        lots: The examples to train on, one a step.
        restores: Whether to go to the checkpoint of `step` first, or to the start.
        step: The step of the run, by examples; after a loss it is behind the clock.
        reports: Whether the copies' mean is formed after these steps.
        newcomers: The places that have a new member.
        adopts: Whether to take another member's state first.
        gives: Whether to give the own state to others first.
        evaluates: Whether to evaluate the state for all.
        saves: Whether to save the state for all.
        ends: Whether the run is over.
    """

    attempt: int
    group: tuple[int, ...]
    rank: int
    clock: int
    shard_ids: tuple[int, ...] = ()
    restores: bool = False
    step: int = 0
    sends_replica: bool = False
    newcomers: tuple[int, ...] = ()
    receives_state: bool = False
    sends_state: bool = False
    evaluates: bool = False
    saves: bool = False
    ends_run: bool = False


def encode_instruction(
    instruction: Instruction, arrays: Sequence[Array] = (), kind: str = "train"
) -> Message:
    """Returns an order as a message.

    Args:
        instruction: The order.
        arrays: The mean of the copies, for who evaluates or saves.
        kind: `go`, or `regroup` for an exchange that begins again.
    """
    return Message({"kind": kind, **asdict(instruction)}, arrays)


def decode_instruction(message: Message) -> Instruction:
    """Returns the order that a message has.

    Example:
        >>> order = Order(attempt=1, group=(0, 1), place=0, clock=8, lots=(16, 18))
        >>> read_order(write_order(order)) == order
        True
    """
    said = {each.name: message.header[each.name] for each in fields(Instruction)}
    return Instruction(
        **said
        | {name: tuple(said[name]) for name in ("group", "shard_ids", "newcomers")}
    )


def encode_contributions(
    header: dict[str, Any], contributions: Sequence[Contribution]
) -> Message:
    """Returns a message with one member's parts of collectives."""
    kinds = [(each.kind, each.is_max, each.pairs) for each in contributions]
    return Message(
        {**header, "crossings": kinds}, [each.operand for each in contributions]
    )


def decode_contributions(message: Message) -> list[Contribution]:
    """Returns the parts of collectives that a message carries."""
    return [
        Contribution(kind, array, is_max, tuple(map(tuple, pairs)))
        for (kind, is_max, pairs), array in zip(
            message.header["crossings"], message.arrays, strict=True
        )
    ]
