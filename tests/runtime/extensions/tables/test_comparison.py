"""Sites that mean other things are stopped, and those that merely differ are not."""

import json

import numpy as np
import pytest
from scipy.stats.mstats import winsorize

import diamond
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.load import load_text
from diamond.runtime.assembly.run import run_session
from diamond.runtime.assembly.session import open_session
from diamond.runtime.extensions.policy import describe_statistics
from diamond.runtime.extensions.tables.scans import (
    ColumnLayout,
    Profile,
    Scan,
    TableStats,
)
from diamond.runtime.extensions.tables.sites.comparison import compare_sites
from diamond.runtime.failures import DataError
from tests.helpers.cohorts import Tables
from tests.helpers.islands import fp64 as fp64
from tests.helpers.studies import Watcher

FILES = "partition = files\n"
X = np.random.default_rng(0).normal(5, 1, 60).round(3)
FOLD = "categories = [c]; fold = [among(column = c, values = [a, b], exclude = true)]"


@pytest.fixture
def tables(tmp_path):
    return Tables(tmp_path)


def make_scan(column):
    if isinstance(column, str):
        layout = ColumnLayout((), (), ("c",), "", False, False)
        return Scan(layout, TableStats(9, 9, categories=(column.split(),)))
    layout = ColumnLayout(("c",), (0,), (), "", False, False)
    return Scan(layout, TableStats(9, 9), profile=Profile({}, {"c": column}))


@pytest.mark.parametrize(
    ("columns", "stopped", "warns"),
    [
        (["yes no", "Y N"], [1], False),
        (["Y N ?", "yes no ?", "yes no"], [0], False),
        (["yes no", "Yes No"], [1], False),
        (["F M", "woman man", "F M", "woman man"], [1, 3], False),
        (["1 2 3", "low high"], [1], False),
        (["1 2", "1.0 2.0 3.0"], [1], False),
        (["0 1", "0 1", "1 2"], [2], False),
        (["0 1", "1 2", "0 1 2"], [], False),
        (["yes", "no"], [], True),
        (["east west", "east west icu"], [], True),
        (["w1 w2", "w3 w4"], [], True),
        (["yes no", "ja nein", "oui non"], [1, 2], False),
        (["yes no", "ja nein", "yes"], [1], False),
        (["0 1", "1 2", "-1 1"], [1, 2], False),
        (["cat dog", "ant bee", "dog elk", "elk ant"], [], True),
        ([(5000, 2300), (5, 2.3), (6, 2)], [0], False),
        ([(0, 1), (3, 1000)], [1], False),
        ([(13, 2), (135, 18)], [1], False),
        ([(26.15, 21), (2.774, 2.3)], [1], False),
        ([(37, 0.7), (98.9, 1.2)], [1], False),
        ([(75, 15), (165, 33)], [], True),
        ([(8, 4), (80, 7)], [], True),
        ([(1995, 1), (2020, 2)], [], True),
        ([(50, 10), (62, 14)], [], False),
    ],
)
def test_only_what_points_to_another_meaning_stops(columns, stopped, warns):
    log = []
    scans = dict(enumerate(map(make_scan, columns)))
    grave, _ = compare_sites(scans, None, log.append)
    assert ([each.site for each in grave], len(log) > 1) == (stopped, warns)


def test_a_regression_is_compared_as_far_as_the_policy_allows(tables):
    tables.write(x=[None] * 2 + [1e9, *X[3:]], z=X**2, y=X)
    tables.write("t1.csv", Z=[0] * 54 + [*X[:6]], X=[None] * 30 + [*X[30:]], y=X * 365)
    data = tables.open(FILES + "missing = drop", rows=5)
    [grave], _ = compare_sites(data.fingerprint.scans, None, tables.log.append)
    assert (grave.site, grave.column) == (1, "y")
    shown = " ".join(tables.log[-1].split())
    assert "rows 58 30" in shown
    x = winsorize(np.r_[1e9, X[3:]], (0.04, 0.04))  # two rows at each end
    assert f"x {x.mean():.4g} (sd {x.std():.2g}); some missing" in shown
    assert "50 % missing" in shown
    assert shown.partition(" means and sd")[0].endswith(
        ") -"
    )  # Too few rows of `Z` are not 0.
    told = "\n".join(describe_statistics(tables.scheme, data))
    assert "spread of 3 columns: `x`, `z`, `y`" in told
    assert "percentage of missing" in told


