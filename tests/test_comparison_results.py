"""A comparison's flat table and log, and what it charges for the replicas' average."""

import json
import re

import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.runtime.failures import InvalidSchemeError
from tests.helpers.own_rules import own_rules  # noqa: F401

WORKERS = """
train { optimizer = sgd(lr = 0.5); steps = 8 }
mesh { site = 3 }
hardware { device = a100; link site = 1 Mbit/s, 1 ms }
replicas over site { consistency = local(every = 4) }
"""
TEXT = f"model mlp {{ width = 7; layers = 1 }}; data digits {{ batch = 9 }}{WORKERS}"
RATE = "train.optimizer.lr"
ONE_MEAN = 2 * 2 / 3 * 535 * 4


@pytest.fixture(scope="module")
def logged():
    """Returns a comparison whose first variant is the scheme itself, and its log."""
    entries = []
    comparison = diamond.compare(
        diamond.loads(TEXT, "train.evaluate=2"),
        {RATE: [0.5, 0.1]},
        seeds=2,
        log=lambda metrics, step: entries.append((metrics, step)),
        progress=False,
    )
    return comparison, entries


def test_the_table_has_a_flat_row_for_each_evaluation(logged):
    table = logged[0].evaluations
    assert list(table[0]) == [
        *("label", "scheme", RATE, "seed", "step", "round", "sent_bytes/site"),
        *("estimated_seconds", "averaging_bytes", "averaging_seconds"),
        *("loss", "training_loss", "accuracy", "replica_distance"),
    ]
    assert [(x[RATE], x["seed"], x["step"], x["loss"]) for x in table] == [
        (rate, trial["seed"], *point)
        for rate, row in zip((0.5, 0.1), logged[0].rows, strict=True)
        for trial in row["trials"]
        for point in trial["curve"]
    ]
    for row in table:
        assert row["round"] == row["step"] / 4
        is_amid_round = row["step"] % 4 > 0
        assert row["sent_bytes/site"] == round(row["step"] // 4 * ONE_MEAN)
        assert row["averaging_bytes"] == round(is_amid_round * ONE_MEAN)
        assert (row["replica_distance"] > 0) == is_amid_round


@pytest.mark.filterwarnings("ignore:D063")
def test_the_table_has_what_a_run_logs(logged, tmp_path):
    scheme = diamond.loads(TEXT, [f"{RATE}=0.1", "train.seed=1", "train.steps=6"])
    diamond.run(scheme, tmp_path, progress=False)
    records = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    run = {name: value for record in records for name, value in record.items()}
    rows = [x for x in logged[0].evaluations if (x[RATE], x["seed"]) == (0.1, 1)]
    rows = [row for row in rows if row["step"] <= 6]
    gaps = np.diff([0, *(row["step"] for row in rows)])
    mean_loss = np.average([row["training_loss"] for row in rows], weights=gaps)
    assert max(gaps) > 1 and mean_loss == pytest.approx(run["loss"], rel=1e-5)
    for name, value in run["evaluation"].items():
        assert rows[-1][name] == pytest.approx(value, rel=1e-4)


def test_the_log_names_row_and_seed_as_trackers_allow(logged):
    comparison, entries = logged
    for row, (metrics, _) in zip(comparison.evaluations, entries, strict=True):
        prefix = f"lr_{row[RATE]}/seed_{row['seed']}"
        assert metrics[f"{prefix}/step"] == row["step"]
        assert metrics[f"{prefix}/loss"] == row["training_loss"]
        assert metrics[f"{prefix}/evaluation/accuracy"] == row["accuracy"]
        assert metrics[f"{prefix}/sent_bytes/site"] == row["sent_bytes/site"]
    steps = [step for _, step in entries]
    assert steps == sorted(set(steps)) and steps[-1] == 4 * 8


def test_no_point_of_a_curve_is_cheaper_than_its_round(logged):
    [line, _] = logged[0].plot(over="bytes").axes[0].lines
    assert line.get_xdata() / ONE_MEAN == pytest.approx([1, 1, 2, 2])


@pytest.mark.usefixtures("own_rules")
@pytest.mark.parametrize(
    ("rule", "metric", "evaluated", "num_means"),
    [
        ("local(every = 4)", "loss", 4, 1),
        ("own_diloco(every = 4)", "loss", 4, 1),
        # Its replicas share only some of their values.
        ("sparta(density = 0.01)", "loss", 1, 1),
        ("local(every = 4)", "own_loss", 1, 0),
    ],
)
@pytest.mark.fast_cases("own_diloco(every = 4)-loss-4-1")
def test_a_target_is_charged_one_mean_unless_it_needs_none(
    rule, metric, evaluated, num_means
):
    scheme = diamond.loads(TEXT, f"replicas.site.consistency={rule}")
    comparison = diamond.compare(scheme, to=99, metric=metric, seeds=1, progress=False)
    [row], evaluation = comparison.rows, comparison.evaluations[-1]
    assert row["steps"]["value"] == evaluation["step"] == evaluated
    sent = row["sent_bytes"]["site"]["value"]
    assert round(sent) == evaluation["sent_bytes/site"] + evaluation["averaging_bytes"]
    assert sent / ONE_MEAN == pytest.approx(num_means, abs=0.1)
    is_noted = bool(re.search(r"end\s+apart", str(comparison)))
    assert is_noted == rule.startswith("sparta")


def test_a_target_that_the_outer_step_loses_again_is_not_reached():
    rule = "replicas.site.consistency.outer=sgd(lr = 1e-6)"
    scheme = diamond.loads(TEXT, [rule, "data.batch=90"])
    [row] = diamond.compare(scheme, to=2.301, seeds=1, progress=False).rows
    curve = dict(row["trials"][0]["curve"])
    assert min(curve.values()) < 2.301 < min(curve[4], curve[8])
    assert row["outcome"] == "not reached"


def test_data_without_a_held_out_part_is_compared_by_the_training_loss():
    x = np.random.default_rng(0).normal(size=(9, 3)).astype(np.float32)
    own = {
        "model": lambda rngs: nnx.Linear(3, 3, rngs=rngs),
        "loss": lambda model, batch: ((model(batch["x"]) - batch["x"]) ** 2).mean(),
        "data": diamond.dataset(lambda step: {"x": x}),
        "progress": False,
    }
    scheme = diamond.loads(WORKERS)
    with pytest.raises(InvalidSchemeError, match="the metric `training_loss`"):
        diamond.compare(scheme, **own)
    comparison = diamond.compare(scheme, metric="training_loss", seeds=1, **own)
    first, *_, last = (row["training_loss"] for row in comparison.evaluations)
    assert first > last == comparison.rows[0]["mean"]
    assert "held-out" not in str(comparison)
