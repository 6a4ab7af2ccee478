"""The regressions against statsmodels, on the pooled rows of its bundled data."""

import functools

import numpy as np
import pytest
from numpy.testing import assert_allclose

from diamond.dsl.vocabulary.sums import Linear, Logistic, Poisson
from tests.helpers.regressions import study

pytestmark = pytest.mark.slow  # Importing statsmodels takes seconds.
SITES = pytest.mark.parametrize("sites", [1, 4])
WEIGHTS = pytest.mark.parametrize("has_weights", [False, True])
DATA = {Linear: "stackloss", Logistic: "spector", Poisson: "cpunish"}


@pytest.fixture(scope="module")
def sm():
    import statsmodels.api

    return statsmodels.api


@functools.cache
def load(name, kind, has_weights=False):
    from statsmodels import datasets

    data = getattr(datasets, name).load_pandas()
    x, y = np.asarray(data.exog, float), np.asarray(data.endog, float)
    weights = 1.0 + has_weights * (np.arange(len(y)) % 3)
    if kind is Logistic:
        y = (y > 0 if name == "fair" else y).astype(int)
    return x, y, weights


def judge(sm, term, x, y, weights, offset=None, **options):
    design = np.c_[np.ones((len(x), int(term.intercept))), x]
    if isinstance(term, Linear):
        y = y if offset is None else y - offset
        return sm.WLS(y, design, weights).fit(use_t=True, **options)
    family = sm.families.Poisson if isinstance(term, Poisson) else sm.families.Binomial
    model = sm.GLM(y, design, family(), offset, var_weights=weights)
    return model.fit(model.fit().params, **options)


def assert_agrees(ours, theirs, factor=1.0):
    assert_allclose(ours.column("coefficient"), theirs.params, rtol=1e-8)
    assert_allclose(ours.column("standard_error"), theirs.bse * factor, rtol=1e-6)


@SITES
@WEIGHTS
@pytest.mark.parametrize(
    ("kind", "name"),
    [*DATA.items(), (Linear, "longley"), (Logistic, "fair"), (Poisson, "strikes")],
)
def test_the_table_agrees(sm, kind, name, has_weights, sites):
    data = load(name, kind, has_weights)
    ours, theirs = study(kind(), *data, sites=sites), judge(sm, kind(), *data)
    assert_agrees(ours, theirs)
    bounds = np.c_[ours.column("lower"), ours.column("upper")]
    assert_allclose(bounds, theirs.conf_int(), rtol=1e-4)
    assert_allclose(ours.column("p_value"), theirs.pvalues, atol=1e-6)
    covariance = [row["covariance"] for row in ours.more("covariance")]
    assert_allclose(covariance, theirs.cov_params().ravel(), rtol=1e-4)
    if ratio := {Logistic: "odds_ratio", Poisson: "rate_ratio"}.get(kind):
        assert_allclose(ours.column(ratio), np.exp(theirs.params))
        assert_allclose(ours.column("ratio_upper"), np.exp(bounds[:, 1]))


@pytest.mark.parametrize("has_offset", [False, True])
@pytest.mark.parametrize(("intercept", "width"), [(True, 3), (False, 3), (True, 0)])
@pytest.mark.parametrize("kind", DATA)
def test_offsets_intercepts_and_the_fit(sm, kind, intercept, width, has_offset):
    term, (x, y, weights) = kind(intercept=intercept), load(DATA[kind], kind, True)
    offset = has_offset * (2 + np.sin(np.arange(len(y))))
    roles = {"offset": offset} if has_offset else {}
    ours = study(term, x[:, :width], y, weights, sites=4, roles=roles)
    theirs = judge(sm, term, x[:, :width], y, weights, offset)
    assert_agrees(ours, theirs)
    if kind is Linear:
        expected = {
            "deviance": theirs.ssr,
            "r_squared": theirs.rsquared,
            "adjusted_r_squared": theirs.rsquared_adj,
            "aic": theirs.aic + 2,  # R also counts the variance.
        }
    else:
        null = theirs.family.deviance(y, theirs.family.fitted(offset), weights)
        if intercept:
            null = judge(sm, term, x[:, :0], y, weights, offset).deviance
        if intercept and has_offset and kind is Logistic:  # It would take a fit.
            null = None
        expected = {"deviance": theirs.deviance, "null_deviance": null}
        expected |= {"aic": theirs.aic, "log_likelihood": theirs.llf}
    for name, value in expected.items():
        close = None if value is None else pytest.approx(value, 1e-9, 1e-12)
        assert ours.measures[name] == close


