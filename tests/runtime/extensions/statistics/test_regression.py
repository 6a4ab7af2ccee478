"""`linear` and `logistic` against scikit-learn on the pooled rows."""

from contextlib import nullcontext

import numpy as np
import pytest
from scipy.optimize import linprog
from sklearn.datasets import load_breast_cancer, load_diabetes, load_wine
from sklearn.linear_model import LinearRegression, LogisticRegression, Ridge

from diamond.dsl.vocabulary.sums import Linear, Logistic
from diamond.runtime.core.tasks.sums_contract import Rows
from diamond.runtime.core.training.engine import FitError
from tests.helpers.sums import fit

SITES = pytest.mark.parametrize("sites", [1, 2, 4, 8])


def make_rows(classes: int = 2, size: int = 600):
    """Returns overlapping classes, sorted so that a site may lack some of them."""
    random = np.random.default_rng(classes)
    x = random.normal(size=(size, 4)) + random.normal(size=(size, 1))
    logits = x @ random.normal(size=(4, classes)) / 2
    y = (logits + random.gumbel(size=logits.shape)).argmax(1)
    order = np.argsort(y)
    return x[order], y[order], random.uniform(0, 3, size)


def judge(l2, x, y, weights=None):
    strength = 1 / l2 if l2 else np.inf
    model = LogisticRegression(C=strength, solver="newton-cholesky", tol=1e-14)
    return model.fit(x, y, weights)


def assert_agrees(ours, theirs):
    close = {"rtol": 0, "atol": 1e-8}
    coefficients = np.atleast_2d(theirs.coef_)
    np.testing.assert_allclose(ours.arrays["coefficients"], coefficients, **close)
    np.testing.assert_allclose(ours.arrays["intercept"], theirs.intercept_, **close)


@SITES
@pytest.mark.parametrize("l2", [0.0, 30.0])
def test_linear_agrees(sites, l2):
    x, y = load_diabetes(return_X_y=True, scaled=False)
    weights = np.random.default_rng(0).uniform(0, 3, len(x))
    ours = fit(Linear(l2), x, y, weights, sites=sites)
    assert_agrees(ours, (Ridge(l2) if l2 else LinearRegression()).fit(x, y, weights))
    assert len(ours.history) == 2


@SITES
@pytest.mark.parametrize("classes", [2, 4])
@pytest.mark.parametrize("l2", [0.0, 5.0])
def test_logistic_agrees(sites, classes, l2):
    x, y, weights = make_rows(classes)
    ours = fit(Logistic(l2), x, y, weights, sites=sites)
    assert_agrees(ours, judge(l2, x, y, weights))
    assert len(ours.history) <= 8


@pytest.mark.parametrize("load", [load_breast_cancer, load_wine])
def test_logistic_agrees_on_unscaled_measurements(load):
    x, y = load(return_X_y=True)
    ours = fit(Logistic(1.0), x, y, sites=4)
    assert_agrees(ours, judge(1.0, x, y))
    assert len(ours.history) <= 12


@pytest.mark.parametrize("term", [Linear(), Logistic()])
def test_large_means_and_scales_change_only_the_units(term):
    x, y, _ = make_rows()
    x = np.round(x * 1024) / 1024  # So the shifts below are exact.
    y = y * 1.0 if term == Linear() else y
    scales = 2.0 ** np.array([-30, 0, 0, 30])
    plain = fit(term, x, y)
    moved = fit(term, (x + np.r_[0, 1e9, -1e12, 1e6]) * scales, y, sites=4)
    for key in ("coefficient", "standard_error"):
        np.testing.assert_allclose(
            moved.column(key)[1:] * scales, plain.column(key)[1:], rtol=1e-9
        )


def test_refinement_restores_the_digits_of_nearly_collinear_columns():
    x, _, _ = make_rows()
    x[:, 3] = x[:, 0] + 3e-5 * x[:, 3]
    ours = fit(Linear(), x, x @ [1, 2, 3, 4] + 5)
    np.testing.assert_allclose(ours.column("coefficient"), [5, 1, 2, 3, 4], rtol=1e-10)


