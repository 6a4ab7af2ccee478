"""Members save with the checks of the mesh engine."""

import numpy as np
import pytest

from diamond.compiler.step.state import State
from diamond.dsl.load import load_text
from diamond.runtime.actors.job import Job
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.training.skipped_batches import NonFiniteError
from diamond.runtime.failures import DataError

SCHEME = """
    model mlp { width = 4; layers = 1 }
    data arrays { file = "x.npy"; targets = "y.npy"; batch = 8 }
    train { steps = 100; checkpoint = 2; archive = 20; loss = huber }
    mesh { site = 2 }
    replicas over site { consistency = synchronous }
"""


@pytest.fixture
def open_job(tmp_path, monkeypatch):
    """Returns a function that opens the job as a new process would."""
    monkeypatch.setattr("diamond.runtime.core.data.readers.arrays.MAX_EAGER_BYTES", 0)
    monkeypatch.setattr("diamond.runtime.core.data.blocks.BLOCK_BYTES", 16)
    monkeypatch.setattr("diamond.runtime.core.data.blocks.CACHE_BYTES", 0)
    np.save(tmp_path / "x.npy", np.arange(1600, dtype=np.float32).reshape(400, 4))
    np.save(tmp_path / "y.npy", np.zeros((400, 1), np.float32))
    scheme, _ = load_text(SCHEME)
    run = RunDirectory(tmp_path / "run")
    return lambda: Job(open_session(scheme, tmp_path, engine=None), run)


def make_state(best):
    return State(np.int32(0), {"w": np.ones(2)}, {"best": np.array(best)}, {}, {}, None)


def test_a_change_is_found_in_a_block_that_any_member_has_read(open_job, tmp_path):
    member = open_job()
    shard = member.read_to_train(1)  # its half of the first batch
    member.read_to_train(3)  # the last before a checkpoint
    x = np.load(tmp_path / "x.npy")
    x[int(shard["x"][0, 0]) // 4, 1] += 1
    np.save(tmp_path / "x.npy", x)
    resumed = open_job()
    with pytest.raises(DataError, match=r"x\.npy has changed"):
        resumed.store.load_checksums()
        resumed.read_shard(1)


def test_only_the_infinities_of_the_initial_state_are_saved(open_job):
    job = open_job()
    job.store.allow_non_finite_of(make_state(np.inf))
    job.save(make_state(np.inf), 2, 2)
    with pytest.raises(NonFiniteError, match="`optimizer/best` after step 4"):
        job.save(make_state(np.nan), 4, 4)
    assert list(job.store.checkpoints.all_steps()) == [2]


def test_a_slow_member_does_not_rotate_out_a_later_best(open_job):
    job = open_job()
    job.store.allow_non_finite_of(make_state(0.0))
    for step, best_step in [(4, None), (6, 4), (8, 4), (2, None)]:
        job.save(make_state(0.0), step, step, best_step)
    assert {4, 6, 8} <= set(job.store.checkpoints.all_steps())


def test_the_first_checkpoint_from_each_multiple_of_archive_is_kept(open_job):
    job = open_job()
    job.store.allow_non_finite_of(make_state(0.0))
    # While members are missing, a round can end past step 20, and a step can recur.
    for step, clock in [(21, 22), (21, 23), (24, 26), (26, 28)]:
        job.save(make_state(0.0), step, clock)
    steps = list(job.store.checkpoints.all_steps())
    assert steps == [21, 24, 26]
    assert list(filter(job.store.run.is_archived, steps)) == [21]
