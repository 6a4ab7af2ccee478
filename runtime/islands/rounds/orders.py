"""What members and the table say to each other."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any

from diamond.compiler.islands.crossing import Crossing
from diamond.dsl.vocabulary import Quorum, Scheme
from diamond.dsl.vocabulary.members import find_outer_replicas
from diamond.runtime.islands.frames import Array, Message


@dataclass(frozen=True, slots=True)
class Rules:
    """What a table is set for.

    Attributes:
        num_places: Members of a full table.
        least: The fewest members that may go on.
        quorum: The members that suffice for a meeting, or None for all.
        grace: The most seconds that a quorum waits for the others.
        are_sites: Whether each place has examples of its own.
    """

    num_places: int
    least: int = 1
    quorum: int | None = None
    grace: float = 0.0
    are_sites: bool = False

    @property
    def smallest_group(self) -> int:
        """The fewest members of a meeting."""
        return min(self.least, self.quorum or self.least)


def make_rules(scheme: Scheme, least: int) -> Rules:
    """Returns the rules of a scheme, with the fewest members that go on."""
    redundancy = find_outer_replicas(scheme).redundancy
    quorum = redundancy if isinstance(redundancy, Quorum) else None
    return Rules(
        scheme.mesh[0].size,
        least,
        quorum=quorum.members if quorum else None,
        grace=quorum.grace if quorum else 0.0,
        are_sites=getattr(scheme.data, "partition", None) is not None,
    )


@dataclass(frozen=True, slots=True)
class Order:
    """What a member does next.

    Attributes:
        attempt: Names the group's attempt to meet.
        group: The places that are expected, with the own one, in order.
        place: The member's own.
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
    place: int
    clock: int
    lots: tuple[int, ...] = ()
    restores: bool = False
    step: int = 0
    reports: bool = False
    newcomers: tuple[int, ...] = ()
    adopts: bool = False
    gives: bool = False
    evaluates: bool = False
    saves: bool = False
    ends: bool = False


def write_order(order: Order, arrays: Sequence[Array] = (), do: str = "go") -> Message:
    """Returns an order as a message.

    Args:
        order: The order.
        arrays: The mean of the copies, for who evaluates or saves.
        do: `go`, or `regroup` for an exchange that begins again.
    """
    return Message({"do": do, **asdict(order)}, arrays)


def read_order(message: Message) -> Order:
    """Returns the order that a message has.

    Example:
        >>> order = Order(attempt=1, group=(0, 1), place=0, clock=8, lots=(16, 18))
        >>> read_order(write_order(order)) == order
        True
    """
    said = {each.name: message.head[each.name] for each in fields(Order)}
    return Order(
        **said | {name: tuple(said[name]) for name in ("group", "lots", "newcomers")}
    )


def write_crossings(head: dict[str, Any], crossings: Sequence[Crossing]) -> Message:
    """Returns a message with one member's parts of collectives."""
    kinds = [(each.kind, each.takes_max, each.pairs) for each in crossings]
    return Message({**head, "crossings": kinds}, [each.operand for each in crossings])


def read_crossings(message: Message) -> list[Crossing]:
    """Returns the parts of collectives that a message carries."""
    return [
        Crossing(kind, array, takes_max, tuple(map(tuple, pairs)))
        for (kind, takes_max, pairs), array in zip(
            message.head["crossings"], message.arrays, strict=True
        )
    ]
