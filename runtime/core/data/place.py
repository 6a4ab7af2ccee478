"""Defines a run's position, or *place*, in its data, to resume with other settings.

A batch is a function of its index. While no setting changes, the index also tells how
many rows have been read. After a change of `batch` it does not, so each checkpoint
records the place, and a resumed run opens its data with that record.

`training/saving/places.py` stores and reads the record, and `corpus/places.py` applies
it to text. The index of a batch is its step, plus any batches that rollbacks have
skipped.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from diamond.runtime.base.storage.untrusted_json import Count, check_count


class BatchSize(NamedTuple):
    """The size of a run's batches, from the one with the index `first` on.

    Under a `partition`, the `rows` are those of one site, so that a further site moves
    no other one's place. `context` is 1 for other data than text.
    """

    first: Count
    rows: Count
    context: Count


class Place(NamedTuple):
    """Where a run is in its data. The default is the place of a new run.

    Attributes:
        sizes: Each size that the batches have had. The last is the present one.
        sources: The fields of a `SourcePlace` for each source of text, by its name.
        next_batch: The index of the first batch that `sources` do not count.
        step: The step of the checkpoint that has told all this, if one has.

    Example:
        >>> place = Place().resize(BatchSize(0, 10, 1)).resize(BatchSize(20, 40, 1))
        >>> place.row_offset, place.count_steps(0, 8)
        (-600, 23)
    """

    sizes: Sequence[BatchSize] = ()
    sources: Mapping[str, Any] = {}
    next_batch: int = 0
    step: int | None = None

    def resize(self, size: BatchSize) -> Place:
        """Returns the place of a run that goes on with `size`, if that is a new one."""
        earlier = [x for x in self.sizes if x.first < size.first]
        is_same = earlier and earlier[-1][1:] == size[1:]
        return self._replace(sizes=earlier if is_same else [*earlier, size])

    def since(self, batch: int) -> Place:
        """Returns the sizes of a run that would have begun with this batch."""
        return Place([x._replace(first=max(x.first - batch, 0)) for x in self.sizes])

    @property
    def row_offset(self) -> int:
        """How many more rows the run has read than it would at its present size."""
        now = self.sizes[-1] if self.sizes else BatchSize(0, 1, 1)
        pairs = pairwise(self.sizes)
        tokens = sum((y.first - x.first) * x.rows * x.context for x, y in pairs)
        return tokens // now.context - now.first * now.rows

    def count_steps(self, start: int, amount: float) -> int:
        """Returns the steps from `start` that read as much as `amount` present ones."""
        step = start
        for size, following in pairwise(self.sizes):
            ratio = math.prod(size[1:]) / math.prod(self.sizes[-1][1:])
            taken = min(max(following.first - step, 0), math.ceil(amount / ratio))
            step += taken
            amount = max(amount - taken * ratio, 0)
        return step - start + math.ceil(amount)


def parse_sizes(value: Any) -> list[BatchSize]:
    """Reads `Place.sizes` from any JSON, or raises `TypeError` or `ValueError`."""
    sizes = [BatchSize(*map(check_count, entry)) for entry in value]
    if not all(size.rows and size.context for size in sizes):
        raise ValueError("a batch is empty")
    return sizes
