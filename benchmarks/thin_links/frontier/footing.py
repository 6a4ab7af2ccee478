"""What all processes of the contest are given alike: one core, and memory they keep."""

import os

from diamond.runtime.devices import keep_memory


def take(rank: int) -> None:
    """Holds this process to one core, and tells glibc to keep what is freed.

    Comes before anything counts the cores to make threads for them.
    """
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, [cores[rank % len(cores)]])
    keep_memory()
