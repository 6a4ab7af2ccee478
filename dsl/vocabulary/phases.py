"""Schedules, which are values that change during a run, epochs, and the word `auto`."""

from typing import Generic, TypeVar, cast

from diamond.dsl.records import record

T = TypeVar("T")


@record
class Auto:
    """The word `auto`, with which the planner chooses a value."""


AUTO = Auto()


class Epochs(int):
    """A number of epochs, in each of which a run sees as many examples as there are.

    It replaces a number of steps of `train`, until the data is opened.

    Example:
        >>> Epochs(10), Epochs(10) == 10
        (Epochs(10), False)
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return f"Epochs({int(self)})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Epochs) and int(self) == int(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(("epochs", int(self)))


@record
class Scheduled(Generic[T]):
    """`X for N steps, then Y`: values, each with its number of steps.

    Attributes:
        phases: Pairs of a value and its length in steps; only the last length is None.

    Raises:
        ValueError: If a length is missing, zero, or given for the last phase.
    """

    phases: tuple[tuple[T, int | None], ...]

    def __post_init__(self) -> None:
        lengths = [length for _, length in self.phases]
        if len(lengths) < 2 or lengths[-1] is not None:
            raise ValueError(
                "a schedule needs at least two phases, the last one without a length"
            )
        if any(length is None or length < 1 for length in lengths[:-1]):
            raise ValueError("each phase except the last must have at least 1 step")


@record
class Phase(Generic[T]):
    """A value with the steps at which it is active: `start <= step < stop`.

    `stop` is None if the phase never ends.
    """

    value: T
    start: int
    stop: int | None


def phases_of(value: T | Scheduled[T]) -> tuple[Phase[T], ...]:
    """Returns the phases of a schedule with their steps; a plain value is one phase.

    Example:
        >>> phases_of(Scheduled((("a", 3), ("b", None))))
        (Phase(value='a', start=0, stop=3), Phase(value='b', start=3, stop=None))
    """
    if not isinstance(value, Scheduled):
        return (Phase(value, 0, None),)
    phases, start = [], 0
    for item, length in value.phases:
        stop = None if length is None else start + length
        phases.append(Phase(cast(T, item), start, stop))
        start = stop or start
    return tuple(phases)
