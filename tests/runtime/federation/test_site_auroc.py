"""`auroc` over the held-out examples of sites that keep them."""

import numpy as np
import pytest
from sklearn.metrics import roc_auc_score

from diamond.dsl.vocabulary import BinaryCrossEntropy, CrossEntropy
from diamond.runtime.core.training.evaluation.binned_auroc import (
    BinnedAuroc,
    report_auroc,
)
from diamond.runtime.failures import DataError
from tests.helpers.studies import TABLE, Consortium, write_scheme


@pytest.mark.parametrize("min_rows", [1, 5])
@pytest.mark.parametrize(("outputs", "scale"), [(1, 1), (1, 0.1), (2, 8), (3, 1)])
def test_the_exact_area_is_within_the_bound(outputs, scale, min_rows):
    rng = np.random.default_rng(0)
    y = rng.integers(max(outputs, 2), size=900)
    is_target = y[:, None] == (np.arange(outputs) if outputs > 1 else 1)
    logits = scale * (rng.normal(size=is_target.shape) + is_target)
    loss = CrossEntropy() if outputs > 1 else BinaryCrossEntropy()
    binned = BinnedAuroc(loss, outputs, min_rows)
    by_site = [binned.tally(logits[k::3], y[k::3]) for k in range(3)]
    assert all(counts[counts > 0].min() >= min_rows for counts in by_site)
    found = report_auroc(by_site)
    if outputs > 1:
        logits -= np.logaddexp.reduce(logits, 1, keepdims=True)
    error = abs(found["auroc"] - roc_auc_score(is_target, logits))
    assert error <= found["auroc_error_bound"] < 0.06
    assert error < 0.01


def test_a_site_of_one_class_has_no_area_but_counts():
    binned = BinnedAuroc(BinaryCrossEntropy(), 1, 1)
    by_site = [binned.tally(np.full(3, y - 0.5), np.full(3, y)) for y in (0, 1)]
    assert report_auroc(by_site[:1]) == {}
    assert report_auroc(by_site) == {"auroc": 1, "auroc_error_bound": 0}


def test_too_few_examples_of_a_class_are_refused():
    with pytest.raises(DataError, match="fewer than 5 held-out examples"):
        BinnedAuroc(CrossEntropy(), 2, 5).mark_targets(np.repeat([0, 1], [20, 4]))


@pytest.mark.slow
def test_a_served_run_keeps_the_best_area(tmp_path, monkeypatch):
    train = "metrics = [accuracy, auroc]; evaluate = 8; keep = best(metric = auroc)"
    data = TABLE.replace("batch = 24", "batch = 24; held_out = 0.5")
    study = Consortium(tmp_path, write_scheme("", train=train, data=data), monkeypatch)
    found, exact = study.train().metrics, study.simulate().metrics
    assert abs(found["auroc"] - exact["auroc"]) <= found["auroc_error_bound"]
    # A site has about 30 examples of a class, and its policy pools them by fives.
    assert 1 / 30 < found["auroc_error_bound"] < 5 / 30
    assert all("for `auroc`" in text for text in study.shown)
