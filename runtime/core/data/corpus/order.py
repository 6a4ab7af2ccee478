"""Decides which windows of which sources a step reads.

The order is a function of the seed and the step alone, and takes no memory that grows
with the corpus. Any number of hosts can thus begin at any step, at once.

Each source is an endless stream of windows, whose order `stream.py` has.
The weights decide how many rows of a batch come from each stream. They are dealt out
exactly and not drawn, so a share is right to within a few rows at all times.
"""

from collections.abc import Sequence
from fractions import Fraction

import numpy as np

from diamond.dsl.vocabulary.phases import Scheduled, join_phases
from diamond.runtime.core.data.corpus.stream import Stream
from diamond.runtime.core.data.sampling import Integers, draw_bits

Weight = float | Scheduled[float]


class Mixture:
    """The order of the windows of one or more sources.

    Example:
        >>> streams = [Stream("a", 801, 8, seed=0), Stream("b", 81, 8, seed=0)]
        >>> order = Mixture(streams, [3.0, 1.0], batch=4, seed=0)
        >>> order.count_rows(100), sorted(order.find_windows(7)[0].tolist())
        ([300, 100], [0, 0, 0, 1])
    """

    def __init__(
        self, streams: list[Stream], weights: Sequence[Weight], batch: int, seed: int
    ) -> None:
        self._streams, self._batch_size, self._seed = streams, batch, seed
        self._phases = join_phases(weights)
        self._offsets = np.zeros(len(streams), np.int64)
        self.num_windows = [stream.num_windows for stream in streams]

    def resume(self, step: int, counts: Sequence[int] | Integers) -> None:
        """Has each stream go on at `step` as if it had given its count of rows."""
        self._offsets = counts - self.deal_rows(step, self._batch_size)

    def deal_rows(self, num_steps: int, batch_size: int) -> Integers:
        """Returns each source's rows in the first steps of a run of one batch size."""
        counts = np.zeros_like(self._offsets)
        for phase in self._phases:
            steps = max(min(num_steps, phase.stop or num_steps) - phase.start, 0)
            counts += _deal(steps * batch_size, phase.value)
        return counts

    def count_rows(self, num_steps: int) -> list[int]:
        """Returns how many rows each stream gives to the first `num_steps` steps."""
        return [*map(int, self._offsets + self.deal_rows(num_steps, self._batch_size))]

    def find_windows(self, step: int) -> tuple[Integers, Integers]:
        """Returns the source's index and the window's start for each row of a step."""
        before, after = self.count_rows(step), self.count_rows(step + 1)
        # Each source's rows are spread evenly over the batch, so that every replica
        # gets the same mixture. A random offset keeps a rare source from always going
        # to the same replica.
        offsets = draw_bits(self._seed, ~step, len(before)) / 2.0**64
        starts, seats = [], []
        for stream, x, y, u in zip(self._streams, before, after, offsets, strict=True):
            # A model is traced on batch 0, which may lie before a resumed stream.
            bounds = (x, y) if x >= 0 else (0, y - x)
            starts.append(stream.read(*bounds))
            spread = (np.arange(y - x) + u) / max(y - x, 1)
            seats.append(stream.find_seats(*bounds) if stream.has_blocks else spread)
        sources = np.repeat(np.arange(len(starts)), [*map(len, starts)])
        order = np.argsort(np.concatenate(seats), kind="stable")
        return sources[order], np.concatenate(starts)[order]


def _deal(num_rows: int, weights: Sequence[float]) -> list[int]:
    """Divides rows by weights, so that no count ever falls as the rows become more.

    Each source takes its share of what those before it have left, rounded down.
    """
    # The decimal text is exact, so that 0.7 and 0.3 give 7 and 3 of every 10 rows.
    shares = [Fraction(str(weight)) for weight in weights]
    counts, total = [], sum(shares)
    for weight in shares:
        counts.append(num_rows * weight // total if weight else 0)
        num_rows, total = num_rows - counts[-1], total - weight
    return counts
