"""What the evaluations of a run decide: which state it keeps, and when it stops."""

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Best, Epochs, Patience
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.engine import Evaluation
from diamond.runtime.core.training.evaluation.evaluations import (
    find_best_step,
    should_stop_early,
)
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.failures import InvalidSchemeError
from tests.runtime.fakes import Drift, Numbers, train

ERRORS = {5: 0.9, 10: 0.4, 15: 0.6, 20: float("nan"), 25: 0.5, 30: 0.45, 35: 0.3, 40: 1}


class Scripted(Drift):
    """Has errors that are known beforehand."""

    def evaluate(self, state, data):
        return Evaluation({"error": ERRORS[int(state.step)]})


def run(folder, steps, **decisions):
    schedule = TrainingSchedule(steps, 5, 5, **decisions)
    with open_run(folder, "scripted") as opened:
        result = train(Scripted(), Numbers(), schedule, opened)
    return result, CheckpointStore(opened.checkpoints).all_steps()


def test_the_best_state_is_kept_beside_the_last_ones(tmp_path) -> None:
    keep = Best(metric="error")
    result, saved = run(tmp_path, 30, keep=keep)
    assert (result.best_step, saved) == (10, (10, 25, 30))
    result, saved = run(tmp_path, 40, keep=keep)
    assert (result.best_step, saved) == (35, (35, 40))
    assert (result.best_metrics, result.metrics) == ({"error": 0.3}, {"error": 1})


def test_without_keep_only_the_last_ones_are(tmp_path) -> None:
    result, saved = run(tmp_path, 30)
    assert (result.best_step, saved) == (None, (25, 30))


def test_the_best_state_is_saved_when_no_checkpoint_is_due(tmp_path) -> None:
    schedule = TrainingSchedule(30, 5, keep=Best(metric="error"))
    with open_run(tmp_path, "scripted") as opened:
        train(Scripted(), Numbers(), schedule, opened)
    assert CheckpointStore(opened.checkpoints).all_steps() == (10, 30)


def test_a_run_stops_when_nothing_gets_better(tmp_path) -> None:
    stop = Patience(evaluations=3, metric="error")
    result, saved = run(tmp_path, 40, stop=stop)
    assert (result.steps, saved[-1]) == (25, 25)
    result, _ = run(tmp_path, 40, stop=stop)  # the same command takes no more steps
    assert result.steps == 25
    result, _ = run(tmp_path, 40, stop=Patience(evaluations=5, metric="error"))
    assert result.steps == 40


def test_early_stopping_evaluates_the_last_step_once(tmp_path) -> None:
    class Flat(Drift):
        def evaluate(self, state, data):
            return Evaluation(super().evaluate(state, data).overall | {"loss": 1.0})

    engine, schedule = Flat(), TrainingSchedule(40, 5, stop=Patience(evaluations=2))
    with open_run(tmp_path, "flat") as opened:
        result = train(engine, Numbers(), schedule, opened)
    assert engine.evaluated == [5, 10, 15]
    assert result.metrics["loss"] == 1.0


def test_higher_values_are_better_unless_they_are_losses() -> None:
    metrics = {1: {"accuracy": 0.5, "loss": 1.0}, 2: {"accuracy": 0.9, "loss": 2.0}}
    assert find_best_step(metrics, Best(metric="accuracy")) == 2
    assert find_best_step(metrics, Best()) == 1
    assert find_best_step(metrics, Best(better="higher")) == 2


def test_equal_values_are_told_apart_by_the_loss_and_then_the_step() -> None:
    losses = {1: 0.9, 2: 0.4, 3: 0.4, 4: 0.6, 5: None}
    metrics = {step: {"f1": 0.8, "loss": loss} for step, loss in losses.items()}
    assert find_best_step(metrics, Best(metric="f1")) == 3
    assert find_best_step(metrics, Best(metric="f1"), among=(1, 4, 5)) == 4
    # Though a run that waits for a better value has seen none since the first.
    assert should_stop_early(metrics, Patience(evaluations=4, metric="f1"))


