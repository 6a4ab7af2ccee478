"""Counts how much of the answers lies beyond the end of their rows.

The counts go into the store's tally, so a later start has them without tokenizing.
They are kept by the power of two that a row would need, from which a refusal can name
the `context` that is enough.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from diamond.runtime.failures import DataError

# A kind in the tally is this prefix, a unit, and the row that would keep the units.
PREFIX = "overflow: "
KEPT = 0  # This stands in place of the row for what fits already.
UNITS = "tokens", "answers"
ACCEPT_LOSS = "`max_lost = 100 %`"


class ShortRowsError(DataError):
    """Refuses rows that lose too much of the answers, as `overflow` has it."""

    overflow: Overflow


def count_overflow(sequences: Iterable[Any], context: int) -> Counter[str]:
    """Returns the counts for the tally, of sequences that are not cut yet."""
    counts = Counter[str]()
    for sequence in sequences:
        edges = np.flatnonzero(np.diff(sequence < 0, prepend=False, append=False))
        for start, stop in edges.reshape(-1, 2).tolist():
            row = KEPT if stop <= context else 1 << (stop - 1).bit_length()
            num_kept = max(min(stop, context) - start, 0)
            counts[f"{PREFIX}answers {row}"] += 1
            counts[f"{PREFIX}tokens {KEPT}"] += num_kept
            counts[f"{PREFIX}tokens {row}"] += stop - start - num_kept
    return counts


@dataclass(frozen=True)
class Overflow:
    """What rows of `context` tokens lose of some conversations.

    Whole answers count beside their tokens, since a model learns to stop only from the
    answers that keep their last token.

    Attributes:
        context: The tokens of a row.
        counts: For each of `UNITS`, how many need which row.
    """

    context: int
    counts: Mapping[str, Mapping[int, int]]

    @classmethod
    def from_tally(cls, context: int, tally: Mapping[str, int]) -> Overflow:
        """Gathers what `count_overflow` has counted."""
        counts: dict[str, dict[int, int]] = {unit: {} for unit in UNITS}
        for kind, count in tally.items():
            if kind.startswith(PREFIX):
                unit, row = kind.removeprefix(PREFIX).split()
                counts[unit][int(row)] = count
        return cls(context, counts)

    def find_context(self, max_share: float) -> int:
        """Returns a row that loses at most this share, which is `context` if it can."""
        rows = {self.context, *self.counts["answers"]} - {KEPT}
        return min(
            row
            for row in rows
            if all(self._find_share(unit, row) <= max_share for unit in UNITS)
        )

    def check(self, max_share: float) -> None:
        """Raises `ShortRowsError` if more than this share is lost."""
        if (needed := self.find_context(max_share)) > self.context:
            error = ShortRowsError(
                f"{self.describe()}: raise `context` to {needed:,}, or accept the loss "
                f"with {ACCEPT_LOSS}"
            )
            error.overflow = self
            raise error

    def describe(self) -> str:
        """Returns the loss in words."""
        answers, tokens = (self._find_share(x, self.context) for x in UNITS[::-1])
        return (
            f"rows of {self.context:,} tokens cut or leave out {100 * answers:.3g} % "
            f"of the answers, and lose {100 * tokens:.3g} % of the answers' tokens"
        )

    def _find_share(self, unit: str, row: int) -> float:
        counts = self.counts[unit]
        num_lost = sum(count for needed, count in counts.items() if needed > row)
        return num_lost / max(sum(counts.values()), 1)
