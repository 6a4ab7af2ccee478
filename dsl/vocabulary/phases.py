"""Setting values that are not plain constants: schedules, lengths and `auto`.

A `Scheduled` value switches between algorithms at fixed steps, as in

    consistency = synchronous for 500 steps, then local(every = 50)

It is unrelated to optax's learning rate schedules. `list_phases` lets callers treat
scheduled and constant settings alike.
"""

import math
from collections.abc import Sequence
from fractions import Fraction
from itertools import accumulate

from diamond.dsl.records import record


@record
class Auto:
    """The value `auto`. No scheme runs with it: `diamondc plan` fills it in a file."""


AUTO = Auto()


class DataLength(int):
    """A length that is an amount of data, and becomes steps once the data is open.

    It subclasses `int` so that it is accepted in place of a step count. It equals only
    a length of its own class, and never a plain int.
    """

    __slots__ = ()

    @property
    def amount(self) -> float:
        """The length as a plain number."""
        return int(self)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.amount})"

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and self.amount == other.amount

    def __ne__(self, other: object) -> bool:
        # `int` defines `__ne__`, so overriding `__eq__` alone is not enough.
        return not self == other

    def __hash__(self) -> int:
        return hash((type(self).__name__, self.amount))


class Epochs(DataLength):
    """A duration in passes over the training set, e.g. `Train(steps=Epochs(10))`.

    It subclasses `int` so that it is accepted in place of a step count, and is
    converted to steps once the dataset's size is known. It never equals a plain int.
    A fraction such as `Epochs(0.25)` is kept in `amount`.

    Example:
        >>> Epochs(10), Epochs(10) == 10
        (Epochs(10), False)
    """

    _amount: float

    def __new__(cls, amount: float = 0) -> Epochs:
        """Rounds the integer up, so that any positive amount is a valid length."""
        epochs = super().__new__(cls, math.ceil(float(amount)))
        epochs._amount = int(amount) if float(amount).is_integer() else float(amount)
        return epochs

    @property
    def amount(self) -> float:
        """The number of epochs, which may be a fraction."""
        return self._amount


class Tokens(DataLength):
    """A duration in tokens, which a scheme writes as `20G tokens` or `20e9 tokens`.

    A step has as many tokens as the global batch has positions, which includes padding
    and tokens without a loss. The duration is rounded up to whole steps.

    Example:
        >>> Tokens(20 * 10**9)
        Tokens(20000000000)
    """

    __slots__ = ()


class Rounds(DataLength):
    """A duration in periods of the outermost replicas' rule, as in `200 rounds`.

    If the rule changes during the run, its last period counts. A rule that exchanges
    gradients has a round at every step.

    Example:
        >>> Rounds(200)
        Rounds(200)
    """

    __slots__ = ()


@record
class Percent:
    """A length as a share of the run, as in `warmup = 3 %`.

    It may stand in a learning rate schedule, and for a phase of a source's `weight`.
    The share follows `train.steps`, also when a run is resumed with more steps.

    Example:
        >>> Percent(3).count_steps(1000)
        30
    """

    value: float

    def count_steps(self, total_steps: int) -> int:
        """Returns this share of a run of `total_steps`, rounded up."""
        # The decimal text is exact, whereas 7 / 100 * 100 is more than 7 in floats.
        return math.ceil(Fraction(str(self.value)) * total_steps / 100)


@record
class Scheduled[T]:
    """A piecewise-constant setting: `X for N steps, then Y`.

    Attributes:
        phases: Two or more `(value, num_steps)` pairs. The last phase lasts until the
            end of training, and its `num_steps` must be None.

    Raises:
        ValueError: If there are too few phases or a length is invalid.

    Example:
        >>> from diamond import Local, Synchronous
        >>> post_local_sgd = Scheduled(((Synchronous(), 500), (Local(every=50), None)))
    """

    phases: tuple[tuple[T, int | Percent | None], ...]

    def __post_init__(self) -> None:
        lengths = [length for _, length in self.phases]
        if len(lengths) < 2 or lengths[-1] is not None:
            raise ValueError(
                "a schedule needs at least two phases, the last one without a length"
            )
        if any(not isinstance(n, Percent) and (n or 0) < 1 for n in lengths[:-1]):
            raise ValueError("each phase except the last must have at least 1 step")


@record
class Phase[T]:
    """One phase of a setting, in absolute steps.

    Attributes:
        value: The setting's value during this phase.
        start: First step of the phase.
        stop: First step of the next phase, or None for the last phase.
    """

    value: T
    start: int
    stop: int | None


def list_phases[T](value: T | Scheduled[T]) -> tuple[Phase[T], ...]:
    """Returns a setting's phases in absolute steps. A constant has a single phase.

    Example:
        >>> list_phases(Scheduled((("a", 3), ("b", None))))
        (Phase(value='a', start=0, stop=3), Phase(value='b', start=3, stop=None))
    """
    if not isinstance(value, Scheduled):
        return (Phase(value, 0, None),)
    values, lengths = zip(*value.phases, strict=True)
    boundaries = list(accumulate(lengths[:-1]))
    starts, stops = [0, *boundaries], [*boundaries, None]
    return tuple(map(Phase, values, starts, stops))


def join_phases[T](values: Sequence[T | Scheduled[T]]) -> list[Phase[list[T]]]:
    """Returns the ranges of steps in which none of several settings changes.

    Example:
        >>> phases = join_phases([Scheduled((("a", 3), ("b", None))), "c"])
        >>> [(phase.start, phase.value) for phase in phases]
        [(0, ['a', 'c']), (3, ['b', 'c'])]
    """
    settings = [list_phases(value) for value in values]
    starts = sorted({phase.start for phases in settings for phase in phases})
    return [
        Phase(
            [[x.value for x in phases if x.start <= start][-1] for phases in settings],
            start,
            stop,
        )
        for start, stop in zip(starts, [*starts[1:], None], strict=True)
    ]
