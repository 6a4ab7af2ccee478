"""Starts `diamondc launch` in tests, and finds its processes."""

import os
import subprocess
import sys
import time
from pathlib import Path

import jax
import numpy as np

from diamond.dsl.load import load_scheme
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.checkpoints import CheckpointStore


def scheme_in(folder, text):
    path = folder / "tiny.diamond"
    path.write_text(text)
    return path


def environment():
    """Leaves to each process how many devices it has, and to compile for itself."""
    flags = [
        flag for flag in os.environ["XLA_FLAGS"].split() if "device_count" not in flag
    ]
    alone = {"XLA_FLAGS": " ".join(flags), "JAX_ENABLE_COMPILATION_CACHE": "0"}
    return {**os.environ, **alone}


def launch(scheme, out, *options, stderr=subprocess.PIPE):
    command = [sys.executable, "-m", "diamond.runtime.cli", "launch", str(scheme)]
    command += ["--hosts", "2", "--out", str(out), *options]
    return subprocess.Popen(
        command,
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=stderr,
        text=True,
    )


def state_of(scheme, out, step):
    program = open_session(load_scheme(scheme)[0], scheme.parent).program
    return CheckpointStore(out / "checkpoints").restore(step, program.abstract_state)


def same_bits(one, other):
    pairs = zip(jax.tree.leaves(one), jax.tree.leaves(other), strict=True)
    return all(np.asarray(a).tobytes() == np.asarray(b).tobytes() for a, b in pairs)


def distance(one, other):
    """Returns the largest difference, relative to the largest entry of its array."""
    pairs = zip(jax.tree.leaves(one), jax.tree.leaves(other), strict=True)
    return max(
        np.abs(np.asarray(a, np.float64) - b).max() / max(np.abs(b).max(), 0.02)
        for a, b in pairs
    )


def wait_for(found, process, seconds=300):
    """Waits until something is true, or for so long, and returns it."""
    deadline = time.monotonic() + seconds
    while not (value := found()) and time.monotonic() < deadline:
        assert process.poll() is None, "the run ended too soon"
        time.sleep(0.02)
    return value


def wait_for_step(process, out, step):
    """Waits for a checkpoint of a step, or of a later one."""
    deadline = time.monotonic() + 120
    while not any(
        int(manifest.parent.name.removeprefix("step-")) >= step
        for manifest in (out / "checkpoints").glob("step-*/MANIFEST.json")
    ):
        assert process.poll() is None, process.stderr.read()
        assert time.monotonic() < deadline
        time.sleep(0.02)


def children_of(process):
    """Returns the process id of each rank."""
    found = {}
    for path in Path("/proc").glob("[0-9]*"):
        try:
            parent = int((path / "stat").read_text().rpartition(")")[2].split()[1])
            words = (path / "cmdline").read_bytes().split(b"\0")
        except FileNotFoundError, ProcessLookupError:
            continue
        if parent == process.pid and b"--process-id" in words:
            found[int(words[words.index(b"--process-id") + 1])] = int(path.name)
    return found


def is_there(pid):
    """Whether a process has not ended."""
    try:
        return (
            Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
        )
    except FileNotFoundError, ProcessLookupError:  # It may end during the read.
        return False


def pretend_tpus(monkeypatch):
    """Makes this machine look like a host with four TPUs, and loads no library."""
    monkeypatch.setenv("JAX_PLATFORMS", "")
    monkeypatch.setenv("TPU_LIBRARY_PATH", "libtpu.so")
    monkeypatch.setattr(
        "jax._src.hardware_utils.num_available_tpu_chips_and_device_id",
        lambda: (4, None),
    )