def test_the_errors_of_a_plain_logistic_are_those_at_the_solution(sm):
    random = np.random.default_rng(62)
    x = random.lognormal(0, 2, (60, 3))
    data = x, 1 * (x @ [0.1, -0.1, 0] > random.logistic(size=60)), np.ones(60)
    assert_agrees(study(Logistic(), *data), judge(sm, Logistic(), *data))


@pytest.mark.parametrize("weights", [(1.0, 1.0), (0.5, 1.5)])
def test_the_likelihood_of_least_squares_with_a_mean_weight_of_1(sm, weights):
    data = *load("longley", Linear)[:2], np.tile(weights, 8)
    ours = study(Linear(), *data).measures["log_likelihood"]
    assert ours == pytest.approx(judge(sm, Linear(), *data).llf, 1e-9)


@SITES
@WEIGHTS
@pytest.mark.parametrize("errors", ["robust", "clustered"])
@pytest.mark.parametrize("kind", DATA)
@pytest.mark.filterwarnings("ignore:cov_type not fully supported")
def test_sandwiches_agree(sm, kind, errors, has_weights, sites):
    term, data = kind(errors=errors), load(DATA[kind], kind, has_weights)
    count, width = data[0].shape
    groups = np.arange(count) % (9 if errors == "clustered" else count)
    roles = {"cluster": groups} if errors == "clustered" else {}
    ours = study(term, *data, sites=sites, roles=roles)
    theirs = judge(sm, term, *data, cov_type="cluster", cov_kwds={"groups": groups})
    # statsmodels applies the factor of least squares to all families.
    factor = 1 if kind is Linear else np.sqrt((count - width - 1) / (count - 1))
    assert_agrees(ours, theirs, factor)
    assert ("several sites" in ours.notes) == bool(roles)
    if kind is Linear:
        theirs = theirs if roles else judge(sm, term, *data, cov_type="HC1")
        assert_allclose(ours.column("p_value"), theirs.pvalues, rtol=1e-6)


@SITES
@pytest.mark.parametrize("errors", ["classical", "robust"])
def test_a_baseline_gives_odds_ratios(sm, errors, sites):
    x, y, _ = load("anes96", Logistic)
    ours = study(Logistic(baseline=6, errors=errors), x, y, sites=sites)
    options = {"cov_type": "HC0"} if errors == "robust" else {}
    theirs = sm.MNLogit((y + 1) % 7, sm.add_constant(x)).fit(disp=0, **options)
    expected = theirs.bse.T.ravel() * np.sqrt(944 / 943 if options else 1)
    assert_allclose(np.log(ours.column("odds_ratio")), theirs.params.T.ravel(), 1e-8)
    assert_allclose(ours.column("standard_error"), expected, 1e-6)
    assert set(ours.column("class")) == set(range(6))
    diagonal = [row for row in ours.more("covariance") if row["row"] == row["column"]]
    assert_allclose([row["covariance"] for row in diagonal], expected**2, 1e-6)
    assert diagonal[7]["row"] == "1: x0"


def test_several_classes_have_no_odds_ratio_without_a_baseline():
    ours = study(Logistic(), *load("anes96", Logistic))
    assert "odds_ratio" not in ours.model.tabulate(ours.params)[0]
    assert "`baseline`" in ours.notes


def test_an_older_run_shows_only_what_it_stored():
    ours = study(Linear(), *load("stackloss", Linear))
    gained = dict(list(ours.model.init(0).items())[9:])
    older = ours._replace(params=ours.params | gained)
    assert_allclose(older.column("standard_error"), ours.column("standard_error"))
    assert np.isnan(older.column("p_value")).all()
    assert list(older.model.tabulate_more(older.params)) == ["notes", "references"]


def test_a_run_that_was_cut_short_passes_no_errors_off_as_robust():
    ours = study(Poisson(errors="robust"), *load("cpunish", Poisson))
    short = ours._replace(params=ours.history[-2])
    assert np.isnan(short.column("standard_error")).all()
    assert "no figure is final" in short.notes
