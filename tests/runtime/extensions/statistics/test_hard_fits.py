"""Regressions on ill-conditioned, separated and sparse rows."""

import numpy as np
import pytest
from numpy.testing import assert_allclose
from scipy.special import expit
from sklearn.metrics import roc_auc_score

from diamond.dsl.vocabulary.sums import Linear, Logistic, Poisson
from diamond.runtime.core.training.engine import FitError
from tests.helpers.regressions import make_rows, study

KINDS = pytest.mark.parametrize("kind", [Linear, Logistic, Poisson])


def draw(kind, scores):
    counts = np.random.default_rng(1).poisson(np.exp(scores))
    return np.minimum(counts, 1) if kind is Logistic else counts * 1.0


def make_columns(size=300):
    return np.random.default_rng(0).normal(size=(size, 3))


@KINDS
@pytest.mark.parametrize("errors", ["classical", "robust"])
@pytest.mark.parametrize(("middle", "degree"), [(2012, 3), (20, 10)])
def test_powers_far_from_zero_fit_as_those_near_it(kind, errors, middle, degree):
    near = np.arange(600)[:, None] % 16 - 8.0
    y, powers = draw(kind, np.sin(near[:, 0]) / 2), np.arange(1, degree + 1)
    far = study(kind(errors=errors), (near + middle) ** powers, y, sites=4)
    expected = study(kind(errors=errors), near**powers, y)
    for key in ("coefficient", "standard_error"):  # A shift keeps the leading term.
        assert far.column(key)[-1] == pytest.approx(expected.column(key)[-1], 2e-6, 0)
    assert far.measures == pytest.approx(expected.measures, 1e-6)
    assert "nearly collinear" in far.notes


@KINDS
@pytest.mark.parametrize("intercept", [True, False])
@pytest.mark.parametrize("factor", [1.0, 0.1])
def test_a_copy_beside_powers_is_still_refused(kind, intercept, factor):
    x, year = make_columns(), 2005.0 + np.arange(300) % 16
    design = np.c_[year, year**2, year**3, x, factor * x[:, 1]]
    with pytest.raises(FitError, match="columns `x4` and `x6` are collinear"):
        study(kind(intercept=intercept), design, draw(kind, x[:, 0]))


@pytest.mark.parametrize("kind", [Logistic, Poisson])
@pytest.mark.parametrize("intercept", [True, False])
@pytest.mark.parametrize(
    ("levels", "empty"), [(5, [0]), (5, [2]), (2, [0]), (2, [1]), (5, [0, 1, 3])]
)
def test_the_levels_without_events_are_named(kind, intercept, levels, empty):
    x, stage, ward = make_columns(), np.arange(300) % levels, np.arange(300) % 3
    y = draw(kind, x[:, 0] / 2) * ~np.isin(stage, empty)
    design = np.c_[x[:, 0], np.eye(3)[ward], np.eye(levels)[stage]]
    categories = {"ward": "abc", "stage": "12345"[:levels]}
    with pytest.raises(FitError, match="separated by") as error:
        study(kind(intercept=intercept), design, y, categories=categories)
    assert [i - 4 for i in range(9) if f"`x{i}`" in str(error.value)] == empty
    assert ("`firth = true`" in str(error.value)) == (kind is Logistic)


def test_without_an_intercept_the_first_category_keeps_all_values():
    x, rows = make_columns()[:, 0] + 9, np.arange(300)
    levels, y = np.c_[np.eye(3)[rows % 3], np.eye(2)[rows % 2]], draw(Linear, x / 9)
    columns = {"shifts": (9, *[0] * 5), "scales": (2, *[1] * 5)}
    columns["categories"] = {"ward": "abc", "sex": "fm"}
    ours = study(Linear(intercept=False), np.c_[(x - 9) / 2, levels], y, **columns)
    expected = np.linalg.lstsq(np.delete(np.c_[x, levels], 4, 1), y)[0]
    assert_allclose(ours.column("coefficient"), np.insert(expected, 4, 0), rtol=1e-9)


