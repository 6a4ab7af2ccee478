"""However a trial ends, the sweep goes on, and every command tells the same of it."""

import json
from pathlib import Path

import numpy as np
import pytest

from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.failures import DataError

DIGITS = "model mlp { layers = 0 }\ndata digits { batch = 64 }\n"
CLICKS = """\
model clicks { rows = 64; dim = 2; layers = 0 }
data table { files = "t.csv"; target = y; categories = [c]; batch = 32 }
train { steps = 2; optimizer = adagrad(lr = 0.1) }
mesh { host = 2 }
parallelism { rows(capacity = 10 %) over host }
"""
TABLE = 'data table { files = "t.csv"; inputs = [x]; target = y }\n'
PLUGIN = """\
import diamond
from flax import nnx


@diamond.model
def headed(rngs: nnx.Rngs, heads: int = 2):
    assert 8 % heads == 0, "heads must divide 8"
    return nnx.Sequential(lambda x: x.reshape(-1, 64), nnx.Linear(64, 10, rngs=rngs))
"""


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    xs = np.random.default_rng(0).normal(size=120)
    rows = [f"{x:.3f},k{number % 40},{int(x > 0)}" for number, x in enumerate(xs)]
    Path("t.csv").write_text("\n".join(["x,c,y", *rows, ""]))


@pytest.fixture
def sweep(call):
    """Returns the report, with the `state` that `status` gives each trial."""

    def sweep(text, *options):
        Path("a.diamond").write_text(text)
        code, out, err = call("sweep", "a.diamond", *options, "--format", "json")
        assert code == 0, err
        [report] = json.loads(out)
        for trial in report["trials"]:
            run = Path(report["directory"], f"trial-{trial['number']}")
            if run.exists():
                _, out, _ = call("status", run, "--format", "json")
                trial["state"] = json.loads(out)[0]["state"]
        return report

    return sweep


@pytest.mark.fast_cases("separable")
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f"model logistic {{}}\n{TABLE}vary {{ model.l2 = [0.0, 1.0] }}", "`l2`"),
        (f"{CLICKS}vary {{ parallelism.host.capacity = [10 %, 100 %] }}", "capacity"),
    ],
    ids=["separable", "capacity"],
)
def test_values_that_the_data_refutes_fail_their_trial_alone(text, reason, sweep):
    report = sweep(text)
    failed, finished = sorted(report["trials"], key=lambda trial: trial["status"])
    assert (failed["status"], failed["state"]) == ("failed", "failed")
    assert reason in failed["reason"] and "checkpoint" not in failed["reason"]
    assert (finished["status"], finished["state"]) == ("finished", "finished")
    assert list(finished["numbers"].values()) == [1.0]
    assert report["best"]["numbers"] == finished["numbers"]
    assert sweep(text)["trials"] == report["trials"]


@pytest.mark.slow
def test_a_plugin_that_rejects_a_value_fails_that_trial(sweep, own_words):
    Path("headed.py").write_text(PLUGIN)
    text = "model headed {}\ndata digits { batch = 64 }\ntrain { steps = 2 }\n"
    report = sweep(f"{text}vary {{ model.heads = [3, 4] }}", "--plugin", "headed.py")
    reasons = {t["numbers"]["model.heads"]: t["reason"] for t in report["trials"]}
    reason = "--plugin headed.py:7: AssertionError: heads must divide 8"
    assert reasons == {3: reason, 4: None}


@pytest.mark.slow
def test_a_file_that_only_one_value_needs_fails_that_trial(sweep, own_words):
    Path("filed.py").write_text(
        PLUGIN.replace("assert 8", "heads > 2 and open('x'); assert 8")
    )
    text = "model headed {}\ndata digits { batch = 64 }\ntrain { steps = 2 }\n"
    report = sweep(f"{text}vary {{ model.heads = [2, 4] }}", "--plugin", "filed.py")
    assert sorted(trial["status"] for trial in report["trials"]) == [
        "failed",
        "finished",
    ]


@pytest.mark.slow
def test_data_that_becomes_unreadable_ends_the_sweep(call, monkeypatch):
    batch_at = ArrayDataset.batch_at

    def fail_later(self, step, *rows):
        if step == 3:
            raise DataError("the file is gone")
        return batch_at(self, step, *rows)

    monkeypatch.setattr(ArrayDataset, "batch_at", fail_later)
    Path("a.diamond").write_text(f"{DIGITS}vary {{ train.steps = [5, 6] }}")
    code, _, err = call("sweep", "a.diamond")
    assert (code, "the file is gone" in err) == (3, True)


@pytest.mark.slow
def test_status_agrees_with_the_table(sweep):
    report = sweep(
        f"{DIGITS}train {{ steps = 20; optimizer = sgd(lr = 0.1) }}\n"
        "vary { train.optimizer.lr = [1e38, 1, 0.5, 0.3, 0.1, 0.01, 1e-3, 1e-4, 1e-5] }"
    )
    statuses = [trial["status"] for trial in report["trials"]]
    assert statuses.count("finished") > 1 and {"pruned", "diverged"} < set(statuses)
    assert [trial["state"] for trial in report["trials"]] == statuses


@pytest.mark.slow
def test_trials_that_patience_ends_have_finished_early(sweep):
    train = "steps = 20; evaluate = 1; stop = patience(evaluations = 1)"
    report = sweep(
        f"{DIGITS}train {{ {train}; optimizer = sgd(lr = 1.0) }}\n"
        "vary { train.optimizer.lr = [1e-30, 2e-30] }"
    )
    assert [trial["state"] for trial in report["trials"]] == ["finished early"] * 2


@pytest.mark.slow
def test_a_long_trial_is_not_pruned_for_being_less_far(sweep):
    train = "train { steps = 2 epochs; evaluate = 5; optimizer = adam(lr = 0.01) }"
    report = sweep(f"{DIGITS}{train}\nvary {{ data.batch = [32, 48, 56, 64] }}")
    assert report["best"]["numbers"] == {"data.batch": 32}


@pytest.mark.slow
def test_a_comparison_names_the_setting_that_a_batch_exceeds(call):
    Path("a.diamond").write_text(f"{CLICKS}hardware {{ device = a100 }}")
    code, _, err = call("compare", "a.diamond", "--to", "loss=0.01", "--seeds", "1")
    assert (code, "in step 1, " in err, "`capacity" in err) == (3, True, True), err
