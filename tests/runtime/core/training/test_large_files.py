"""Runs whose data are read in blocks: what changes is found, and nothing else is."""

import os

import numpy as np
import pytest

from diamond.dsl.vocabulary import Arrays
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.readers.arrays import open_arrays
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.failures import RunError
from tests.runtime.core.training.test_loop import params_of, run, saved
from tests.runtime.fakes import Drift

ROWS, WIDTH = 400, 4


@pytest.fixture(autouse=True)
def small(monkeypatch):
    """Has every file count as large, in blocks of ten rows, of which one is kept."""
    monkeypatch.setattr("diamond.runtime.core.data.readers.arrays.MAX_EAGER_BYTES", 0)
    monkeypatch.setattr("diamond.runtime.core.data.blocks.BLOCK_BYTES", 10 * 4 * WIDTH)
    monkeypatch.setattr("diamond.runtime.core.data.blocks.CACHE_BYTES", 0)


@pytest.fixture
def path(tmp_path):
    x = np.random.default_rng(0).normal(size=(ROWS, WIDTH)).astype(np.float32)
    np.save(tmp_path / "x.npy", x)
    return tmp_path / "x.npy"


def trained(path, steps, out="run", engine=None):
    data = open_arrays(
        Arrays("x.npy", targets="x.npy", batch=8), ReadOptions(path.parent)
    )
    return run(
        path.parent / out, TrainingSchedule(steps, checkpoint_every=10), engine, data
    )


def flip(path, place):
    """Changes a byte, and leaves size and time as they were."""
    before, content = path.stat(), bytearray(path.read_bytes())
    content[place] ^= 255
    path.write_bytes(content)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert path.stat().st_mtime_ns == before.st_mtime_ns
    assert path.read_bytes() == content


def test_equal_contents_with_another_time_go_on(path):
    trained(path, 20)
    os.utime(path, ns=(0, 0))
    assert trained(path, 30).steps == 30


def test_other_contents_of_equal_size_and_time_are_found(path):
    trained(path, 60)  # an epoch: every block was read
    flip(path, 2000)
    # 128 bytes of header, and blocks of 160
    with pytest.raises(
        RunError, match=r"x\.npy has changed .* 160 bytes at offset 1,888"
    ):
        trained(path, 100)


def test_a_file_that_is_cut_short_midway_loses_no_step(path):
    whole = path.read_bytes()

    class Cutting(Drift):
        def step(self, state, batch):
            if int(state.step) == 13:
                os.truncate(path, 1000)
            return super().step(state, batch)

    with pytest.raises(RunError, match=r"x\.npy was truncated .* byte 1,000") as error:
        trained(path, 60, engine=Cutting())
    assert path.stat().st_size == 1000
    last = saved(path.parent / "run")[-1]
    assert last >= 14
    assert f"the checkpoint of step {last} is kept" in str(error.value)
    with pytest.raises(DataError, match=r"x\.npy cannot be read"):
        trained(path, 60)
    path.write_bytes(whole)
    trained(path, 60)
    trained(path, 60, out="calm")
    ends = [params_of(path.parent / out, 60).tobytes() for out in ("run", "calm")]
    assert ends[0] == ends[1]