@pytest.mark.parametrize("size", [5, 10, 20])
def test_the_rounding_of_huge_counts_does_not_stall_a_small_one(size):
    x = np.c_[make_columns(size), np.arange(size) == 0]
    ours = study(Poisson(), x, np.r_[1, draw(Poisson, x[1:, 0] + 20) + 1])
    assert np.r_[1, x[0]] @ ours.column("coefficient") == pytest.approx(0, abs=1e-8)


@pytest.mark.parametrize("level", [0, 8, 16])
def test_one_row_without_a_count_is_separated_among_large_counts(level):
    x, is_rare = make_columns(3000), np.arange(3000) == 0
    with pytest.raises(FitError, match="separated by `x3`,"):
        study(Poisson(), np.c_[x, is_rare], draw(Poisson, x[:, 0] + level) * ~is_rare)


def test_firth_adds_half_a_case_to_each_cell():
    x, y = np.c_[[0.0, 0, 1, 1]], np.array([0, 1, 0, 1])
    ours = study(Logistic(firth=True), x, y, np.array([12.0, 0, 25, 35]))
    assert ours.column("odds_ratio")[1] == pytest.approx(35.5 / 25.5 * 25, 1e-9)


@pytest.mark.parametrize("noise", [0, 1])
@pytest.mark.parametrize("size", [20, 300])
def test_firth_solves_its_equations(size, noise):
    columns = make_columns(size)
    x, y = columns[:, :2], 1 * (columns[:, 0] > noise * columns[:, 2])
    ours = study(Logistic(firth=True), x, y, sites=4)
    design = np.c_[np.ones(size), x]
    p = expit(design @ ours.column("coefficient"))
    q, r = np.linalg.qr(design * np.sqrt(p * (1 - p))[:, None])
    assert_allclose(design.T @ (y - p + (q**2).sum(1) * (0.5 - p)), 0, atol=1e-9)
    errors = np.linalg.norm(np.linalg.inv(r), axis=1)
    assert_allclose(ours.column("standard_error"), errors, rtol=1e-7)


@pytest.mark.parametrize(("min_rows", "bound"), [(1, 0.002), (5, 0.08)])
def test_the_area_is_within_its_bound(min_rows, bound):
    x = make_columns(3000)
    y, weights = draw(Logistic, x[:, 0] - 3), np.arange(3000) % 3.0
    ours = study(Logistic(auroc=True), x, y, weights, sites=2, min_rows=min_rows)
    exact = roc_auc_score(y, x @ ours.column("coefficient")[1:], sample_weight=weights)
    fit = ours.measures
    assert abs(fit["auroc"] - exact) <= fit["auroc_error_bound"] < bound
    rows = make_rows(x, y, np.ones(3000), min_rows)
    counts = ours.model.statistics(ours.params, rows)["binned_scores"]
    assert counts[counts > 0].min() == min_rows
    assert (counts.sum(-1) == np.bincount(y)).all()
    assert not ours.model.statistics(ours.history[1], rows)["binned_scores"].any()


INDICES = np.arange(300)
CLUSTERED = Poisson(errors="clustered")


@pytest.mark.parametrize(
    ("term", "y", "options", "message"),
    [
        (CLUSTERED, 1.0, {"roles": {"cluster": INDICES * 0}}, "but there is one"),
        (Poisson(), 0.0, {}, "0 in all training rows"),
        (Poisson(), -1.0, {}, "negative count"),
        (Poisson(), 1.0, {"roles": {"offset": INDICES}}, "as `exposure`"),
        (Logistic(auroc=True), INDICES < 4, {"min_rows": 5}, "5 rows of a group"),
        (Logistic(firth=True), INDICES % 3, {}, "not built yet for the 3 classes"),
        (Logistic(), INDICES % 3, {"roles": {"offset": INDICES}}, "an offset is not"),
        (Logistic(baseline="a"), INDICES % 3, {}, "are `0`, `1` and `2`"),
    ],
)
def test_refusals(term, y, options, message):
    with pytest.raises((FitError, ValueError), match=message):
        study(term, make_columns(), y + 0 * INDICES, **options)
