"""`--profile` leaves a real trace of compiled steps, and never costs a run."""

import io

import jax
import pytest

import diamond
from diamond.runtime.base.console.progress import ProgressLines
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.failures import RunError
from tests.helpers.traces import list_traced_steps, read_events
from tests.runtime.fakes import Drift, Numbers, train


def profile(folder, steps, engine=None, **options):
    told = io.StringIO()
    schedule = TrainingSchedule(steps, profiles=True, **options)
    with open_run(folder, "drift") as run:
        train(engine or Drift(), Numbers(), schedule, run, progress=ProgressLines(told))
    return told.getvalue()


def test_the_trace_has_the_steps_and_what_the_devices_did(tmp_path, capsys):
    scheme = diamond.Scheme(
        "tiny", diamond.Mlp(width=8), diamond.Digits(), diamond.Train(steps=8)
    )
    diamond.run(scheme, tmp_path / "a run", profile=True)
    folder = tmp_path / "a run" / "profile"
    assert list_traced_steps(folder) == [2, 3, 4, 5, 6]
    # XLA gives a CPU's products of matrices to YNNPACK.
    assert any("ynn_fusion" in event.name for event in read_events(folder))
    assert f"xprof --logdir '{folder}'" in capsys.readouterr().err


def test_steps_that_compile_are_left_out(tmp_path):
    class Exchanging(Drift):
        """Step 4 is the first to need another executable."""

        taken = 0

        def step(self, state, batch):
            self.taken += 1
            return super().step(state, batch)

        def is_compiled(self, state):
            return self.taken >= (4 if int(state.step) % 4 == 3 else 1)

    assert "traced steps 5 to 7" in profile(tmp_path, 7, Exchanging())
    assert list_traced_steps(tmp_path / "profile") == [5, 6, 7]


def test_a_run_that_fails_writes_what_it_has_traced(tmp_path):
    with pytest.raises(RunError, match="step 3 is not finite"):
        profile(tmp_path, 9, Drift(bad_loss_at=3), log_every=1)
    assert list_traced_steps(tmp_path / "profile") == [2, 3, 4]


def test_a_run_that_is_too_short_says_so(tmp_path):
    assert "no profile was written" in profile(tmp_path, 1)


def test_a_trace_of_the_users_own_is_left_running(tmp_path):
    with jax.profiler.trace(tmp_path / "own"):
        assert "no profile was written" in profile(tmp_path / "run", 3)
    assert read_events(tmp_path / "own")


def test_no_trace_is_written_through_a_link(tmp_path):
    profile(tmp_path / "run", 1)
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "run" / "profile").symlink_to(tmp_path / "elsewhere")
    assert "no profile was written" in profile(tmp_path / "run", 4)
    assert not list((tmp_path / "elsewhere").iterdir())
