"""What a paper needs beside its regression, against R on the pooled rows.

The numbers are those of R's `survival` 3.8 for `make_cohort`. The Cox model is
`Surv(days, died) ~ age + log(crp) + arm * age + stage + strata(site)`. Its weighted
form adds `offset(known)`, `weights = share` and `robust = TRUE`.
"""

import re

import numpy as np
import pytest
from numpy.testing import assert_allclose

import diamond
from diamond.dsl.vocabulary import (
    Cox,
    Describe,
    Interaction,
    Linear,
    Log,
    Logistic,
    Poisson,
    Policy,
    Powers,
)
from diamond.runtime.core.tasks.sums_contract import Columns
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics.models.quartiles import _pool
from diamond.runtime.federation.site.audit import summarize_audit
from tests.helpers.islands import fp64 as fp64
from tests.helpers.papers import STAGES, make_cohort, write_cohort, write_study
from tests.helpers.passes import train
from tests.helpers.regressions import make_rows
from tests.helpers.studies import Consortium
from tests.helpers.survival import fit_study, read_table

# By the number of sites and whether the rows are weighted, these are the statistics of
# `cox.zph` for two transforms, the crude ratios with the standard errors of their
# logarithms, and Wald's statistic of `stage`.
COX = {
    (1, False): {
        "log": "2.5175316 0.15086285 0.00021888845 0.25525182 32.934398 37.075525",
        "identity": "0.52954667 0.32296547 1.5368174 2.3868357 16.573747 22.035497",
        "crude": "1.031185786 1.282593004 0.7243982067 1.108673184 1.154679196",
        "se": "0.003897830751 0.03910328364 0.07567636212 0.09200929573 0.0938142627",
        "wald": "1.6047426244",
    },
    (1, True): {
        "log": "5.1154045 0.0027090283 0.032524953 0.62958399 50.944747 56.327408",
        "identity": "2.0029131 0.19054194 3.7519951 5.9838421 28.161553 37.028016",
        "crude": "1.03101582 1.28496216 0.7145440092 1.069664679 1.191293512",
        "se": "0.004645218809 0.04804625072 0.08658737841 0.1007595149 0.1029857159",
        "wald": "0.2239789863",
    },
    (3, False): {
        "log": "3.5495807 0.3792827 0.13442527 0.03359956 37.88149 42.762707",
        "identity": "1.1998379 0.71188862 0.66844887 1.471246 19.810788 25.225054",
        "crude": "1.033055244 1.311749288 0.6873405133 1.149192663 1.201584315",
        "se": "0.003956758322 0.03966229537 0.07647240628 0.09249565019 0.09414230417",
        "wald": "1.876936618",
    },
    (3, True): {
        "log": "6.4637454 0.052572054 0.18187358 0.044640464 58.650909 63.673035",
        "identity": "2.8363817 0.41775409 1.586334 3.2940685 33.814006 40.691863",
        "crude": "1.033446758 1.310999881 0.6685218251 1.123213282 1.244728855",
        "se": "0.004705116127 0.0460087081 0.08721041243 0.100114866 0.1036495317",
        "wald": "0.3720031269",
    },
}
# These are the quartiles of all rows, and then those of each arm.
QUARTILES = {
    "age": [56, 63, 70, 57, 62, 69, 56, 63, 70],
    "bmi": [23.2, 26, 28.8, 23.05, 26, 28.6, 23.4, 26.1, 29.1],
    "crp": [1.58, 3.17, 5.99, 1.39, 2.795, 5.7775, 1.885, 3.49, 6.1325],
    "days": [13, 26, 45, 12, 22, 39.25, 16, 30, 49.25],
}
COHORT = make_cohort()
DAYS, DIED = COHORT["days"], COHORT["died"]
X = np.c_[
    COHORT["age"],
    COHORT["crp"],
    COHORT["arm"][:, None] == ["a", "b"],
    COHORT["stage"][:, None] == STAGES,
]
LEVELS = {"arm": ("a", "b"), "stage": ("I", "II", "III")}
FEATURES = "age", "crp", "arm=a", "arm=b", "stage=I", "stage=II", "stage=III"
COLUMNS = Columns(FEATURES, "days", (), LEVELS, len(X))
TERMS = Log("crp"), Interaction(("arm", "age"))


def select(records, key):
    """Returns a table's column, without the reference levels."""
    return [row[key] for row in records if row.get("standard_error", 1)]


