"""Training goes on while a checkpoint is written, and nothing is lost by that."""

import errno
import io
import threading
from concurrent.futures import Future, wait

import jax
import numpy as np
import pytest

from diamond.dsl.vocabulary.evaluation import Best
from diamond.runtime.base.console.progress import ProgressLines
from diamond.runtime.base.processes.peers import CoordinatedPeers
from diamond.runtime.base.system import background
from diamond.runtime.core.checkpoints import CheckpointStore, manifest
from diamond.runtime.core.training.engine import Evaluation
from diamond.runtime.core.training.saving import run_store
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.failures import PeerLostError, RunError
from diamond.runtime.tools.monitoring.status import read_status
from tests.runtime.base.processes.stores import Texts, in_threads
from tests.runtime.fakes import Drift, Numbers, final_params, train


class Disk:
    """Commits a step only once it is let go or waited for, and is full at some."""

    def __init__(self, monkeypatch):
        self.full_at = set()
        self.writes = []
        self._gate = threading.Event()
        record_files, exception = manifest.record_files, Future.exception

        def record_slowly(path):
            assert self._gate.wait(timeout=30)
            if int(path.name.removeprefix("step-")) in self.full_at:
                raise OSError(errno.ENOSPC, "No space left on device")
            return record_files(path)

        def start(action):
            assert all(write.done() for write in self.writes)
            self._gate.clear()
            self.writes.append(write := background.run_in_background(action))
            write.exception = lambda: self._gate.set() or exception(write)
            return write

        monkeypatch.setattr(manifest, "record_files", record_slowly)
        monkeypatch.setattr(run_store, "run_in_background", start)

    def finish(self):
        self._gate.set()
        wait(self.writes)


@pytest.fixture
def disk(monkeypatch):
    yield (disk := Disk(monkeypatch))
    disk.finish()


class Acting(Drift):
    """Calls `actions[n]` before it takes step n."""

    def __init__(self, actions, **options):
        super().__init__(**options)
        self.actions, self.last_step = actions, 0

    def step(self, state, batch):
        self.last_step = int(state.step) + 1
        self.actions.pop(self.last_step, lambda: None)()
        return super().step(state, batch)


def run(folder, engine, steps=9, told=None, **options):
    schedule = TrainingSchedule(steps, **{"checkpoint_every": 3} | options)
    with open_run(folder, "drift") as opened:
        progress = ProgressLines(told or io.StringIO())
        return train(engine, Numbers(), schedule, opened, progress=progress)


def saved(folder):
    return CheckpointStore(folder / "checkpoints").all_steps()


def raising(error):
    def action():
        raise error

    return action


def test_steps_are_taken_meanwhile_and_status_has_only_what_is_saved(tmp_path, disk):
    seen = []
    look = lambda: seen.append(read_status(tmp_path).checkpoint)  # noqa: E731
    run(tmp_path, Acting(dict.fromkeys((4, 6, 7, 9), look)))
    assert seen == [None, None, 3, 3]
    assert saved(tmp_path) == (6, 9)
    template = Drift().init(jax.random.key(0))
    state = CheckpointStore(tmp_path / "checkpoints").restore(6, template)
    assert state.params["x"].tobytes() == final_params(6).tobytes()


def test_a_state_may_be_donated_while_it_is_written(tmp_path):
    store, values = CheckpointStore(tmp_path), np.arange(2**19, dtype=np.float32)
    overwrite = jax.jit(lambda x: -x, donate_argnums=0)
    overwrite(jax.numpy.array(values))  # Compiling would give the write a head start.
    x = jax.numpy.array(values)
    finish = store.start_save(1, {"x": x}, {})
    np.testing.assert_array_equal(overwrite(x), -values)
    finish()
    np.testing.assert_array_equal(store.restore(1, {"x": values})["x"], values)


def test_a_failed_write_ends_the_run_after_the_next_step(tmp_path, disk):
    disk.full_at = {10}
    engine = Acting({12: disk.finish})
    with pytest.raises(RunError, match="step 10 could not be written: no space left"):
        run(tmp_path, engine, steps=99, checkpoint_every=5)
    assert (engine.last_step, saved(tmp_path)) == (12, (5,))


@pytest.mark.parametrize("step", [3, 4], ids=["earlier", "last"])
def test_a_failed_write_is_not_lost_at_the_end(tmp_path, disk, step):
    disk.full_at = {step}
    with pytest.raises(RunError, match=f"step {step} could not be written"):
        run(tmp_path, Drift(), steps=4)


def test_a_checkpoint_that_failed_is_not_said_to_be_kept(tmp_path, disk):
    disk.full_at = {3}
    with pytest.raises(RunError, match="step 3 could not be written"):
        run(tmp_path, Drift(bad_loss_at=4), log_every=1)


def test_a_rollback_waits_for_its_checkpoint(tmp_path, disk):
    engine = Acting({5: lambda: setattr(engine, "bad_loss_at", None)}, bad_loss_at=4)
    told = io.StringIO()
    assert run(tmp_path, engine, 6, told, non_finite="skip").steps == 6
    assert "rolling back to step 3" in told.getvalue()


def test_the_best_step_outlives_a_better_one_that_is_not_saved(tmp_path, disk):
    class Scoring(Drift):
        def evaluate(self, state, data):
            return Evaluation({"loss": {1: 0.5, 4: 0.1}.get(int(state.step), 1.0)})

    # Step 3 rotates only after step 4 has been found to be the best.
    disk.full_at = {4}
    with pytest.raises(RunError, match="step 4 could not be written"):
        run(
            tmp_path, Scoring(), checkpoint_every=1, evaluate_every=1, keep=Best("loss")
        )
    assert saved(tmp_path) == (1, 2, 3)


@pytest.mark.parametrize("is_full", [False, True])
def test_an_error_waits_for_the_write(tmp_path, disk, is_full):
    disk.full_at, told = {3} if is_full else set(), io.StringIO()
    with pytest.raises(ZeroDivisionError):
        run(tmp_path, Acting({4: raising(ZeroDivisionError)}), told=told)
    assert saved(tmp_path) == (() if is_full else (3,))
    assert ("step 3 could not be written" in told.getvalue()) == is_full


@pytest.mark.parametrize("error", [KeyboardInterrupt(), PeerLostError("lost")])
def test_a_write_that_is_left_behind_never_commits(tmp_path, disk, error):
    with pytest.raises(type(error)):
        run(tmp_path, Acting({4: raising(error)}))
    assert not disk.writes[0].done()
    disk.finish()
    assert saved(tmp_path) == ()


def test_the_messages_of_a_channel_may_come_in_any_order_with_the_others():
    store = Texts()
    groups = [CoordinatedPeers(store, rank, 2) for rank in range(2)]
    channels = [group.open_channel() for group in groups]
    callers = [groups[0], channels[0], channels[1], groups[1]]
    results = in_threads(4, lambda i: [callers[i].all_gather(i) for _ in range(3)])
    assert results == [[pair] * 3 for pair in ([0, 3], [1, 2], [1, 2], [0, 3])]
