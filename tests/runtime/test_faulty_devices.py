"""`run` and launched actors outlive a flipped bit, and tell a failed device."""

import weakref

import click
import jax
import numpy as np
import pytest
from jax.errors import JaxRuntimeError

from diamond.runtime.actors.rounds.replica import ReplicaStepper
from diamond.runtime.actors.stages.step import StageStepper
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.checkpoints import orbax_writer
from diamond.runtime.core.training.backends import MeshEngine
from diamond.runtime.failures import RunError, wrap_value_errors
from diamond.runtime.inference.trained_run import read_run
from tests.helpers import stages
from tests.helpers.bit_flips import damage_base
from tests.helpers.islands import fp64 as fp64
from tests.runtime.actors.test_decisions import launch, run_on_mesh, write

pytestmark = pytest.mark.usefixtures("fp64")
LORA = "adapt = lora(rank = 2); checkpoint = 4"
TEXT = write("consistency = local(every = 2)", train=LORA)


def assert_same_bits(*folders):
    np.testing.assert_equal(*(read_run(folder).tensors for folder in folders))


def watch_mesh(monkeypatch, act):
    """Calls `act(program, state)` after each step of the mesh engine."""
    init = MeshEngine.__init__

    def init_and_watch(self, program, *arguments):
        def step_and_act(state, batch):
            state, outputs = step(state, batch)
            act(program, state)
            return state, outputs

        init(self, program, *arguments)
        step = self.step
        self.step = step_and_act

    monkeypatch.setattr(MeshEngine, "__init__", init_and_watch)


@pytest.mark.slow
def test_run_returns_to_the_last_checked_step(tmp_path, monkeypatch):
    def damage(program, state):
        steps.append(step := int(state.step))
        if step % 4 == 1:  # A device has no room for the damaged base beside the new.
            assert all(weight() is None for weight in damaged)
        if step in stays_finite:
            weight = damage_base(program, state, stays_finite=stays_finite.pop(step))
            damaged.append(weakref.ref(weight))

    run_on_mesh(TEXT, tmp_path / "calm")
    stays_finite, steps, damaged = {2: True, 6: False, 15: True}, [], []
    watch_mesh(monkeypatch, damage)
    run_on_mesh(TEXT, tmp_path / "damaged")
    assert [steps.count(step) for step in (1, 5, 9, 13)] == [2, 2, 1, 2]
    assert_same_bits(tmp_path / "calm", tmp_path / "damaged")


def test_a_base_that_changes_while_it_is_written_is_not_kept(tmp_path, monkeypatch):
    def damage_and_write(path, *arguments):
        assert path.parent.name.startswith("frozen-")
        damage_base(latest["program"], latest["state"])
        return start_write(path, *arguments)

    latest, start_write = {}, orbax_writer.start_write
    watch_mesh(monkeypatch, lambda x, state: latest.update(program=x, state=state))
    monkeypatch.setattr(orbax_writer, "start_write", damage_and_write)
    with pytest.raises(RunError, match="spoilt 3 attempts") as raised:
        run_on_mesh(TEXT, tmp_path / "run")
    assert raised.value.exit_code == 3
    assert not list(tmp_path.rglob("MANIFEST.json"))


def test_launched_replicas_repeat_their_steps(tmp_path, monkeypatch):
    def damage_and_train(self, instruction, profiler):
        # The other member is the one that saves.
        fault = faults.pop(instruction.step, None) if instruction.rank == 1 else None
        if fault == "base":
            damage_base(self._island.program, self.state)
        elif fault == "adapters":
            frozen = self._island.program.executables.frozen
            trained, base = frozen.split(self.state.params)
            trained = jax.tree.map(lambda x: x * np.nan, trained)
            self.state = self.state._replace(params=frozen.join(trained, base))
        train(self, instruction, profiler)

    # Members that restart from a checkpoint share one optimizer state, so it has none.
    text = write("", train=f"{LORA}; optimizer = sgd(lr = 0.1)")
    launch(text, tmp_path / "calm")
    faults, train = {2: "base", 6: "adapters", 15: "base"}, ReplicaStepper.train
    monkeypatch.setattr(ReplicaStepper, "train", damage_and_train)
    launch(text, tmp_path / "damaged")
    assert not faults
    assert_same_bits(tmp_path / "calm", tmp_path / "damaged")


def test_launched_stages_repeat_their_steps(tmp_path, monkeypatch):
    def damage_and_train(self, instruction, profiler):
        if self.duties.mailbox.host == 0 and instruction.step in stays_finite:
            is_finite = stays_finite.pop(instruction.step)
            damage_base(self.duties._program, self.state, stays_finite=is_finite)
        train(self, instruction, profiler)

    stays_finite, train = {1: False, 5: True}, StageStepper.train
    monkeypatch.setattr(StageStepper, "train", damage_and_train)
    text = stages.write_scheme(tmp_path, train=LORA)
    with pytest.warns(UserWarning, match="has changed in the device's memory"):
        run = stages.simulate(text, tmp_path, tmp_path / "run")
    assert [event["step"] for event in run.select("begun")] == [0, 0, 4]
    run.assert_equal_to_mesh()


@pytest.mark.parametrize(
    ("error", "exit_code"),
    [
        (JaxRuntimeError("INTERNAL: CUDA error: CUDA_ERROR_LAUNCH_FAILED"), 75),
        (JaxRuntimeError("INTERNAL: no event:\nCUDA_ERROR_ECC_UNCORRECTABLE"), 75),
        (ValueError("INTERNAL: no kernel: CUDA_ERROR_ILLEGAL_ADDRESS"), 75),
        (RuntimeError("operation cuInit(0) failed: CUDA_ERROR_UNKNOWN"), 75),
        (JaxRuntimeError("INTERNAL: CUDA_ERROR_OUT_OF_MEMORY: out of memory"), 3),
        (JaxRuntimeError("RESOURCE_EXHAUSTED: Out of memory"), 3),
        (JaxRuntimeError("INTERNAL: CUDA_ERROR_UNSUPPORTED_PTX_VERSION"), 70),
        (JaxRuntimeError("INTERNAL: RET_CHECK failure"), 70),
    ],
)
def test_only_an_error_of_the_device_asks_to_repeat_the_command(
    error, exit_code, capsys, tmp_path, monkeypatch
):
    @click.command()
    def fail():
        with wrap_value_errors():
            raise error

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert run_guarded(fail, []) == exit_code
    assert ("the device has failed" in capsys.readouterr().err) == (exit_code == 75)