def test_a_new_run_stops_and_a_stored_one_goes_on(tables, fp64):
    def run(settings):
        scheme, _ = load_text(tables.write_scheme(FILES + settings))
        watcher = Watcher()
        run_session(open_session(scheme, tables.folder), tables.folder / "run", watcher)
        return watcher.count("warning: site 1 has `x`")

    tables.write(x=X, y=X[::-1])
    tables.write("t1.csv", x=X * 1000, y=X)
    with pytest.raises(DataError, match=r"site 1 has `x` as 5\d{3} .*\n.*may_differ"):
        run("")
    assert [run("may_differ = [x]"), run("")] == [0, 1]


def test_other_columns_are_told_in_words(tables):
    tables.write(x=X, y=[0, 1] * 30)
    tables.write("t1.csv", x=X, y=["yes", "no"] * 30)
    with pytest.raises(
        DataError, match="`y`, which is a target of named classes there"
    ):
        tables.open(FILES, "logistic { }")
    tables.write("t1.csv", y=[0, 1] * 30, x2=X, x=X)
    with pytest.raises(DataError, match="`x2`, which is a number there and absent at"):
        tables.open(FILES + 'inputs = ["x*"]', "logistic { }")


@pytest.mark.parametrize(("model", "count"), [("mlp { }", 2), ("logistic { }", 6)])
def test_rare_values_are_folded_and_stay_at_their_site(tables, model, count):
    settings = FILES + "batch = 40\n" * (count == 2)
    rare = [f"rare{i}" for i in range(count)]
    tables.write(x=X, c=["a", "b"] * 30, y=[0, 1] * 30)
    tables.write("t1.csv", x=X, c=rare + ["a"] * (60 - count), y=[0, 1] * 30)
    with pytest.raises(DataError, match="`fold`"):
        tables.open(settings + "categories = [c]", model, 5)
    data = tables.open(settings + FOLD, model, 5)
    assert "rare" not in json.dumps(data.fingerprint.scans)
    assert data.datasets[1].arrays["x"][:, 1:].sum(0).tolist() == [60 - count, 0, count]
    assert any("has no `b` in `c`" in line for line in tables.log)


def test_folds_that_are_refused(tables):
    for name in ("t0.csv", "t1.csv"):
        tables.write(name, x=X, c=["a", "b"] * 29 + ["r", "s"], y=X)
    with pytest.raises(DataError, match="fewer than 5"):  # Sums would show two rows.
        tables.open(FILES + FOLD, rows=5)
    with pytest.raises(DataError, match="`fold` names `x`"):
        tables.open(FOLD.replace("= c,", "= x,"))
    for setting in ("fold = [within(column = x, minimum = 1)]", "may_differ = [x]"):
        with pytest.raises(SchemeError):
            tables.open(setting)


def test_predictions_fold_as_training_did(tables, fp64):
    tables.write(c=["a", "b", "r", "s"] * 15, y=[1, 2, 6, 8] * 15)
    scheme, _ = load_text(tables.write_scheme(FOLD))
    run_session(open_session(scheme, tables.folder), tables.folder / "run", Watcher())
    tables.write("new.csv", c=["b", "r", "unseen"])
    [values] = diamond.predict(
        tables.folder / "run", tables.folder / "new.csv"
    ).values()
    np.testing.assert_allclose(values.ravel(), [2, 7, 7])
