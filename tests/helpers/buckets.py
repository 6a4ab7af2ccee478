"""A tiny run in the bucket of the `memory` fixture."""

import contextlib
import re
import time

import numpy as np
import pytest

from diamond.runtime.assembly.run_storage import open_to_read, to_run_path
from diamond.runtime.base.run_storage import find_run_storage
from diamond.runtime.core.checkpoints import CheckpointReader, CheckpointStore
from diamond.runtime.core.training.saving.run_directory import open_run

URL = "s3://lab/run"


@contextlib.contextmanager
def training(note=pytest.fail):
    """Yields a function that saves a step."""
    with open_run(to_run_path(URL), "tiny", note=note) as run:
        store = CheckpointStore(run.checkpoints)
        store.recover()
        yield lambda step: store.save(step, {"x": np.full(4, step)}, {})


def wait_for_upload():
    find_run_storage(to_run_path(URL))._publisher.wait()


def wait_until_idle():
    while not find_run_storage(to_run_path(URL))._publisher._last_complete:
        time.sleep(0.01)


def open_reader():
    return CheckpointReader(open_to_read(URL, print) / "checkpoints", warn=pytest.fail)


def restore(reader):
    return reader.restore_latest({"x": np.zeros(4, int)})["x"][0]


def list_steps(memory):
    return sorted(
        {int(x) for x in re.findall(r"step-(\d+)", str([*memory.read_all()]))}
    )


def fail(name):
    raise OSError("connection refused")
