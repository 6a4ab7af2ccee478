"""The order of levels and of columns, and which columns are inputs."""

import numpy as np
import pytest

from diamond.dsl.vocabulary import Linear, Table
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.rules import Rules
from diamond.runtime.extensions.tables.scans import check_scan
from diamond.runtime.failures import DataError
from tests.helpers.cohorts import Tables, make_factor

LOGISTIC = "logistic { }"


@pytest.fixture
def tables(tmp_path):
    return Tables(tmp_path)


@pytest.mark.parametrize(
    ("stated", "order"),
    [("", "-1 2.5 5 10"), ("", "no Yes"), ("", "2 10 other"), ("10, b", "10 b 5 a")],
)
def test_levels_have_a_stated_or_natural_order(tables, stated, order):
    names = tuple(order.split())
    tables.write(y=range(len(names)), c=names)
    levels = f"; levels = [order(column = c, values = [{stated}])]" * bool(stated)
    assert tables.describe("categories = [c]" + levels).categories["c"] == names
    x = tables.open("categories = [c]" + levels).arrays["x"]
    np.testing.assert_array_equal(x, np.eye(len(names)))
    assert tables.describe(
        "categories = [c]", rules=Rules(lacks_cohorts=True)
    ).categories["c"] == (*sorted(names),)


@pytest.mark.parametrize(
    ("targets", "setting"),
    [
        (["control", "case"], "event_class = case"),
        ([2, 1], "event_class = 1"),
        ([True, False], "event_class = false"),
        ([2, -1, 1], "levels = [order(column = y, values = [2])]"),
        (make_factor("ba", "ba"), ""),
    ],
)
def test_classes_are_numbered_in_their_order(tables, targets, setting):
    tables.write("t0.parquet", y=targets, x=range(len(targets)))
    assert tables.open(setting, LOGISTIC).arrays["y"].tolist() == [*range(len(targets))]


def test_orders_that_cannot_hold_are_refused(tables):
    tables.write(y="abc", x=range(3))
    with pytest.raises(DataError, match="needs two classes"):
        tables.open("event_class = a", LOGISTIC)
    with pytest.raises(DataError, match="neither a category"):
        tables.open("levels = [order(column = x, values = [1])]", LOGISTIC)


def test_sites_merge_the_orders_that_their_files_declare(tables):
    settings = "partition = files; categories = [c]"
    tables.write("t0.parquet", y=[1, 2], c=make_factor("am", "zmua"))
    tables.write("t1.parquet", y=[1, 2], c=make_factor("az", "zmua"))
    assert tables.describe(settings).categories["c"] == tuple("zma")
    tables.write("t1.parquet", y=[1, 2], c=make_factor("am", "am"))
    with pytest.raises(DataError, match="different orders"):
        tables.open(settings)
    settings += "; levels = [order(column = c, values = [m])]"
    assert tables.describe(settings).categories["c"] == tuple("ma")


@pytest.mark.parametrize(
    "remarks", [[], [["a"], []], [[], [["c", {"a": None}]]], [[], [[1, {}]]]]
)
def test_the_remarks_of_another_site_are_checked(remarks):
    scan = [[], [], [], "y", False, False], [9, 8, [], [], [], [], [], 0.0]
    check_scan([*scan, [[0], [["c", {"a": 0}]]]])
    with pytest.raises(ValueError, match="Expected"):
        check_scan([*scan, remarks])


@pytest.mark.parametrize(("model", "batch"), [(LOGISTIC, ""), ("mlp { }", "batch = 2")])
def test_a_site_may_have_its_columns_in_another_order_and_case(tables, model, batch):
    columns = {
        "a": [1, 3],
        "v": [[0, 8], [4, 2]],
        "c1": [*"pq"],
        "c2": [*"sr"],
        "y": [0, 1],
    }
    tables.write("t0.parquet", **columns)
    tables.write("t1.parquet", **{k.upper(): columns[k] for k in reversed(columns)})
    settings = f'partition = files; categories = ["c*"]; scale = standard\n{batch}'
    for site in tables.open(settings, model).datasets.values():
        assert site.arrays["x"][0].tolist() == [-1, -1, 1, 1, 0, 0, 1]


def test_an_empty_list_of_inputs_means_none(tables):
    tables.write(y=[0, 1], x=[1, 2], c=[3, 4])
    assert tables.describe("inputs = []; categories = [c]").features == ("c=3", "c=4")
    config = Table("t0.csv", "y", batch=2, inputs=(), held_out=0)
    assert open_data(config, ReadOptions(tables.folder, model=Linear())).arrays[
        "x"
    ].shape == (2, 0)
    assert tables.describe("inputs = []; batch = 2", "mlp { }").features == ("x", "c")
    assert [warning.code for warning in tables.warnings] == ["D181"]
