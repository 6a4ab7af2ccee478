"""`cox` against statsmodels, and on rows that determine no model."""

import numpy as np
import pytest
from numpy.testing import assert_allclose

from diamond.dsl.vocabulary import Cox
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics.regressions import risk_sets
from tests.helpers.survival import TRIAL, fit_study, make_trial, read_table

X, DAYS, EVENT = make_trial()
INDEX = np.arange(len(X))
SITE = INDEX % 4


def fit(x=X, days=DAYS, errors="classical", **options):
    options = {"event": EVENT, "columns": TRIAL if x.shape[1] == 4 else None} | options
    return fit_study(Cox(errors=errors), x, days, **options)


def assert_same(ours, theirs):
    for key in ("coefficient", "standard_error"):
        assert_allclose(ours.column(key), theirs.column(key), 1e-8)


@pytest.mark.parametrize("sites", [1, 4])
@pytest.mark.parametrize("unit", [1, 100])
def test_it_equals_statsmodels(sites, unit):
    from statsmodels.datasets import heart
    from statsmodels.duration.hazard_regression import PHReg

    days, event, age = heart.load().data[["survival", "censors", "age"]].to_numpy().T
    x, time, site = np.c_[age, age > 45], days // unit, np.arange(len(age)) % sites
    model = PHReg(time, x, event, strata=site, offset=np.sin(age), ties="efron")
    ours = fit(x, time, event=event, site=site, offset=np.sin(age))
    theirs, statistics = model.fit(), read_table(ours, "fit")
    assert_allclose(ours.column("coefficient"), theirs.params, 1e-8)
    assert_allclose(ours.column("standard_error"), theirs.bse, 1e-8)
    assert_allclose(statistics["aic"], 4 - 2 * theirs.llf)
    gain = theirs.llf - model.loglike(np.zeros(2))
    assert_allclose(statistics["likelihood_ratio_p_value"], np.exp(-gain))


@pytest.mark.parametrize("block_rows", [7, 4096])
@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ("classical", 0.0585823432926),
        ("robust", 0.123782464116),
        ("clustered", 0.123179821607),
    ],
)
def test_weighted_errors_are_those_of_r(errors, expected, block_rows, monkeypatch):
    """`coxph(Surv(days, event) ~ x + strata(site), weights = weights)` gave them."""
    monkeypatch.setattr(risk_sets, "BLOCK_ROWS", block_rows)
    roles = {"cluster": INDEX % 20} if errors == "clustered" else {}
    rows = {"event": INDEX % 3 > 0, "site": SITE, "weights": 0.5 + INDEX % 7, **roles}
    ours = fit(np.sin(INDEX)[:, None], INDEX % 22.0, errors, **rows)
    assert_allclose(ours.column("coefficient"), -0.0497929984226, 1e-9)
    assert_allclose(ours.column("standard_error"), expected, 1e-8)


@pytest.mark.parametrize("errors", ["classical", "robust"])
def test_rows_without_weight_and_a_site_without_events_add_nothing(errors):
    kept = SITE > 0
    expected = fit(X[kept], DAYS[kept], errors, event=EVENT[kept], site=SITE[kept])
    assert_same(fit(errors=errors, weights=kept, site=SITE.clip(1)), expected)
    assert_same(ours := fit(errors=errors, event=EVENT & kept, site=SITE), expected)
    assert "At 1 of the sites there is no event" in read_table(ours, "notes")


def test_results_are_in_the_columns_own_units():
    columns = TRIAL._replace(shifts=(-1e7, 0, 0, 0), scales=(4, 1, 1, 1))
    x = (X - columns.shifts) / columns.scales
    assert_same(ours := fit(x, columns=columns), fit())
    [coefficients] = ours.arrays["coefficients"]
    assert_allclose(ours.model.predict(ours.params, x), X @ coefficients, atol=1e-7)


def test_a_step_that_overshoots_is_shortened():
    x = np.isin(INDEX, [0, 1, 3])[:, None] * 1.0
    ours = fit(x, 1.0 * INDEX, event=INDEX >= 0)
    assert 0 < ours.history[1]["weights"][1] <= ours.history[0]["weights"][1] / 2
    assert_allclose(ours.column("coefficient"), 6.39898857613, 1e-8)


@pytest.mark.parametrize("errors", ["classical", "robust"])
def test_powers_of_a_year_fit_as_those_near_zero(errors):
    years = INDEX[:, None] % 17 - 8.0
    near, far = (fit((years + x) ** [1, 2, 3], DAYS, errors) for x in (0, 2012))
    for key in ("coefficient", "standard_error"):  # A shift keeps the leading term.
        assert_allclose(far.column(key)[-1], near.column(key)[-1], 1e-8)


def test_a_constant_column_has_no_estimate():
    ours = fit(np.c_[X[:, 0], np.full(len(X), 0.1)], site=SITE)
    assert ours.column("coefficient")[1] == 0
    assert np.isnan(ours.column("standard_error")).tolist() == [False, True]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"event": EVENT * 0}, "no row has had the event"),
        ({"event": EVENT * (1 - X[:, 1])}, "monotone in `arm=a`, so"),
        ({"event": EVENT * (1 - X[:, 3])}, "monotone in `arm=c`, so"),
        ({"x": np.c_[X[:, 0], DAYS]}, "monotone in `x1`, so"),
        ({"x": np.c_[X[:, 0], INDEX], "days": 1.0 * INDEX}, "monotone in `x1`, so"),
        ({"x": np.c_[X[:, 0], 0.1 * SITE]}, "constant within each: leave out `x1`$"),
        ({"x": np.c_[X[:, :2], X[:, 0] + SITE]}, "`x0` and `x2` are collinear"),
        ({"offset": 100 * DAYS}, "use `exposure`"),
        ({"errors": "clustered", "cluster": 0 * SITE, "site": 0}, "several rows or"),
    ],
)
def test_rows_that_determine_no_model_are_explained(options, message):
    with pytest.raises(FitError, match=message):
        fit(**{"site": SITE} | options)