def assert_cox(read, sites, is_weighted, transform):
    expected = {
        k: np.array(x.split(), float) for k, x in COX[sites, is_weighted].items()
    }
    tests = read("proportionality")
    assert select(tests, "term") == [
        "age",
        "crp",
        "arm:age",
        "arm",
        "stage",
        "(all terms)",
    ]
    assert select(tests, "degrees_of_freedom") == [1, 1, 1, 1, 2, 6]
    assert_allclose(select(tests, "chi_squared"), expected[transform], 1e-6)
    assert_allclose(select(read("crude"), "hazard_ratio"), expected["crude"], 1e-8)
    assert_allclose(select(read("crude"), "standard_error"), expected["se"], 1e-8)
    assert_allclose(select(read("terms"), "chi_squared"), expected["wald"], 1e-8)


def assert_quartiles(records, *, are_exact):
    for name, exact in QUARTILES.items():
        own = [row for row in records if row["column"] == name]
        low, high = (np.array(select(own, key)) for key in ("at_least", "at_most"))
        assert (low - 1e-12 <= exact).all() and (exact <= high + 1e-12).all()
        assert_allclose(select(own, "value"), exact, 1e-12 if are_exact else 0.05)
        # In an arm, the pools of three sites move a bound by at most 25 of 380 ranks.
        margin, arms = 1e-12 if are_exact else 0.07, COHORT["arm"]
        groups = [COHORT[name][x] for x in (arms != "", arms == "a", arms == "b")]
        for bound, sign in ((low, -1), (high, 1)):
            shares = np.array([0.25, 0.5, 0.75]) + sign * margin
            limits = np.ravel([np.nanquantile(x, shares) for x in groups])
            assert (sign * (bound - limits) <= 1e-9).all()


@pytest.mark.parametrize("transform", ["log", "identity"])
@pytest.mark.parametrize(("sites", "is_weighted"), COX)
def test_the_tests_and_crude_ratios_of_cox(sites, is_weighted, transform):
    errors = "robust" if is_weighted else "classical"
    term = Cox(errors, TERMS, crude=True, proportionality=transform)
    more = (
        {"weights": COHORT["share"], "offset": COHORT["known"]} if is_weighted else {}
    )
    site = COHORT["site"] % sites
    fit = fit_study(term, X, DAYS, event=DIED, site=site, columns=COLUMNS, **more)
    assert_cox(lambda name: read_table(fit, name), sites, is_weighted, transform)


def test_nearly_collinear_columns_keep_their_test():
    term = Cox(terms=(Powers("age", 3, center=-1950),), proportionality="identity")
    fit = fit_study(term, X, DAYS, event=DIED, columns=COLUMNS)
    expected = [2.5377303511, 1.0435804822, 1.7321830219, 14.091233079, 18.657428136]
    assert_allclose(
        select(read_table(fit, "proportionality"), "chi_squared"), expected, 1e-6
    )


def test_times_that_allow_no_test():
    term, options = Cox(proportionality="log"), {"event": DIED, "columns": COLUMNS}
    with pytest.raises(FitError, match="time 0 has no logarithm"):
        fit_study(term, X, DAYS - 1, **options)
    tests = read_table(fit_study(term, X, 9.0 - 2 * DIED, **options), "proportionality")
    assert select(tests, "p_value") == [None] * 5


@pytest.mark.parametrize(
    ("kind", "crude", "test"),
    [
        (
            Logistic,
            "0.04252525125 0.05139685661 -0.4385730974 0.2490360872 0.06923614197",
            {"chi_squared": 2.7575536727},
        ),
        (
            Poisson,
            "0.009308538833 0.007962635758 -0.1011689099 0.06739555349 0.04222413596",
            {"chi_squared": 0.41390030343},
        ),
        (
            Linear,
            "0.007264253252 0.007383440098 -0.08314529542 0.05499372454 0.03900024132",
            {"F": 1.2295311185 / 2},
        ),
    ],
)
def test_the_other_regressions_of_died_with_an_offset(kind, crude, test):
    columns = COLUMNS._replace(classes=("0", "1") * (kind is Logistic))
    y = DIED if kind is Logistic else 1.0 * DIED
    options = {"site": COHORT["site"], "offset": COHORT["known"], "columns": columns}
    fit = fit_study(kind(crude=True), X, y, **options)
    found = select(read_table(fit, "crude"), "coefficient")
    assert_allclose(found, np.array(crude.split(), float), 1e-8)
    [row] = read_table(fit, "terms")
    assert {key: row[key] for key in test} == pytest.approx(test, 1e-7)


