"""Checkpoints that are kept for good, and new runs that branch from them."""

import json
import shutil

import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.training.metrics import read_records
from diamond.runtime.failures import SetupError
from diamond.runtime.inference.trained_run import read_run
from diamond.runtime.tools.monitoring.status import read_status

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:D063")]
SCHEME = """
    model mlp { width = 8; layers = 1 }
    data digits { batch = 16 }
    mesh { site = 2 }
    replicas over site { consistency = local(every = 2) }
    train {
      steps = 30; checkpoint = 4; archive = 10
      optimizer = adam(
        lr = warmup_stable_decay(peak = 0.01, warmup = 2, decay_steps = 5))
    }
"""


def run(out, *overrides, **options):
    return diamond.run(load_text(SCHEME, overrides=overrides)[0], out, **options)


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    out = tmp_path_factory.mktemp("first")
    run(out)
    return out


def test_archived_steps_outlast_the_setting(first, tmp_path):
    out = shutil.copytree(first, tmp_path / "run")
    run(out, "train.steps=44", "train.archive=43")
    assert RunDirectory(out).list_saved_steps() == (10, 20, 30, 43, 44)
    assert read_status(out).archived == (10, 20, 30, 43)
    assert read_run(out / "checkpoints/step-00000010").step == 10
    with pytest.raises(SetupError, match="its steps are 10, 20, 30, 43, 44"):
        read_run(out / "checkpoints/step-00000011")


def test_a_decay_from_a_branch_equals_a_run_of_that_length(first, tmp_path):
    origin = shutil.copytree(first, tmp_path / "origin")
    before, start = read_files(origin), origin / "checkpoints/step-00000010"
    branch = run(tmp_path / "branch", "train.steps=15", branch_from=start)
    assert branch.metrics == run(tmp_path / "whole", "train.steps=15").metrics
    assert read_files(origin) == before
    records = read_records(tmp_path / "branch/metrics.jsonl")
    rates = {x["step"]: x["learning_rate"] for x in records if "loss" in x}
    assert rates == pytest.approx({12: 0.008, 15: 0.002})
    # The same call resumes the branch, which no longer needs its origin.
    shutil.rmtree(origin)
    assert run(tmp_path / "branch", "train.steps=17", branch_from=start).steps == 17


def test_what_a_branch_refuses(first, tmp_path):
    start = first / "checkpoints/step-00000010"
    with pytest.raises(SetupError, match="did not branch"):
        run(first, branch_from=start)
    with pytest.raises(SetupError, match=r"no checkpoint to branch(.|\n)*-00000020"):
        run(tmp_path, branch_from=first)
    with pytest.raises(SetupError, match="--change"):
        run(tmp_path, "train.clip=1", branch_from=start)
    assert run(tmp_path, "train.clip=1", branch_from=start, change=True).steps == 30


def test_a_branch_is_not_resumed_in_place_of_another_run_s(first, tmp_path):
    other, step = tmp_path / "other", "checkpoints/step-00000010"
    run(other, "train.steps=10")
    run(tmp_path / "branch", "train.steps=10", branch_from=first / step)
    with pytest.raises(SetupError, match="did not branch"):
        run(tmp_path / "branch", "train.steps=10", branch_from=other / step)
    assert run(tmp_path / "branch", "train.steps=10", branch_from=first / step).steps


def train_on_scale(root, scale, steps, batch=4):
    rows = "".join(f"{scale * i},{i % 2}\n" for i in range(40))
    (root / f"{scale}.csv").write_text(f"x,y\n{rows}")
    scheme, _ = load_text(
        f'data table {{ files = "{scale}.csv"; target = y; batch = {batch}\n'
        "scale = standard }\n"
        "model mlp { width = 4 }\n"
        f"train {{ steps = {steps}; archive = 2; allow = [new_split, new_inputs] }}"
    )
    diamond.run(scheme, root / "run", root=root, change=True)


def test_each_step_predicts_as_it_did_before_a_change_of_the_data(tmp_path):
    def predict(step):
        checkpoint = tmp_path / f"run/checkpoints/step-{step:08}"
        return diamond.predict(checkpoint, tmp_path / "1.csv")["probabilities"].tolist()

    expected = {}
    for step, scale, batch in (2, 1, 4), (4, 1, 8), (6, 1000, 4), (8, 7, 4), (10, 1, 4):
        train_on_scale(tmp_path, scale, step, batch)
        expected[step] = predict(step)
        assert {x: predict(x) for x in expected} == expected


def test_a_step_whose_preprocessing_was_not_kept_is_read_with_a_warning(tmp_path):
    train_on_scale(tmp_path, 1, steps=2)
    checkpoint = tmp_path / "run/checkpoints/step-00000002"
    # Earlier releases do not say in this file which data it describes.
    inputs = read_run(checkpoint).read_preprocessing()
    (tmp_path / "run/inputs.json").write_text(json.dumps(inputs))
    train_on_scale(tmp_path, 1000, steps=4)
    with pytest.warns(UserWarning, match="only the latest preprocessing"):
        read_run(checkpoint)
