"""Deals out the examples of a run, so that each is trained once.

A *lot* is one member's share of one batch: with K places, lot K t + i is share i of
batch t. While all K members meet, each gets the examples that it has on a common mesh.
When one is lost, its lots go to whoever is dealt to next. Where a place has examples of
its own, which nobody else can train, they wait until it is taken again.
"""

import itertools
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Schedule:
    """How long members train, and how often they evaluate and save, in steps."""

    steps: int
    evaluate_every: int | None = None
    save_every: int | None = None


def crosses_multiple(before: int, after: int, every: int | None) -> bool:
    """Whether something that is due every few steps is due between two of them.

    Example:
        >>> is_crossed(8, 16, 10), is_crossed(10, 18, 10), is_crossed(0, 9, None)
        (True, False, False)
    """
    return every is not None and after // every > before // every


def locate_shard(shard_id: int, num_ranks: int, batch: int) -> tuple[int, slice]:
    """Returns the step of a lot's batch, and its rows there.

    Example:
        >>> locate_lot(9, num_places=4, batch=32)
        (2, slice(8, 16, None))
    """
    (step, share), size = divmod(shard_id, num_ranks), batch // num_ranks
    return step, slice(share * size, (share + 1) * size)


class ShardLedger:
    """The lots of a run.

    Args:
        num_places: Places of members.
        steps: Steps of the run.
        start: The step that it goes on from.
        are_sites: Whether each place has examples of its own.

    Example:
        >>> ledger = Ledger(num_places=2, steps=3)
        >>> ledger.deal([0, 1], 2)
        {0: (0, 2), 1: (1, 3)}
        >>> ledger.finish(0)
        (0, 2)
        >>> ledger.take_back(1)  # it was lost
        >>> ledger.deal([0], 1), ledger.num_left
        ({0: (1,)}, 3)
    """

    def __init__(
        self,
        num_ranks: int,
        steps: int,
        start: int = 0,
        *,
        is_partitioned: bool = False,
    ) -> None:
        self._num_ranks = num_ranks
        self._num_dealt, self._total = start * num_ranks, steps * num_ranks
        # One pile for all, or one for each site.
        num = num_ranks if is_partitioned else 1
        self._fresh = [itertools.count(self._num_dealt + i, num) for i in range(num)]
        self._returned = [deque[int]() for _ in range(num)]
        self._dealt: dict[int, tuple[int, ...]] = {}

    @property
    def num_remaining(self) -> int:
        """How many lots are to be dealt."""
        return self._total - self._num_dealt

    @property
    def step(self) -> int:
        """The step at which as many examples are dealt where nobody is ever lost."""
        return self._num_dealt // self._num_ranks

    def assign(self, ranks: Sequence[int], num: int) -> dict[int, tuple[int, ...]]:
        """Gives each of some places `num` lots, in the order of the places."""
        rows = [[self._take(rank) for rank in ranks] for _ in range(num)]
        shard_ids = {
            rank: tuple(row[i] for row in rows) for i, rank in enumerate(ranks)
        }
        self._dealt |= shard_ids
        return shard_ids

    def finish(self, rank: int) -> tuple[int, ...]:
        """Returns the lots of a place, which are in the model now."""
        return self._dealt.pop(rank, ())

    def revoke(self, rank: int) -> None:
        """Takes back the lots of a place, to deal them again."""
        self.requeue(self.finish(rank))

    def requeue(self, shard_ids: Sequence[int]) -> None:
        """Lets lots be dealt again, before all others."""
        for shard_id in shard_ids:
            self._returned[shard_id % len(self._returned)].append(shard_id)
        self._num_dealt -= len(shard_ids)

    def close(self) -> int:
        """Deals no more than the batches that are begun, and returns their number."""
        num_begun = self._num_dealt + sum(map(len, self._returned))
        self._total = min(self._total, num_begun + -num_begun % self._num_ranks)
        return self._total // self._num_ranks

    def _take(self, rank: int) -> int:
        pile = rank % len(self._returned)
        self._num_dealt += 1
        returned = self._returned[pile]
        return returned.popleft() if returned else next(self._fresh[pile])
