"""Tracks the assignment of training data, so that no example is trained twice.

A *batch shard* is the part of a global batch that one member (model replica) trains on.
With K ranks, shard id K t + i denotes shard i of batch t. While all K members are
present, each one receives the examples it would receive on a single mesh.

The shards of a lost member are requeued for the next assignment. If the data is
partitioned, as in federated learning, they wait until the same rank is filled again.
"""

import itertools
import math
from collections import deque
from collections.abc import Sequence

from diamond.dsl.vocabulary import Scheme


def crosses_multiple(before: int, after: int, every: int | None) -> bool:
    """Returns whether `(before, after]` contains a multiple of `every`, if given.

    Example:
        >>> crosses_multiple(8, 16, every=10), crosses_multiple(10, 18, every=10)
        (True, False)
        >>> crosses_multiple(0, 9, every=None)
        False
    """
    return every is not None and after // every > before // every


def has_partitioned_data(scheme: Scheme) -> bool:
    """Returns whether each rank has private examples that no other rank may train."""
    return getattr(scheme.data, "partition", None) is not None


class ShardLedger:
    """Assigns batch shards to ranks. Each assignment is later committed or revoked.

    Args:
        num_ranks: Number of shards per global batch.
        steps: Total number of global batches in the run.
        start: Number of global batches already trained, when resuming.
        is_partitioned: Whether shard i of each batch may only go to rank i.

    Example:
        >>> ledger = ShardLedger(num_ranks=2, steps=3)
        >>> ledger.assign([0, 1], 2)
        {0: (0, 2), 1: (1, 3)}
        >>> ledger.commit(0)
        (0, 2)
        >>> ledger.revoke(1)  # rank 1 was lost
        >>> ledger.assign([0], 1), ledger.num_remaining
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
        self._num_assigned = start * num_ranks
        self._num_shards = steps * num_ranks
        # Partitioned data has one queue per rank. Otherwise all ranks share a queue.
        num_queues = num_ranks if is_partitioned else 1
        self._fresh = [
            itertools.count(self._num_assigned + i, num_queues)
            for i in range(num_queues)
        ]
        self._requeued = [deque[int]() for _ in range(num_queues)]
        self._uncommitted: dict[int, tuple[int, ...]] = {}  # shard ids by rank

    @property
    def num_remaining(self) -> int:
        """Number of shards that remain to be assigned."""
        return self._num_shards - self._num_assigned

    @property
    def step(self) -> int:
        """Number of assigned or committed shards, in whole global batches."""
        return self._num_assigned // self._num_ranks

    def assign(self, ranks: Sequence[int], count: int) -> dict[int, tuple[int, ...]]:
        """Assigns `count` shards to each rank, and returns their ids by rank.

        The ranks must have no open assignment. The caller checks `num_remaining`.
        """
        shard_ids: dict[int, list[int]] = {rank: [] for rank in ranks}
        # Round-robin order gives rank i shard i of each batch if all ranks take part.
        for _ in range(count):
            for rank in ranks:
                shard_ids[rank].append(self._pop_shard(rank))
        assignment = {rank: tuple(ids) for rank, ids in shard_ids.items()}
        self._uncommitted.update(assignment)
        return assignment

    def commit(self, rank: int) -> tuple[int, ...]:
        """Marks the shards assigned to `rank` as trained, and returns their ids."""
        return self._uncommitted.pop(rank, ())

    def revoke(self, rank: int) -> None:
        """Cancels the open assignment of `rank`, if any, and requeues its shards."""
        self.requeue(self._uncommitted.pop(rank, ()))

    def requeue(self, shard_ids: Sequence[int]) -> None:
        """Makes shards available again, ahead of shards never assigned before."""
        for shard_id in shard_ids:
            self._requeued[shard_id % len(self._requeued)].append(shard_id)
        self._num_assigned -= len(shard_ids)

    def close(self) -> int:
        """Ends the run after the batches in progress, and returns the final step."""
        num_started = self._num_assigned + sum(map(len, self._requeued))
        # Round up to a whole batch, because a checkpoint records only a step.
        num_batches = math.ceil(num_started / self._num_ranks)
        self._num_shards = min(self._num_shards, num_batches * self._num_ranks)
        return self._num_shards // self._num_ranks

    def _pop_shard(self, rank: int) -> int:
        """Takes the next shard id from the queue that serves `rank`."""
        queue = rank % len(self._requeued)
        self._num_assigned += 1
        requeued = self._requeued[queue]
        return requeued.popleft() if requeued else next(self._fresh[queue])
