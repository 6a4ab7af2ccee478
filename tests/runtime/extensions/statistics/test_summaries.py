"""`kaplan_meier`, `describe` and `also`."""

import itertools

import numpy as np
import pytest
from numpy.testing import assert_allclose

import diamond
from diamond.dsl.vocabulary import Cox, Describe, KaplanMeier, Powers
from diamond.runtime.core.tasks.sums_contract import Sums
from diamond.runtime.core.training.evaluation.bins import pool_counts
from diamond.runtime.extensions.statistics import passes
from diamond.runtime.extensions.statistics.joined import join_sums
from diamond.runtime.failures import DataError
from tests.helpers.regressions import make_rows
from tests.helpers.survival import TRIAL, fit_study, make_trial, read_table

X, DAYS, EVENT = make_trial()
ARM, SITE = X[:, 1:].argmax(1), np.arange(len(X)) % 2
CURVES = KaplanMeier(every=1, until=30, by="arm")


def fit(term, x=X, y=DAYS, **options):
    options = {"event": EVENT, "columns": TRIAL, "site": SITE} | options
    return fit_study(term, x, y, **options)


def read_curve(result, key, group="b"):
    records = read_table(result, "survival")
    return np.array([row[key] for row in records if row["group"] == group], float)


def test_pooled_counts_are_large_and_near():
    for counts in map(np.array, itertools.product([0, 1, 2, 7], repeat=5)):
        if 0 < counts.sum() < 4:
            with pytest.raises(DataError, match="fewer than 4 rows"):
                pool_counts(counts, 4)
            continue
        pooled = pool_counts(counts, 4)
        assert pooled.sum() == counts.sum()
        assert (pooled[pooled != 0] >= 4).all()
        assert abs(np.cumsum(pooled - counts)).max() < 4
        assert {1, 2} & {*counts} or (pooled == counts).all()


@pytest.mark.parametrize("min_rows", [4, 5])
def test_pooling_moves_rows_both_ways_alike(min_rows):
    counts = np.random.default_rng(0).poisson(0.3, 5000)
    assert abs(np.cumsum(pool_counts(counts, min_rows) - counts).mean()) < 0.15


def test_curves_and_their_test_equal_statsmodels():
    from statsmodels.duration.survfunc import SurvfuncRight, survdiff

    ours = fit(KaplanMeier(every=0.1, until=3, by="arm"), y=DAYS / 10)
    theirs = SurvfuncRight(DAYS[ARM == 1], EVENT[ARM == 1])
    days = theirs.surv_times[theirs.surv_times <= 30].astype(int)
    lower = theirs.surv_prob / np.exp(1.959964 * theirs.surv_prob_se / theirs.surv_prob)
    expected = {"survival": theirs.surv_prob, "at_risk": theirs.n_risk, "lower": lower}
    for key, values in expected.items():
        assert_allclose(read_curve(ours, key)[days], values[: len(days)])
    assert ours.column("median")[1] == theirs.quantile(0.5) / 10
    test = read_table(ours, "log_rank")
    expected = survdiff(DAYS, EVENT, ARM, strata=SITE)
    assert_allclose([test["chi_squared"], test["p_value"]], expected)
    assert "life table" not in read_table(ours, "notes")


def test_times_between_the_grid_make_a_life_table():
    days, event = np.array([1.0, 2, 5, 7]), np.array([1, 0, 0, 1])
    ours = fit(KaplanMeier(every=5, until=50), X[:4], days, event=event, site=0)
    assert read_curve(ours, "at_risk", None).tolist() == [4, 2, 0]
    assert_allclose(read_curve(ours, "survival", None), [1, 1 - 1 / 3.5, 0])
    assert "life table" in read_table(ours, "notes")


def test_a_policy_coarsens_the_curves_but_not_the_test():
    exact, ours = fit(CURVES, site=0), fit(CURVES, site=0, min_rows=5)
    assert np.unique(ours.params["counts"])[1] == 5
    assert_allclose(*(read_curve(x, "survival") for x in (ours, exact)), atol=0.06)
    assert read_table(ours, "log_rank") == read_table(exact, "log_rank")
    assert "off by up to 4" in read_table(ours, "notes")
    assert "coarsened" not in read_table(exact, "notes")


def test_pooling_takes_no_curve_to_zero():
    days = np.arange(30.0)
    event = (days > 3) & (days < 29)
    ours = fit(KaplanMeier(1, 40), X[:30], days, event=event, site=0, min_rows=5)
    assert_allclose(read_curve(ours, "survival", None)[-1], 0.2)


def test_groups_that_share_no_site_have_no_test():
    ours = fit(CURVES, site=ARM)
    assert not read_table(ours, "log_rank")
    assert "no log-rank test" in read_table(ours, "notes")


def index_cells(result):
    records = read_table(result, "description")
    return {(row["column"], row["level"], row["group"]): row for row in records}


