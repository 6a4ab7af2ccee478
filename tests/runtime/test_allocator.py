"""The allocator keeps its memory, in a process of its own."""

import subprocess
import sys
import textwrap
from unittest.mock import Mock

import pytest

from diamond.runtime import devices
from diamond.runtime.base.processes import join
from diamond.runtime.cli import process

PROBE = """
    import ctypes
    import resource
    import sys
    import numpy as np
    from diamond.runtime import devices
    from diamond.runtime.devices import keep_memory

    def faults() -> int:
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        for _ in range(5):
            np.ones(64 * 2**20, np.uint8)
        return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

    # PR_SET_THP_DISABLE: where huge pages happen to be free, a fault maps 2 MiB.
    ctypes.CDLL(None).prctl(41, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    kept = keep_memory() if sys.argv[1] == "keep" else True
    if sys.argv[1] == "limit":
        devices.MAX_BLOCK_BYTES = 2**24
        devices.limit_kept_memory(10**9)
    faults()
    print(faults() if kept else 0)
"""


def faults(mode: str) -> int:
    """Returns the page faults of five arrays, made one after the other."""
    command = [sys.executable, "-c", textwrap.dedent(PROBE), mode]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    return int(done.stdout)


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux, for glibc")
def test_memory_is_used_again() -> None:
    assert faults("keep") < 100
    assert faults("leave") > 1000
    assert faults("limit") > 1000


def test_a_process_of_a_mesh_chooses_its_heap_before_it_connects(monkeypatch):
    events = []
    monkeypatch.setattr(devices, "keep_memory", lambda: events.append("kept"))
    monkeypatch.setattr(join, "join_cluster", lambda *_, **__: events.append("joined"))
    monkeypatch.setattr(process, "report_aborts", Mock())
    options = Mock(coordinator="127.0.0.1:7000", num_processes=2, process_id=0)
    process.ProcessOptions.join(options, "run", Mock())
    assert events == ["kept", "joined"]