@pytest.mark.parametrize("kind", [Cox, Linear])
def test_a_constant_column_has_no_crude_estimate(kind):
    x = np.c_[X[:, 0], np.full(len(X), 3.0)]
    fit = fit_study(kind(crude=True), x, DAYS, event=DIED)
    age, constant = read_table(fit, "crude")
    assert_allclose(age["coefficient"], fit.column("coefficient")[-2])
    assert constant["standard_error"] is None


def describe(x=None, **options):
    x = np.c_[COHORT["bmi"], X] if x is None else x
    columns = COLUMNS._replace(features=("bmi", *FEATURES))
    term = Describe("arm", quartiles=True, unfitted=("bmi",))
    return fit_study(term, x, DAYS, site=COHORT["site"], columns=columns, **options)


@pytest.mark.parametrize("min_rows", [1, 5])
def test_quartiles_are_exact_or_in_their_range(min_rows):
    records = read_table(describe(min_rows=min_rows), "quartiles")
    assert_quartiles(records, are_exact=min_rows == 1)


def test_quartiles_need_no_unit_and_mind_no_outlier():
    values = np.random.default_rng(0).standard_cauchy(len(X)) ** 9 * (DAYS > 20)
    records = read_table(describe(np.c_[values, X]), "quartiles")[:3]
    assert_allclose(select(records, "at_most"), np.quantile(values, [0.25, 0.5, 0.75]))


def test_a_search_under_a_policy_shows_no_few_rows():
    values = np.random.default_rng(0).normal(size=40)
    fit = fit_study(Describe(quartiles=True), values[:, None], values, min_rows=5)
    rows = make_rows(values[:, None], values, np.ones(40), 5)
    sent = [
        fit.model.statistics(x, rows)["quartiles_rows_below"] for x in fit.history[:-1]
    ]
    assert np.diff(np.unique(sent)).min() == 5
    found = [
        x[key] for x in read_table(fit, "quartiles") for key in ("at_least", "at_most")
    ]
    assert len({*found}) > 2 and not {*found} & {*values}


def search(*sites):
    """Returns the fit of the quartiles of these sites' values, under `rows = 5`."""
    values = np.concatenate(sites) * 1.0
    site = np.repeat(np.arange(len(sites)), [*map(len, sites)])
    term = Describe(quartiles=True)
    return fit_study(term, values[:, None], values, site=site, min_rows=5)


def test_a_site_withholds_the_pools_that_would_leave_one_row_of_its_sum():
    values = [1] * 5 + [2] * 5 + [3] * 9 + [97]
    fit, x = search(values), np.array(values, float)
    rows = make_rows(x[:, None], x, np.ones(20), 5)
    for params in fit.history[:-1]:
        assert not fit.model.statistics(params, rows)["quartiles_rows_below"].any()
    assert "no quartiles of `x0`" in read_table(fit, "notes")
    others = np.arange(200) / 7
    exact = np.quantile(np.r_[values, others], [0.25, 0.5, 0.75])
    records = read_table(search(values, others), "quartiles")[:3]
    assert (select(records, "at_least") <= exact).all()
    assert (exact <= select(records, "at_most")).all()


def test_the_sum_minus_the_pools_rests_on_all_rare_values():
    def subtract(values):
        return round(sum(values) - _pool(np.array(values), 5)[0].sum(), 9)

    common = [20] * 5 + [30] * 9 + [97]
    assert subtract([1, 2, 4, 7, 12.0, *common]) != subtract(
        [1, 2, 4, 8, 12.0, *common]
    )


def test_values_that_enough_rows_share_keep_their_quartiles():
    records = read_table(search([0] * 42 + [1] * 31 + [2] * 44), "quartiles")[:3]
    assert select(records, "at_least") == select(records, "at_most") == [0, 1, 2]


def test_a_column_with_gaps_is_described_by_its_other_rows():
    records = read_table(describe(), "description")
    known, missing = (x for x in records if (x["column"], x["group"]) == ("bmi", "b"))
    bmi = COHORT["bmi"][COHORT["arm"] == "b"]
    assert (missing["level"], missing["rows"]) == ("(missing)", np.isnan(bmi).sum())
    assert known["rows"] + missing["rows"] == len(bmi)
    assert_allclose(known["mean"], np.nanmean(bmi))
    assert_allclose(known["standard_deviation"], np.nanstd(bmi, ddof=1))


