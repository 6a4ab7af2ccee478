"""What a run has achieved stays true when a later command changes it, or is refused."""

import json

import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Patience
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.checkpoints.identity import describe_run
from diamond.runtime.core.training.evaluation.evaluations import should_stop_early
from diamond.runtime.core.training.metrics import MetricsLog
from diamond.runtime.core.training.saving.start import (
    count_examples,
    measures_differently,
)
from diamond.runtime.failures import SetupError
from diamond.runtime.tools.monitoring.status import read_status

# It overfits within a few steps, so the best one is early.
TEXT = """
model mlp { width = 32; layers = 1 }
data table { files = "a.csv"; target = y; batch = 16; scale = standard; held_out = 0.5 }
train { steps = 20; evaluate = 5; optimizer = adam(lr = 0.1); keep = best }
"""
SITES = "mesh { site = 2 }\nreplicas over site { consistency = local(every = 5) }"
ENSEMBLE = "mesh { member = 2 }\nparallelism { ensemble over member }"


def write_table(folder, names=("cat", "dog"), scale=1):
    rng = np.random.default_rng(0)
    rows = [[*scale * rng.normal(size=4), rng.choice(names)] for _ in range(64)]
    lines = ["a,b,c,d,y", *(",".join(map(str, row)) for row in rows)]
    (folder / "a.csv").write_text("\n".join(lines))


@pytest.fixture
def train(tmp_path):
    write_table(tmp_path)

    def run(*overrides, mesh="", change=False):
        scheme, _ = load_text(TEXT + mesh, overrides=overrides)
        return diamond.run(scheme, tmp_path / "run", tmp_path, change=change)

    return run


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_the_best_step_outlasts_a_change_of_the_loss(train, tmp_path):
    best = train().best_step
    assert best < 15  # Otherwise it would be among the last two.
    loss = "train.loss=cross_entropy(smoothing = 0.1)"
    train(loss, "train.checkpoint=5", "train.steps=35", change=True)
    result = train(loss, "train.checkpoint=5", "train.steps=50")
    assert result.best_step > 20
    saved = RunDirectory(tmp_path / "run").list_saved_steps()
    assert set(saved) == {best, result.best_step, 45, 50}


def test_a_refused_run_leaves_the_directory_as_it_was(train, tmp_path):
    train()
    before = read_files(tmp_path / "run")
    write_table(tmp_path, ("ant", "cat"), scale=9)
    with pytest.raises(SetupError, match="has changed"):
        train("train.steps=40", "train.stop=patience")
    assert read_files(tmp_path / "run") == before
    write_table(tmp_path)
    unscaled = "data.scale=none", "train.allow=[new_inputs]"
    train(*unscaled, change=True)  # With no step left, the model stays the old.
    assert read_files(tmp_path / "run") == before
    train(*unscaled, "train.steps=25", change=True)
    inputs = tmp_path / "run" / "inputs.json"
    assert inputs.read_bytes() != before[inputs]
    assert read_status(tmp_path / "run").steps == 25


X = np.linspace(-1, 1, 8, dtype=np.float32).reshape(2, 4)
AVERAGE, SCHEDULE = "train.average=ema", "train.optimizer=adam(lr = cosine(peak = 0.1))"


@pytest.mark.fast_cases("new average")
@pytest.mark.parametrize(
    ("first", "then", "mesh"),
    [
        pytest.param((), (AVERAGE,), "", id="new average"),
        pytest.param(("train.average=ema(decay = 0.5)",), (), "", id="no average"),
        pytest.param((), (SCHEDULE,), SITES, id="schedule at sites"),
        pytest.param((), (SCHEDULE,), ENSEMBLE, id="schedule in an ensemble"),
    ],
)
def test_the_best_checkpoint_is_read_by_its_own_settings(
    train, tmp_path, first, then, mesh
):
    member = 1 if mesh == ENSEMBLE else None

    def predict(result):
        outputs = [result.load_model(member)(X)]
        if member is None:
            outputs.append(
                diamond.predict(tmp_path / "run", tmp_path / "a.csv")["probabilities"]
            )
        return np.concatenate(outputs)

    before = train(*first, mesh=mesh)
    expected = predict(before)
    after = train("train.steps=30", *then, mesh=mesh, change=True)
    assert after.best_step == before.best_step < 20
    np.testing.assert_allclose(predict(after), expected, rtol=1e-5, atol=1e-6)


