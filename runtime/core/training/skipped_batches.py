"""Keeps track of the batches that a run skips after a non-finite loss.

If `train.non_finite` is `skip` or `roll_back`, the training loop recovers from a NaN or
infinity by restoring the latest checkpoint. Training is deterministic, so it must also
avoid the batches that led to the failure. Later batches move up to fill the gap, and
the skipped indices are stored in checkpoints so that a resumed run sees the same data.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from diamond.runtime.failures import RunError

# A run gives up after this many rollbacks to the same checkpoint.
MAX_ROLLBACKS = 10
_META_KEY = "left_out"  # Checkpoints store this key, so it must not change.


class NonFiniteError(RunError):
    """A loss or the training state contains a NaN or infinity.

    Attributes:
        step: One-based index of the step at which the value was observed.
    """

    def __init__(self, message: str, step: int) -> None:
        super().__init__(message)
        self.step = step


class EndedEarlyError(RunError):
    """A run cannot go on with its settings. The message adds advice to `reason`."""

    def __init__(self, reason: str, sequel: str = "") -> None:
        super().__init__(reason + sequel)
        self.reason = reason


class DivergedError(EndedEarlyError):
    """A `NonFiniteError` that no rollback has mended."""


@dataclass(slots=True)
class SkippedBatches:
    """Maps training steps to dataset batches, omitting the skipped ones.

    Attributes:
        batches: Indices of the skipped batches, in ascending order.
        num_rollbacks: Rollbacks to the latest checkpoint. The caller resets it on save.
        num_discarded_steps: Total number of steps undone since this process started.

    Example:
        >>> skipped = SkippedBatches((1, 2, 4))
        >>> [skipped.batch_index(step) for step in range(4)]
        [0, 3, 5, 6]
        >>> SkippedBatches.from_meta({"left_out": [13, 12]}).batches
        (12, 13)
    """

    batches: tuple[int, ...] = ()
    num_rollbacks: int = 0
    num_discarded_steps: int = 0

    def batch_index(self, step: int) -> int:
        """Returns the index of the batch to use at `step`. Both are zero-based."""
        index = step
        # Each shift can move the index past the next skipped batch, so order matters.
        for skipped in self.batches:
            if skipped <= index:
                index += 1
        return index

    @classmethod
    def from_meta(cls, meta: Mapping[str, Any]) -> SkippedBatches:
        """Reads the indices from checkpoint metadata, ignoring malformed entries."""
        indices = meta.get(_META_KEY)
        if not isinstance(indices, list | tuple):
            return cls()
        return cls(tuple(sorted(i for i in indices if isinstance(i, int))))

    def to_meta(self) -> dict[str, tuple[int, ...]]:
        """Returns the entries to add to a checkpoint's metadata, if any."""
        return {_META_KEY: self.batches} if self.batches else {}

    def add(
        self, checkpoint_step: int, failure: NonFiniteError, *, skip_all: bool
    ) -> list[int]:
        """Records a rollback and returns the indices of the newly skipped batches.

        Args:
            checkpoint_step: The step to which the run rolls back.
            failure: The error that caused the rollback.
            skip_all: Whether to skip every batch since the checkpoint, rather than only
                the last two.

        Raises:
            DivergedError: After more than `MAX_ROLLBACKS` rollbacks to one checkpoint.
        """
        self.num_rollbacks += 1
        if self.num_rollbacks > MAX_ROLLBACKS:
            raise DivergedError(
                str(failure),
                f", after {MAX_ROLLBACKS} rollbacks to step {checkpoint_step}: lower "
                "the learning rate, or clip gradients",
            ) from failure
        # Two batches are skipped, because a bad update only shows in the next step's
        # loss.
        first_step = (
            checkpoint_step if skip_all else max(checkpoint_step, failure.step - 2)
        )
        added = [self.batch_index(step) for step in range(first_step, failure.step)]
        self.batches = tuple(sorted({*self.batches, *added}))
        self.num_discarded_steps += failure.step - checkpoint_step
        return added
