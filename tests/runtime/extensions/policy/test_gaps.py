"""A few gaps in an unfitted column stay hidden, and the study still ends in a table."""

import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.assembly.session import open_session
from diamond.runtime.failures import DataError
from diamond.runtime.tools.reports.study import (
    _describe_cohort,
    _describe_quartile_ranges,
)
from tests.helpers import papers
from tests.helpers.cohorts import Tables
from tests.helpers.islands import fp64 as fp64
from tests.helpers.studies import Consortium

pytestmark = pytest.mark.usefixtures("fp64")
MODEL = "linear { also = [describe(by = arm, quartiles = true, unfitted = [z])] }"
HIDDEN = "(missing or withheld)"


def open_passes(folder, z, model=MODEL, settings="categories = [arm]"):
    """Opens two equal sites, each with two arms of 20 rows that take turns."""
    tables, age = Tables(folder), np.arange(40) ** 2 % 43
    for name in ("t0.csv", "t1.csv"):
        tables.write(name, y=range(2, 42), arm="ab" * 20, age=age.tolist(), z=z)
    text = tables.write_scheme(f"{settings}; partition = files", model)
    scheme = load_text(text + "\npolicy { }")[0]
    return open_session(scheme, folder, engine=None).method.passes


def fit(passes):
    """Returns the tables, and the counts that the first site sends in any pass."""
    params, counts = passes.sums.init(0), set()
    while True:
        sent = [dict(passes._split(passes._sum_shard(params, i))) for i in (0, 1)]
        for key in ("describe_rows", "describe_quartiles_rows_below"):
            counts.update(sent[0][key].ravel())
        totals = {key: x + sent[1][key] for key, x in sent[0].items()}
        before, params = params, passes.sums.update(params, totals)
        if passes.sums.done(before, params):
            return passes.sums.tabulate_more(params), counts


def make_gaps(values, count):
    """Takes `count` values of the first arm away."""
    return [None if i < 2 * count and i % 2 == 0 else x for i, x in enumerate(values)]


def count_gaps(tables, level):
    return [x["rows"] for x in tables["description"] if x["level"] == level]


@pytest.mark.parametrize(("count", "shown"), [(1, 5), (4, 5), (17, 20)])
def test_a_small_count_grows_until_the_policy_allows_it(tmp_path, count, shown):
    z = make_gaps([float(i**2) for i in range(40)], count)
    tables, counts = fit(open_passes(tmp_path, z))
    assert count_gaps(tables, HIDDEN) == [2 * shown, 2 * shown, 0]
    assert not counts & {1, 2, 3, 4}
    most = 8 if shown == 5 else 16
    assert f"of `z`, at most {most} " in str(tables["notes"])
    assert HIDDEN in str(_describe_cohort(tables["description"], tables["quartiles"]))
    values = np.array(z * 2, float)
    groups = {None: values, "a": values[::2], "b": values[1::2]}
    for row in (x for x in tables["quartiles"] if x["column"] == "z"):
        exact = np.nanquantile(groups[row["group"]], row["quantile"])
        assert (row["at_least"] or -np.inf) <= exact <= (row["at_most"] or np.inf)
    if shown == 5:
        [mean] = (
            x["mean"]
            for x in tables["description"]
            if (x["column"], x["level"], x["group"]) == ("z", None, "a")
        )
        assert mean == pytest.approx(np.nanmean(groups["a"]), rel=0.03)


def test_enough_gaps_are_counted_exactly(tmp_path):
    tables, _ = fit(open_passes(tmp_path, make_gaps(range(40), 5)))
    assert count_gaps(tables, "(missing)") == [10, 10, 0]
    assert "withh" not in str(tables)


def test_a_group_whose_quartiles_are_withheld_still_has_its_table(tmp_path):
    z = np.c_[[1] * 5 + [2] * 5 + [3] * 9 + [97], range(20)].ravel().tolist()
    tables, _ = fit(open_passes(tmp_path, z))
    assert {x["group"] for x in tables["quartiles"] if x["column"] == "z"} == {
        None,
        "b",
    }
    assert "no quartiles of `z`" in str(tables["notes"])
    cohort = _describe_cohort(tables["description"], tables["quartiles"])
    assert "z, median (quartiles)" in str(cohort)
    assert "withhold" in str(_describe_quartile_ranges(tables["quartiles"]))


def test_a_category_gives_up_rows_of_a_common_level(tmp_path):
    z = make_gaps("x" * 30 + "y" * 10, 1)
    tables, counts = fit(open_passes(tmp_path, z, settings="categories = [arm, z]"))
    assert count_gaps(tables, HIDDEN) == [10, 10, 0]
    assert count_gaps(tables, "y") == [20, 10, 10] and not counts & {1, 2, 3, 4}


def test_other_sums_of_the_column_would_show_what_is_withheld(tmp_path):
    z = make_gaps(range(40), 2)
    with pytest.raises(DataError, match=r"rows without `z`.* `scale = standard`"):
        open_passes(tmp_path, z, settings="categories = [arm]; scale = standard")
    model, z = MODEL.replace("by = arm", "by = z"), make_gaps("xxyy" * 10, 2)
    with pytest.raises(DataError, match="rows without `z`"):
        open_passes(tmp_path, z, model, "categories = [arm, z]")


@pytest.mark.slow
def test_a_served_study_ends_in_a_report(tmp_path, monkeypatch):
    from diamond.runtime.tools.reports.run import report_run  # It needs matplotlib.

    cohort = papers.make_cohort()
    cohort["bmi"] = np.nan_to_num(cohort["bmi"], nan=26)
    cohort["bmi"][:3] = np.nan
    study = Consortium(tmp_path, papers.write_study(sites=3), monkeypatch)
    for site in range(3):
        papers.write_cohort(tmp_path / f"site{site}" / f"site{site}.csv", cohort, site)
    study.train(Policy(rows=5))
    assert f"bmi: {HIDDEN}" in str(report_run(study.run_dir).sections)
    for words in ("withholds further values", "crude", "weighted by its time"):
        assert words in study.shown[0]
