"""What loggers of the caller's own receive, and what TensorBoard is shown."""

import json
import re
import sys

import pytest
from tensorboard.backend.event_processing import event_accumulator

import diamond
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.failures import Failure

SCHEME = diamond.Scheme(
    "tiny", diamond.Mlp(width=8), diamond.Digits(batch=32), diamond.Train(steps=12)
)


def test_a_logger_gets_the_numbers_of_each_record(tmp_path):
    logged = []
    diamond.run(SCHEME, tmp_path / "run", log=lambda *record: logged.append(record))
    lines = (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()
    records = [json.loads(line) for line in lines]
    assert [step for _, step in logged] == [record["step"] for record in records]
    losses = [metrics["loss"] for metrics, _ in logged if "loss" in metrics]
    assert losses == [record["loss"] for record in records if "loss" in record]
    assert logged[-1][0] == {
        f"evaluation/{name}": value for name, value in records[-1]["evaluation"].items()
    }


def test_tensorboard_shows_steps_that_are_taken_again_once(tmp_path):
    log = diamond.tensorboard(tmp_path)
    log({"loss": 3.0, "evaluation/loss": 4.0}, 10)
    log({"loss": 2.0}, 20)
    log({"loss": 1.0}, 30)
    log({"loss": 2.5}, 20)  # from a checkpoint of step 10
    shown = event_accumulator.EventAccumulator(str(tmp_path)).Reload()
    losses = [(event.step, event.value) for event in shown.Scalars("loss")]
    assert losses == [(10, 3.0), (20, 2.5)]
    assert [event.value for event in shown.Scalars("evaluation/loss")] == [4.0]


def test_tensorboard_shows_a_step_once_after_a_rollback_to_just_before_it(tmp_path):
    log = diamond.tensorboard(tmp_path)
    for loss, step in ((3.0, 20), (2.0, 30), (2.5, 30), (1.0, 40)):
        log({"loss": loss}, step)
        log({"evaluation/loss": loss}, step)
    shown = event_accumulator.EventAccumulator(str(tmp_path)).Reload()
    for name in ("loss", "evaluation/loss"):
        assert [event.value for event in shown.Scalars(name)] == [3.0, 2.5, 1.0]


def test_tensorboard_names_the_extra_that_is_missing(monkeypatch):
    monkeypatch.setitem(sys.modules, "tensorboard.compat.proto.event_pb2", None)
    with pytest.raises(Failure, match=re.escape(format_extra_command("tensorboard"))):
        diamond.tensorboard("runs/tiny")
