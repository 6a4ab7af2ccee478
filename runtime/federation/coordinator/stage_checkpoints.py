"""Knows when a pipeline's checkpoint is complete, and from which one it can start.

A checkpoint is named by its *entry*, `[step, history]`. Each site has its own stage of
it. A site that lacks one can get it from the same stage of another replica, or from the
coordinator's copy, so a start needs each stage in only one of those places.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

Entry = list[Any]


@dataclass
class PendingSave:
    """A checkpoint that the sites have been told to write.

    Attributes:
        entry: Its name.
        is_restored: Whether training has started from it, so that it is recorded.
        savers: The sites that have reported it.
        seconds: The longest time that one of them has taken.
    """

    entry: Entry
    is_restored: bool
    savers: set[int] = field(default_factory=set)
    seconds: float = 0.0


def list_whole_teams(sites: Collection[int], num_stages: int) -> list[int]:
    """Returns the replicas all of whose stages are among `sites`.

    Example:
        >>> list_whole_teams({0, 2, 3}, num_stages=2)
        [1]
    """
    firsts = sorted(site for site in sites if site % num_stages == 0)
    return [
        first // num_stages
        for first in firsts
        if all(first + stage in sites for stage in range(num_stages))
    ]


def choose_start(
    recorded: Sequence[Entry],
    copied: Sequence[Entry],
    held: Mapping[int, Sequence[Entry]],
    replicas: Sequence[Sequence[int]],
) -> tuple[Entry | None, list[int]]:
    """Returns the newest checkpoint that may still exist, and the sites to wait for.

    A site that is away may come back with its disk. An older checkpoint is therefore
    chosen only once all sites of some stage have said that they lack the newer one.

    Args:
        recorded: The checkpoints that the sites have completed.
        copied: Those of which the coordinator has a copy.
        held: The checkpoints of each site that is waiting for a start.
        replicas: The sites of each stage.

    Example:
        >>> old, new = [2, "a"], [4, "a"]
        >>> choose_start([new], [old], {0: [new]}, [[0], [1]])
        ([4, 'a'], [1])
        >>> choose_start([new], [old], {0: [new], 1: []}, [[0], [1]])
        ([2, 'a'], [])
    """
    # Of two checkpoints of one step, the recorded one is the later.
    for entry in sorted([*recorded, *copied], key=lambda x: -x[0]):
        if entry in copied:
            return entry, []
        lacking = (
            xs for xs in replicas if all(entry not in held.get(x, ()) for x in xs)
        )
        away = [[site for site in sites if site not in held] for sites in lacking]
        if all(away):
            return entry, sorted(site for sites in away for site in sites)
    return None, []