def test_a_step_that_raises_the_objective_is_shortened():
    x, y, _ = make_rows()
    start = fit(Logistic(), x, y, passes=1).params
    # From saturated probabilities, a full Newton step leads far away.
    far = {
        "weights": start["weights"] * 0 + [[0], [9], [9], [9], [9]],
        "objective": 1e9,
    }
    ours = fit(Logistic(), x, y, start=start | far)
    assert len(ours.history) > ours.params["num_steps"]
    assert_agrees(ours, judge(0, x, y))


def test_standard_errors_of_least_squares():
    x, y = load_diabetes(return_X_y=True, scaled=False)
    weights = np.arange(len(x)) % 3.0  # A row of weight 0 is no degree of freedom.
    design = np.c_[np.ones(len(x)), x] * np.sqrt(weights)[:, None]
    _, (squares,), *_ = np.linalg.lstsq(design, y * np.sqrt(weights))
    variance = squares / (np.count_nonzero(weights) - 11)
    expected = np.sqrt(variance) * np.linalg.norm(np.linalg.pinv(design), axis=1)
    ours = fit(Linear(), x, y, weights, sites=4).column("standard_error")
    np.testing.assert_allclose(ours, expected, rtol=1e-9)


def test_standard_error_of_an_odds_ratio_is_woolfs():
    counts = np.array([40.0, 10, 25, 35])
    ours = fit(Logistic(), np.c_[[0.0, 0, 1, 1]], np.array([0, 1, 0, 1]), counts)
    assert ours.column("coefficient")[1] == pytest.approx(np.log(35 * 40 / 250), 1e-10)
    expected = np.sqrt([(1 / counts[:2]).sum(), (1 / counts).sum()])
    np.testing.assert_allclose(ours.column("standard_error"), expected, rtol=1e-6)


def test_standard_errors_of_several_classes():
    x, y, weights = make_rows(3)
    design, p = np.c_[np.ones(len(x)), x], judge(0, x, y, weights).predict_proba(x)
    information = sum(
        w * np.kron(np.diag(q) - np.outer(q, q), np.outer(row, row))
        for w, q, row in zip(weights, p, design, strict=True)
    )
    expected = np.sqrt(np.diag(np.linalg.pinv(information, 1e-10)))
    ours = fit(Logistic(), x, y, weights).column("standard_error")
    np.testing.assert_allclose(ours, expected, rtol=1e-6)


def test_a_penalized_fit_has_no_standard_errors():
    ours = fit(Logistic(1.0), *make_rows())
    assert list(ours.model.tabulate(ours.params)[1]) == [
        "class",
        "column",
        "coefficient",
    ]


def test_scaled_columns_are_reported_in_their_own_units():
    x, y, _ = make_rows()
    x = x * [1, 10, 100, 1000] + 50
    shifts, scales = tuple(x.mean(0)), tuple(x.std(0))
    plain = fit(Logistic(), x, y)
    scaled = fit(Logistic(), (x - shifts) / scales, y, shifts=shifts, scales=scales)
    for key in ("coefficient", "standard_error"):
        np.testing.assert_allclose(scaled.column(key), plain.column(key), rtol=1e-9)


@pytest.mark.parametrize("kind", [Linear, Logistic])
def test_collinear_columns_are_named_or_penalized(kind):
    x, y, _ = make_rows()
    x, y = np.c_[x, 3 * x[:, 0] - x[:, 2] + 1e4], y * 1.0 if kind is Linear else y
    with pytest.raises(FitError, match="columns `x0`, `x2` and `x4` are collinear"):
        fit(kind(), x, y)
    ours = fit(kind(2.0), x, y).arrays["coefficients"]
    x -= x.mean(0)
    theirs = Ridge(2.0).fit(x, y) if kind is Linear else judge(2.0, x, y)
    np.testing.assert_allclose(ours, np.atleast_2d(theirs.coef_), atol=1e-8, rtol=0)


