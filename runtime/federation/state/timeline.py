"""Orders versions of the coordinator's saved state, or *record*, by a logical clock.

A record's *revision* rises with each start of training, each checkpoint and each
evaluation. That number alone would not do. A coordinator that is restored from a backup
may train on with some of the sites, and then reaches the same revisions again with
other checkpoints. So a record also lists the history of each start, with the revision
that the start has made. This tells an earlier version from one that has *diverged*.
"""

from typing import NamedTuple

from diamond.runtime.federation.messages.protocol import TrainingStart

# Every connection of a site gets the list of starts, so only the latest are kept.
MAX_STARTS = 128


class Timeline(NamedTuple):
    """One version of a record, with the starts that have led to it, oldest first."""

    revision: int
    starts: tuple[TrainingStart, ...]

    def includes(self, other: Timeline) -> bool:
        """Returns whether `other` is this version, or one that has led to it.

        Example:
            >>> first = TrainingStart(1, "a")
            >>> backup = Timeline(3, (first,))
            >>> lost = Timeline(5, (first,))
            >>> restored = Timeline(9, (first, TrainingStart(4, "b")))
            >>> lost.includes(backup), restored.includes(backup)
            (True, True)
            >>> lost.includes(restored), restored.includes(lost)
            (False, False)
        """
        if other.revision > self.revision:
            return False
        earlier = [start for start in self.starts if start.revision <= other.revision]
        # A version that is older than all listed starts is taken for an earlier one.
        return not earlier or other.starts[-1:] == (earlier[-1],)
