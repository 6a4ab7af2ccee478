"""Who may compute what, and which pushes make an update. Nothing here has arrays."""

from typing import Any, Protocol

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.members import (
    STALE_RULES,
    count_batch_shards,
    find_outer_replicas,
)
from diamond.runtime.islands.ledger import ShardLedger


class Scheduler(Protocol):
    """A consistency rule in real time.

    Attributes:
        version: Updates so far.
        updates_per_step: How many of them have the examples of a step.
        steps: The step at which the run ends.
    """

    version: int
    updates_per_step: int
    steps: int

    def join(self, rank: int) -> None:
        """Notes that a place is taken."""

    def assign(self, rank: int) -> int | None:
        """Returns the lot that a place trains next, or None if it has to wait."""

    def accept(self, rank: int, version: int) -> bool:
        """Returns whether the push of a place counts, given the version it has read."""

    def complete(self) -> bool:
        """Returns whether the pushes that count make an update, and counts that."""

    def remove_member(self, rank: int) -> None:
        """Takes back what a place was dealt."""

    def stop(self) -> None:
        """Lets the run end with the steps that are begun."""


class AsyncScheduler:
    """Each push is an update: `asynchronous`, `hogwild` and `stale_synchronous`.

    Args:
        ledger: The examples.
        num_places: Places of members.
        max_staleness: Whole steps by which a push may be old. An older one is dropped,
            and its examples are dealt again.
        bound: Pushes by which a member may be ahead of the slowest when it reads.
    """

    def __init__(
        self,
        ledger: ShardLedger,
        num_ranks: int,
        max_staleness: int | None = None,
        bound: int | None = None,
    ) -> None:
        self._ledger, self._max_staleness, self._bound = ledger, max_staleness, bound
        self.version, self.updates_per_step = ledger.step * num_ranks, num_ranks
        self.steps = ledger.step + ledger.num_remaining // num_ranks
        self._clocks: dict[int, int] = {}

    def join(self, rank: int) -> None:
        """See `Pacing`."""
        # Level with the slowest, so that nobody waits while it catches up.
        self._clocks[rank] = min(self._clocks.values(), default=0)

    def assign(self, rank: int) -> int | None:
        """See `Pacing`."""
        if not self._ledger.num_remaining or self._is_ahead(rank):
            return None
        return self._ledger.assign([rank], 1)[rank][0]

    def accept(self, rank: int, version: int) -> bool:
        """See `Pacing`."""
        age = (self.version - version) // self.updates_per_step
        if self._max_staleness is not None and age > self._max_staleness:
            self._ledger.revoke(rank)
            return False
        assert not self._is_ahead(rank), "an update beyond the bound on staleness"
        self._ledger.finish(rank)
        self._clocks[rank] += 1
        return True

    def complete(self) -> bool:
        """See `Pacing`."""
        self.version += 1
        return True

    def remove_member(self, rank: int) -> None:
        """See `Pacing`."""
        self._ledger.revoke(rank)
        self._clocks.pop(rank, None)

    def stop(self) -> None:
        """See `Pacing`."""
        self.steps = self._ledger.close()

    def _is_ahead(self, rank: int) -> bool:
        lead = self._clocks[rank] - min(self._clocks.values())
        return self._bound is not None and lead > self._bound


class SyncScheduler:
    """An update has the shares of one batch: `synchronous`, also `coded`.

    Args:
        steps: Those that are to be taken.
        num_shares: Shares of a batch.
        repeats: Neighbouring places that compute the same share; the first push counts.
        backup: Shares that are not waited for, and never trained.
        are_sites: Whether a share is of examples that one place alone has.
    """

    updates_per_step = 1

    def __init__(
        self,
        steps: range,
        num_shares: int,
        repeats: int = 1,
        backup: int = 0,
        *,
        is_partitioned: bool = False,
    ) -> None:
        self.version, self.steps = steps.start, steps.stop
        self._num_shares, self._repeats = num_shares, repeats
        self._backup, self._is_partitioned = backup, is_partitioned
        self._dealt: dict[int, int] = {}  # place -> share, in this step
        self._pushed: set[int] = set()
        self._present: set[int] = set()

    def join(self, rank: int) -> None:
        """See `Pacing`."""
        self._present.add(rank)

    def assign(self, rank: int) -> int | None:
        """See `Pacing`."""
        shares = [rank // self._repeats]
        if not self._is_partitioned:  # after its own, those that have nobody left
            taken = {p // self._repeats for p in self._present} | {
                *self._dealt.values()
            }
            shares += [s for s in range(self._num_shares) if s not in taken]
        share = next((s for s in shares if s not in self._pushed), None)
        if share is None or self.version >= self.steps:
            return None
        self._dealt[rank] = share
        return self.version * self._num_shares + share

    def accept(self, rank: int, version: int) -> bool:
        """See `Pacing`."""
        share = self._dealt.pop(rank, None)
        if share is None or share in self._pushed:
            return False
        assert version == self.version, "an update with a gradient of another step"
        self._pushed.add(share)
        return True

    def complete(self) -> bool:
        """See `Pacing`."""
        has_all_sites = self._is_partitioned and self._pushed >= self._present
        if len(self._pushed) < self._num_shares - self._backup and not has_all_sites:
            return False
        self.version, self._dealt, self._pushed = self.version + 1, {}, set()
        return True

    def remove_member(self, rank: int) -> None:
        """See `Pacing`."""
        self._present.remove(rank)
        self._dealt.pop(rank, None)

    def stop(self) -> None:
        """See `Pacing`."""
        self.steps, self._dealt = self.version, {}


def make_scheduler(scheme: Scheme, start: int) -> Scheduler:
    """Returns the pacing of a scheme that goes on from a step."""
    block, size = find_outer_replicas(scheme), scheme.mesh[0].size
    steps = max(scheme.train.steps, start)
    is_partitioned = getattr(scheme.data, "partition", None) is not None
    rule: Any = block.consistency
    if isinstance(rule, STALE_RULES):
        return AsyncScheduler(
            ShardLedger(size, steps, start, is_partitioned=is_partitioned),
            size,
            getattr(rule, "max_staleness", None),
            getattr(rule, "bound", None),
        )
    num_shares, backup = (
        count_batch_shards(scheme),
        getattr(block.centralization, "backup", 0),
    )
    return SyncScheduler(
        range(start, steps),
        num_shares,
        size // num_shares,
        backup,
        is_partitioned=is_partitioned,
    )
