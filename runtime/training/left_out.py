"""Batches that a run leaves out, since a step with them was not finite."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from diamond.runtime.failures import RunError

# How often a run goes back to the same checkpoint before it gives up.
MAX_RETURNS = 10


class NonFiniteError(RunError):
    """A loss or a state is not finite.

    Attributes:
        step: The step that has made it so.
    """

    def __init__(self, message: str, step: int) -> None:
        super().__init__(message)
        self.step = step


def read_left_out(meta: Mapping[str, Any]) -> tuple[int, ...]:
    """Returns the batches that are left out, as a checkpoint describes its run.

    Example:
        >>> read_left_out({"left_out": [12, 13]}), read_left_out({})
        ((12, 13), ())
    """
    numbers = meta.get("left_out")
    if not isinstance(numbers, list):
        return ()
    return tuple(sorted(number for number in numbers if isinstance(number, int)))


@dataclass(slots=True)
class LeftOut:
    """The batches that a run leaves out.

    Attributes:
        batches: Their numbers, in ascending order.
        num_returns: How often the run has gone back to its newest checkpoint.
        num_retaken: Steps that were taken again, over all returns.

    Example:
        >>> left_out = LeftOut((1, 2, 4))
        >>> [left_out.find_batch(step) for step in range(4)]
        [0, 3, 5, 6]
    """

    batches: tuple[int, ...] = ()
    num_returns: int = 0
    num_retaken: int = 0

    def find_batch(self, step: int) -> int:
        """Returns the number of the batch for a step, both counted from 0."""
        batch = step
        for number in self.batches:
            batch += number <= batch
        return batch

    def describe(self) -> dict[str, tuple[int, ...]]:
        """Returns what a checkpoint says of them; nothing where there are none."""
        return {"left_out": self.batches} if self.batches else {}

    def add(self, saved: int, failure: NonFiniteError, *, all_since: bool) -> list[int]:
        """Leaves more batches out, and returns their numbers.

        Args:
            saved: The step of the checkpoint that the run goes back to.
            failure: Why it does.
            all_since: Whether to leave out all batches since the checkpoint. Otherwise
                these are that of the step and the one before, whose update may be what
                has made the loss infinite.

        Raises:
            RunError: If other batches have not helped several times.
        """
        self.num_returns += 1
        if self.num_returns > MAX_RETURNS:
            raise RunError(
                f"{failure}, after {MAX_RETURNS} returns to step {saved} with other "
                "batches: lower the learning rate, or clip gradients"
            )
        first = saved if all_since else max(saved, failure.step - 2)
        added = [self.find_batch(step) for step in range(first, failure.step)]
        self.batches = tuple(sorted({*self.batches, *added}))
        self.num_retaken += failure.step - saved
        return added