def test_keep_on_a_finished_run_names_no_step_that_export_would_not_use(
    train, tmp_path
):
    scheme, _ = load_text(TEXT.replace("keep = best", "checkpoint = 5"))
    diamond.run(scheme, tmp_path / "run", tmp_path)
    assert train().best_step is None


def test_the_comparison_starts_again_with_another_loss(train):
    train()
    result = train(
        "train.steps=30", "train.loss=cross_entropy(smoothing = 0.3)", change=True
    )
    assert result.best_step > 20


def test_patience_counts_only_evaluations_of_its_metric():
    evaluations = {5: {"loss": 1.0}, 10: {"loss": 0.9}, 15: {"loss": 0.8, "f1": None}}
    assert not should_stop_early(evaluations, Patience(2, "f1"))
    assert should_stop_early(evaluations, Patience(1, "f1"))


def describe(text, digest="12"):
    return describe_run(load_text(text)[0], "mesh", {"data contents of a": digest})


IMAGES = 'data images { files = "a"; size = [8, 8]; batch = 8 }\n'
WINDOWS = "model transformer { context = 8 }\ndata text { batch = 4 }"


@pytest.mark.parametrize(
    ("old", "new", "is_comparable"),
    [
        (IMAGES, IMAGES + "train { optimizer = sgd(lr = 1) }", True),
        (IMAGES, IMAGES.replace("batch = 8", "batch = 4; augment = [flip]"), True),
        (IMAGES, IMAGES.replace("batch = 8", "batch = 8; held_out = 0.5"), False),
        (IMAGES, IMAGES + "train { loss = cross_entropy(smoothing = 0.1) }", False),
        (IMAGES, IMAGES + "train { loss = cross_entropy(z_loss = 0.1) }", True),
        (WINDOWS, WINDOWS.replace("8", "16"), False),
    ],
    ids=["optimizer", "batches", "held out", "loss", "z-loss", "context"],
)
def test_which_changes_end_a_comparison(tmp_path, old, new, is_comparable):
    assert measures_differently(describe(old), describe(new), tmp_path) != is_comparable
    assert measures_differently(describe(old), describe(old, "34"), tmp_path)


def test_a_longer_context_makes_fewer_examples_of_the_same_text(tmp_path):
    old, new = describe(WINDOWS), describe(WINDOWS.replace("8", "16"))
    assert count_examples(old, new, tmp_path, step=10, batch_size=4) == 20


def test_a_change_ends_a_comparison_once_a_checkpoint_has_it(tmp_path):
    path = tmp_path / "metrics.jsonl"
    change = {"step": 5, "changed": ["train.loss"], "restarts_comparison": True}
    records = [{"step": 5, "evaluation": {"loss": 1}}, change]
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    with MetricsLog(path, resume_step=10) as log:
        assert not log.evaluations
    with MetricsLog(path, resume_step=5) as log:
        assert log.evaluations


@pytest.mark.filterwarnings("ignore:D063")
def test_a_codec_may_change_where_local_replicas_are_equal(train):
    codec = "replicas.site.compression=int8"
    train("train.steps=5", mesh=SITES)
    assert train("train.steps=7", codec, mesh=SITES, change=True).steps == 7
    with pytest.raises(SetupError, match=r"at step 7, .* have different parameters"):
        train(mesh=SITES, change=True)


def test_epochs_count_examples_after_another_batch_size(train):
    assert train("train.steps=4 epochs").steps == 8  # of 16, and 32 rows are trained on
    longer = ("train.steps=10 epochs", "data.batch=32")
    with pytest.raises(SetupError, match=r"128 examples, .* train.steps=14 for"):
        train(*longer, change=True)
    train("train.steps=9", "data.batch=32", change=True)
    with pytest.raises(SetupError, match=r"160 examples, .* train.steps=14 for"):
        train(*longer)


def test_a_log_knows_of_convergence_until_it_returns_to_an_earlier_step(tmp_path):
    path = tmp_path / "metrics.jsonl"
    with MetricsLog(path, resume_step=0) as log:
        log.write({"step": 3, "converged": True})
    with MetricsLog(path, resume_step=3) as log:
        assert log.converged_step == 3
        log.rewind(2)
        assert log.converged_step is None