def test_a_description_is_in_the_columns_own_units():
    columns = TRIAL._replace(shifts=(1e8, 0, 0, 0), scales=(3, 1, 1, 1))
    cells = index_cells(fit(Describe(by="ARM"), columns=columns))
    for group, own in ((None, ARM >= 0), ("c", ARM == 2)):
        age = cells["age", None, group]
        assert_allclose(age["mean"] - 1e8, 3 * X[own, 0].mean(), atol=1e-6)
        assert_allclose(age["standard_deviation"], 3 * X[own, 0].std(ddof=1))
        assert_allclose(cells["days", None, group]["mean"], DAYS[own].mean())
        assert_allclose(cells[None, None, group]["share"], own.mean())
        assert cells["events", "", group]["rows"] == EVENT[own].sum()


def test_a_description_by_class_says_that_it_is_weighted():
    columns = TRIAL._replace(target="died", classes=("no", "yes"))
    ours = fit(Describe(by="died"), y=1 * EVENT, weights=DAYS, columns=columns)
    cell = index_cells(ours)["arm", "b", "yes"]
    assert cell["rows"] == np.count_nonzero(DAYS * EVENT * X[:, 2])
    assert_allclose(cell["share"], np.average(X[:, 2], weights=DAYS * EVENT))
    assert "are weighted" in read_table(ours, "notes")


def test_by_must_have_levels():
    with pytest.raises(
        ValueError, match="`age`, but the columns with levels are `arm`"
    ):
        fit(Describe(by="age"))


def test_also_changes_no_part():
    terms = (Powers("age"),)
    joined = fit(Cox(terms=terms, also=(Describe(), CURVES)))
    parts = {"fit": Cox(terms=terms), "description": Describe(), "survival": CURVES}
    for name, term in parts.items():
        assert read_table(joined, name) == read_table(alone := fit(term), name)
        assert read_table(alone, "notes") in read_table(joined, "notes")


def test_a_part_sees_no_sample_and_rests_once_it_is_done():
    def count_to(limit, seen):
        return Sums(
            lambda seed: {"n": np.zeros(())},
            lambda params, rows: seen.append(rows) or {"n": np.ones(())},
            lambda params, totals: {"n": params["n"] + totals["n"]},
            lambda _, params: params["n"] == limit,
        )

    main = count_to(5, [])._replace(is_rough=lambda params: params["n"] < 2)
    other = count_to(1, seen := [])._replace(needs_whole_site=lambda params: True)
    joined = join_sums(main, "other", other)
    joined.statistics(params := joined.init(0), "shapes")
    for index in range(5):
        assert joined.needs_whole_site(params) == (index == 2)
        params = joined.update(params, joined.statistics(params, index))
        assert joined.done(params, params) == (index == 4)
    assert seen == ["shapes", 2]


@pytest.mark.slow
@pytest.mark.parametrize("devices", [1, 4])
def test_a_run_does_not_depend_on_chunks_or_devices(devices, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(passes, "CHUNK_VALUES", 1)
    x, days, event = make_trial(1500)
    rows = np.c_[x[:, 0], x[:, 1:].argmax(1), days, event]
    header = {"header": "age,arm,days,died", "comments": ""}
    for index, part in enumerate(np.split(rows, 3)):
        np.savetxt(tmp_path / f"{index}.csv", part, "%.17g", ",", **header)
    model = Cox(errors="robust", also=(Describe(by="arm"), CURVES))
    settings = {"event": "died", "categories": ("arm",), "held_out": 0.0}
    scheme = diamond.Scheme(
        "trial",
        model=model,
        data=diamond.Table("*.csv", "days", **settings),
        mesh=(diamond.Axis("device", devices),),
        replicas=(diamond.Replicas("device"),),
    )
    diamond.run(scheme, tmp_path / "run")
    expected = fit(model, x, days, event=event, site=0)
    for key in ("coefficient", "standard_error"):
        values = [row[key] for row in diamond.tabulate(tmp_path / "run")]
        assert_allclose(np.array(values, float), expected.column(key), 1e-10)
    for name, key in (("log_rank", "value"), ("description", "rows")):
        ours = diamond.tabulate(tmp_path / "run", name)
        theirs = expected.model.tabulate_more(expected.params)[name]
        assert_allclose(*([row[key] for row in each] for each in (ours, theirs)))


def test_the_loss_is_still_sent_while_only_a_summary_goes_on():
    x, days, event = make_trial()
    ours = fit(Cox(also=(Describe(),)), x, days, event=event, site=0)
    rows = make_rows(x, days, np.ones(len(x)), event=1.0 * event)
    loss = ours.model.statistics(ours.params, rows)["loss"]
    assert_allclose(-loss, read_table(ours, "fit")["log_likelihood"])


def test_intervals_allow_for_the_rows_that_a_policy_moves():
    exact, pooled = fit(CURVES), fit(CURVES, min_rows=5)
    for group in "abc":
        lower, upper = (read_curve(pooled, key, group) for key in ("lower", "upper"))
        survival = read_curve(exact, "survival", group)[: len(lower)]
        assert ((lower <= survival) & (survival <= upper)).all()


def test_the_groups_are_not_described_by_their_own_column():
    table = read_table(fit(Describe(by="arm")), "description")
    assert {row["column"] for row in table} == {None, "age", "days", "events"}