SCHEME = """
model mlp { width = 8; layers = 1 }
data digits { batch = 360 }
train { steps = 3 epochs; evaluate = 1 epoch; keep = best(metric = METRIC) }
"""


def test_a_metric_that_nobody_measures_is_refused_at_once(tmp_path) -> None:
    scheme, _ = load_text(SCHEME.replace("METRIC", "acuracy"))
    with pytest.raises(InvalidSchemeError, match="reports `loss` and `accuracy`"):
        diamond.run(scheme, tmp_path)


def test_epochs_become_steps_and_the_best_state_can_be_restored(tmp_path) -> None:
    scheme, _ = load_text(SCHEME.replace("METRIC", "accuracy"))
    assert scheme.train.steps == Epochs(3)
    result = diamond.run(scheme, tmp_path)
    assert result.steps == 12  # 1,438 examples are 3.99 batches
    assert result.best_step in (4, 8, 12)
    program = diamond.compile(scheme, devices=jax.devices()[:1])
    state = diamond.restore(program, tmp_path, result.best_step)
    assert int(state.step) == result.best_step
    assert np.isfinite(jax.tree.leaves(state.params)[0]).all()
    with pytest.raises(ValueError, match="no checkpoint for step 3"):
        diamond.restore(program, tmp_path, 3)


def test_data_without_an_end_has_no_epochs(tmp_path) -> None:
    data = diamond.dataset(lambda step: {"x": np.ones((4, 2)), "y": np.ones(4)})
    train = diamond.Train(steps=Epochs(2))
    with pytest.raises(InvalidSchemeError, match="the data has no epochs"):
        diamond.run(
            diamond.Scheme("a", diamond.Mlp(), train=train), tmp_path, data=data
        )


@pytest.mark.parametrize(
    "name", ["mse", "mae", "nll", "val_RMSE", "word_error_rate", "logloss"]
)
def test_common_names_of_errors_are_minimized(name: str) -> None:
    metrics = {1: {name: 0.1, "loss": 1.0}, 2: {name: 0.9, "loss": 1.0}}
    assert find_best_step(metrics, Best(metric=name)) == 1


@pytest.mark.parametrize("name", ["power", "neg_mse", "error_detection_f1"])
def test_names_that_only_resemble_errors_are_maximized(name: str) -> None:
    metrics = {1: {name: 0.9, "loss": 1.0}, 2: {name: 0.1, "loss": 1.0}}
    assert find_best_step(metrics, Best(metric=name)) == 1


def test_an_evaluation_does_not_read_all_earlier_ones() -> None:
    class Counted(dict):
        num_reads = 0

        def get(self, name):
            Counted.num_reads += 1
            return self[name]

    earlier = {step: Counted(loss=1 / step) for step in range(1, 1001)}
    schedule = TrainingSchedule(2000, keep=Best(), stop=Patience(evaluations=2))
    controller = RunController(schedule, earlier, saved_steps=[999, 1000])
    assert controller.stop_reason is None
    Counted.num_reads = 0
    for step, stops in ((1001, False), (1002, True)):
        assert not controller.record_evaluation(step, {"loss": 1.0})
        controller.record_save(step)
        assert (controller.best_step, bool(controller.stop_reason)) == (1000, stops)
    assert Counted.num_reads < 50


def test_patience_follows_late_evaluations_and_rollbacks() -> None:
    controller = RunController(TrainingSchedule(99, stop=Patience(evaluations=2)))
    stops = []
    for step, loss in ((10, 0.5), (30, 0.4), (40, 0.45), (20, 0.1)):
        controller.record_evaluation(step, {"loss": loss})
        stops.append(bool(controller.stop_reason))
    assert stops == [False, False, False, True]
    controller.rewind(30)
    assert controller.stop_reason is None