def assert_paper(run, sites, *, are_exact):
    assert_cox(lambda name: diamond.tabulate(run, name), sites, False, "log")
    assert_quartiles(diamond.tabulate(run, "quartiles"), are_exact=are_exact)
    for name, exact in (("medians", [25, 34]), ("follow_up", [85, 87, 81])):
        for row, value in zip(diamond.tabulate(run, name), exact, strict=True):
            low, high = row["at_least"], row["at_most"] or np.inf
            assert low == value == high if are_exact else low <= value <= high
    smokes = COHORT["smokes"].tolist()
    cells = [x for x in diamond.tabulate(run, "description") if x["group"] is None]
    no, _, missing = (x for x in cells if x["column"] == "smokes")
    assert missing["rows"] == smokes.count(None)
    assert_allclose(no["share"], smokes.count("n") / (len(X) - missing["rows"]))


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize("missing", ["refuse", "drop"])
def test_a_run_at_one_site(tmp_path, missing):
    write_cohort(tmp_path / "site0.csv", COHORT)
    train(tmp_path, write_study(settings=f"missing = {missing}"))
    assert_paper(tmp_path / "run", 1, are_exact=True)


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
def test_an_unfitted_column_changes_no_prediction_and_no_metric(tmp_path):
    write_cohort(tmp_path / "site0.csv", COHORT)
    write_cohort(tmp_path / "new.csv", {k: COHORT[k] for k in ("age", "crp", *LEVELS)})
    settings = "target = died; scale = standard; held_out = 0.2; missing = drop"
    also = "also = [describe(by = smokes, unfitted = [bmi, smokes])]"
    found = []
    for name, text in (("plain", ""), ("described", also)):
        model = f"logistic {{ crude = true; {text} }}"
        result = train(tmp_path, write_study(model, settings), name)
        crude = select(diamond.tabulate(tmp_path / name, "crude"), "odds_ratio")
        predicted = diamond.predict(tmp_path / name, tmp_path / "new.csv")
        found.append(
            [result.metrics["loss"], *crude, *np.ravel(predicted["probabilities"])]
        )
    assert_allclose(*found, 1e-9)
    groups = select(diamond.tabulate(tmp_path / "described", "description"), "group")
    assert groups[:4] == [None, "n", "y", "(missing)"]


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize(("rows", "is_masked"), [(1, False), (5, True)])
def test_a_served_run_at_three_sites(tmp_path, monkeypatch, rows, is_masked):
    replicas = "centralization = allreduce(masked = true)" * is_masked
    study = Consortium(tmp_path, write_study(sites=3, replicas=replicas), monkeypatch)
    for site in range(3):
        write_cohort(tmp_path / f"site{site}" / f"site{site}.csv", COHORT, site)
    result = study.train(Policy(rows=rows))
    assert_paper(study.run_dir, 3, are_exact=rows == 1)
    assert sum("asks this site to train" in text for text in study.shown) == 3
    for words in (
        "`trend_hessians`",
        "`crude_regressions`",
        "near each quartile",
        "missing values of 2 columns",
    ):
        assert words in study.shown[0]
    sent = summarize_audit(study.site_dir(0))["sent"].values()
    num_sums = int(re.search(r"([\d,]+) sums over", study.shown[0])[1].replace(",", ""))
    assert sum(kind["bytes"] for kind in sent) > result.steps * 8 * num_sums


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize("sites", [1, 3])
def test_a_run_with_weights_and_an_offset(tmp_path, monkeypatch, sites):
    model = """cox {
      terms = [log(column = crp), interaction(columns = [arm, age])]
      crude = true; proportionality = identity; errors = robust
    }"""
    text, run = (
        write_study(model, "weight = share; offset = known", sites),
        tmp_path / "run",
    )
    if sites == 1:
        write_cohort(tmp_path / "site0.csv", COHORT)
        train(tmp_path, text)
    else:
        study = Consortium(tmp_path, text, monkeypatch)
        for site in range(sites):
            write_cohort(tmp_path / f"site{site}" / f"site{site}.csv", COHORT, site)
        study.train(Policy(rows=5))
        run = study.run_dir
    assert_cox(lambda name: diamond.tabulate(run, name), sites, True, "identity")