def test_a_constant_column_and_a_first_category_get_zero():
    x, y, _ = make_rows()
    x = np.c_[x[:, 0], np.full(len(x), 0.1), np.eye(3)[np.arange(len(x)) % 3]]
    ours = fit(Logistic(), x, y, categories={"ward": ("a", "b", "c")})
    theirs = judge(0, x[:, [0, 3, 4]], y)
    expected = np.r_[theirs.intercept_, np.insert(theirs.coef_[0], 1, [0, 0])]
    np.testing.assert_allclose(ours.column("coefficient"), expected, atol=1e-8, rtol=0)
    assert np.flatnonzero(np.isnan(ours.column("standard_error"))).tolist() == [2, 3]


@pytest.mark.parametrize("classes", [2, 3])
@pytest.mark.parametrize("every", [1, 40], ids=["all rows", "some rows"])
def test_a_separating_column_is_named(classes, every):
    x, y, _ = make_rows(classes)
    x = np.c_[x, (y == 1) & (np.arange(len(y)) % every == 0)]
    with pytest.raises(FitError, match="classes of `y` are separated by `x4` in"):
        fit(Logistic(), x, y)
    assert_agrees(fit(Logistic(1.0), x, y), judge(1.0, x, y))


def make_wild_rows(seed: int):
    """Returns a few rows with heavy tails, on which Newton's steps overshoot."""
    random = np.random.default_rng(seed)
    x = np.c_[random.lognormal(0, 2, (25, 2)), random.random(25) < 0.15]
    logits = x @ random.normal(size=(3, 3)) + random.gumbel(size=(25, 3))
    y = np.unique(logits.argmax(1), return_inverse=True)[1]
    return x, y, random.lognormal(0, 2, 25)


# With the last three, probabilities saturate before any step shows the separation.
@pytest.mark.parametrize("seed", [*range(10), 17, 23, 40])
def test_separation_is_found_where_a_linear_program_finds_it(seed):
    x, y, weights = make_wild_rows(seed)
    codes, design = np.eye(y.max() + 1), np.c_[np.ones(len(x)), x]
    gains = np.vstack(
        [np.kron(codes[k] - codes, row) for k, row in zip(y, design, strict=True)]
    )
    best = linprog(-gains.sum(0), -gains, np.zeros(len(gains)), bounds=(-1, 1))
    with (
        pytest.raises(FitError, match="separated")
        if best.fun < -1e-6
        else nullcontext()
    ):
        fit(Logistic(), x, y, weights)


def test_a_misspelled_class_is_named():
    x, y, _ = make_rows()
    y[x[:, 0].argmax()] = 2
    with pytest.raises(FitError, match="check the rare class `Yes`"):
        fit(Logistic(), x, y, classes=("no", "yes", "Yes"))


def test_an_outlier_is_not_taken_for_separation():
    x, y, _ = make_rows()
    plain = fit(Logistic(), x, y).arrays["coefficients"]
    outlier = np.sign(plain) * [1e6, 0, 0, 0]
    ours = fit(Logistic(), np.r_[x, outlier], np.r_[y, 1])
    np.testing.assert_allclose(ours.arrays["coefficients"], plain, atol=1e-8)


@pytest.mark.parametrize("term", [Linear(), Logistic()])
def test_the_held_out_loss_is_the_weighted_loss_of_training(term):
    x, y, weights = make_rows()
    y = y * 1.0 if term == Linear() else y
    model, params, _ = fit(term, x, y, weights)
    losses = model.measure(params, {"x": x, "y": y, "w": weights})["loss"]
    expected = model.statistics(params, Rows(x, y, weights))["loss"]
    assert float(losses.sum()) == pytest.approx(expected, 1e-5)


def test_a_class_without_weight_is_named():
    x, y, _ = make_rows(3)
    with pytest.raises(FitError, match="class `1` of `y` has no training row"):
        fit(Logistic(), x, y, 1.0 * (y != 1))


@pytest.mark.parametrize("value", [0.0, 0.1, 1e9])
def test_a_constant_target_or_no_varying_column_is_fitted(value):
    x, y, _ = make_rows()
    ours = fit(Linear(), x, np.full(len(x), value)).column("coefficient")
    np.testing.assert_allclose(ours, [value, 0, 0, 0, 0], atol=1e-15 * value)
    ours = fit(Logistic(), x * 0 + value, y).column("coefficient")
    assert ours[0] == pytest.approx(np.log(y.mean() / (1 - y.mean())))
