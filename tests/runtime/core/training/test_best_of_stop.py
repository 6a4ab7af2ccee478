"""A run's result is the step that is best in the direction that its user means."""

import json
import re

import pytest

import diamond
from diamond.runtime.cli.commands.compare import _parse_target
from diamond.runtime.failures import SetupError
from diamond.runtime.tools.comparison.curves import make_target

SCHEME = """model mlp { width = 16; layers = 1 }; data digits { batch = 16 }
train { optimizer = sgd(lr = 3.0); steps = 40; evaluate = 2; %s }"""


def test_a_run_that_stops_early_keeps_its_best_step(tmp_path):
    scheme = diamond.loads(SCHEME % "stop = patience(evaluations = 3)")
    result = diamond.run(scheme, tmp_path, progress=False)
    lines = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    losses = {x["step"]: x["evaluation"]["loss"] for x in lines if "evaluation" in x}
    assert result.best_step == min(losses, key=losses.get) == result.steps - 6
    assert (tmp_path / f"checkpoints/step-{result.best_step:08}").is_dir()


def test_a_search_and_a_target_need_the_direction_of_an_own_metric(tmp_path):
    scheme = diamond.loads(SCHEME % "" + "\nvary { train.optimizer.lr = [0.1, 0.2] }")
    metrics = {"brier": lambda outputs, batch: 0.0}
    with pytest.raises(SetupError, match="--metric brier:lower") as refusal:
        diamond.sweep(scheme, tmp_path, metric="brier", metrics=metrics)
    assert make_target(diamond.Best("brier"), 0.2).rises is None
    advice = re.search("--to '(.*)'", str(refusal.value))[1]
    assert _parse_target(None, None, advice).rises is False
