"""A run that goes on with other batches when a step is not finite."""

import json

import jax
import numpy as np
import pytest

from diamond.dsl.vocabulary import Best
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.core.training.engine import Evaluation
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.failures import RunError
from tests.runtime.fakes import Drift, Numbers, train

BAD = 13


class WithBadBatch(Numbers):
    """Has a batch, or all from it on, that makes the loss infinite."""

    def __init__(self, last=BAD) -> None:
        super().__init__()
        self.last = last

    def batch_at(self, step):
        batch = super().batch_at(step)
        return {"x": batch["x"] * np.inf} if BAD <= step <= self.last else batch


def run(folder, data, policy, steps=20):
    schedule = TrainingSchedule(steps, checkpoint_every=5, non_finite=policy)
    with open_run(folder, "drift") as opened:
        train(Drift(), data, schedule, opened)
    abstract = Drift().init(jax.random.key(0))
    return CheckpointStore(opened.checkpoints).restore(steps, abstract).params["x"]


def expected(left_out, steps=20):
    engine, data = Drift(), Numbers()
    state = engine.init(jax.random.key(0))
    for step in [n for n in range(steps + len(left_out)) if n not in left_out]:
        state, _ = engine.step(state, data.batch_at(step))
    return state.params["x"]


@pytest.mark.parametrize(
    ("policy", "left_out"), [("skip", [12, 13]), ("roll_back", [10, 11, 12, 13])]
)
def test_it_ends_as_if_some_batches_had_not_been_there(
    tmp_path, policy, left_out
) -> None:
    found = run(tmp_path, WithBadBatch(), policy)
    assert found.tobytes() == expected(left_out).tobytes()
    records = [json.loads(x) for x in (tmp_path / "metrics.jsonl").open()]
    assert [r["left_out"] for r in records if "left_out" in r] == [left_out]
    steps = [record["step"] for record in records]
    assert steps == sorted(steps)


def test_a_later_start_leaves_out_the_same_batches(tmp_path) -> None:
    run(tmp_path, WithBadBatch(), "skip")
    found = run(tmp_path, WithBadBatch(), "skip", steps=30)
    assert found.tobytes() == expected([12, 13], 30).tobytes()


def test_a_step_that_could_not_be_saved_is_not_the_best(tmp_path) -> None:
    losses = [2.0, 1.0, 3.0, 3.0, 3.0]  # at steps 5, 10, 10 again, 15 and 20

    def evaluate(state, data):
        if losses[0] == 1.0:
            state.params["x"] = state.params["x"] * np.inf
        return Evaluation({"loss": losses.pop(0)})

    engine = Drift()
    engine.evaluate = evaluate
    schedule = TrainingSchedule(
        20, evaluate_every=5, checkpoint_every=5, non_finite="skip", keep=Best()
    )
    with open_run(tmp_path, "drift") as opened:
        train(engine, Numbers(), schedule, opened)
    assert opened.list_saved_steps() == (5, 15, 20)


def test_it_stops_by_default_and_where_no_batch_helps(tmp_path) -> None:
    with pytest.raises(RunError, match="so training stopped"):
        run(tmp_path / "stop", WithBadBatch(), "stop")
    with pytest.raises(RunError, match="after 10 rollbacks to step 10"):
        run(tmp_path / "skip", WithBadBatch(last=999), "skip")


class WithHiddenDamage(Drift):
    """Has moments that a bad batch makes infinite, while its loss stays finite."""

    def init(self, key):
        state = super().init(key)
        return state._replace(params=state.params | {"moments": np.zeros(())})

    def step(self, state, batch):
        moments = np.asarray(state.params["moments"] + np.abs(batch["x"]).max())
        state, metrics = super().step(
            state, {"x": np.nan_to_num(batch["x"], posinf=0, neginf=0)}
        )
        return state._replace(params=state.params | {"moments": moments}), metrics


def test_skip_finds_a_bad_batch_whose_damage_shows_much_later(tmp_path):
    schedule = TrainingSchedule(50, checkpoint_every=50, non_finite="skip")
    with open_run(tmp_path, "drift") as opened:
        assert train(WithHiddenDamage(), WithBadBatch(), schedule, opened).steps == 50
    left_out = CheckpointStore(opened.checkpoints).metadata(50)["left_out"]
    assert left_out == [BAD - 1, BAD, 48, 49]
