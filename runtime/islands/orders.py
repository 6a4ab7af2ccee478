"""What members and the table say to each other."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any

from diamond.compiler.islands.crossing import Crossing
from diamond.runtime.islands.frames import Array, Message


@dataclass(frozen=True, slots=True)
class Schedule:
    """How long members train, and how often they evaluate and save, in steps."""

    steps: int
    evaluate_every: int | None = None
    save_every: int | None = None


def is_crossed(before: int, after: int, every: int | None) -> bool:
    """Whether something that is due every few steps is due between two of them.

    Example:
        >>> is_crossed(8, 16, 10), is_crossed(10, 18, 10), is_crossed(0, 9, None)
        (True, False, False)
    """
    return every is not None and after // every > before // every


@dataclass(frozen=True, slots=True)
class Order:
    """What a member does next.

    Attributes:
        attempt: Names the group's attempt to meet.
        group: The places that are expected, with the own one, in order.
        place: The member's own.
        step: Steps that the group has taken.
        lots: The examples to train on, one a step.
        meets: Whether the last of these steps exchanges.
        schedule_step: The step that the optimizer's schedules are at, by examples.
        reports: Whether the copies' mean is formed after these steps.
        adopts: Whether to take another member's state first.
        gives: Whether to give the own state to others first.
        evaluates: Whether to evaluate the state for all.
        saves: Whether to save the state for all.
        ends: Whether the run is over.
    """

    attempt: int
    group: tuple[int, ...]
    place: int
    step: int
    lots: tuple[int, ...] = ()
    meets: bool = True
    schedule_step: int = 0
    reports: bool = False
    adopts: bool = False
    gives: bool = False
    evaluates: bool = False
    saves: bool = False
    ends: bool = False


def write_order(order: Order, arrays: Sequence[Array] = (), do: str = "go") -> Message:
    """Returns an order as a message.

    Args:
        order: The order.
        arrays: The answers that come with it.
        do: `go`, or `regroup` for a step that is to be taken again.
    """
    return Message({"do": do, **asdict(order)}, arrays)


def read_order(message: Message) -> Order:
    """Returns the order that a message has.

    Example:
        >>> order = Order(attempt=1, group=(0, 1), place=0, step=8, lots=(16, 18))
        >>> read_order(write_order(order)) == order
        True
    """
    said = {each.name: message.head[each.name] for each in fields(Order)}
    return Order(**said | {name: tuple(said[name]) for name in ("group", "lots")})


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
