"""Tells how much memory a process may use on its host."""

import contextlib
import os
from pathlib import Path

_CONTAINER_LIMIT = Path("/sys/fs/cgroup/memory.max")


def find_host_memory() -> int:
    """Returns the bytes of this host's memory, or of its container if that has less."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    with contextlib.suppress(OSError, ValueError):  # Without a limit, it reads `max`.
        memory = min(memory, int(_CONTAINER_LIMIT.read_text()))
    return memory
