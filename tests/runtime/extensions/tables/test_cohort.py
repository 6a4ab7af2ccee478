"""The rows, roles and flow of a study's table."""

import datetime

import numpy as np
import pytest

from diamond import SchemeError
from diamond.runtime.core.data.rules import Rules
from diamond.runtime.core.data.sites.flow import check_flow
from diamond.runtime.extensions.tables import open as table_open
from diamond.runtime.extensions.tables.files import slabs
from diamond.runtime.failures import DataError
from tests.helpers.cohorts import Tables

LOGISTIC, COX, POISSON, MLP = "logistic { }", "cox { }", "poisson { }", "mlp { }"
CLUSTERED = "linear { errors = clustered }"
N = np.arange(60)


@pytest.fixture
def tables(tmp_path):
    return Tables(tmp_path)


@pytest.mark.parametrize("name", ["t0.csv", "t0.parquet"])
@pytest.mark.parametrize(
    ("conditions", "kept"),
    [
        ("within(column = dose, minimum = 5, maximum = 10)", [0, 1, 3]),
        ("within(column = dose, maximum = 5, exclude = true)", [1, 2]),
        ("within(column = x, maximum = 0.1)", [0, 3]),
        ('within(column = day, maximum = "2024-03-02")', [0, 1]),
        ("among(column = WARD, values = [a, c])", [0, 2]),
        ("among(column = ward, values = [a], exclude = true)", [1, 2, 3]),
        (
            "among(column = dose, values = [5]), among(column = ok, values = [true])",
            [3],
        ),
    ],
)
def test_conditions_choose_rows(tables, name, conditions, kept):
    tables.write(
        name,
        y=N[:4],
        x=np.float32([0.1, 0.2, 1, 0]),
        dose=[5.0, 10.0, 20.0, 5.0],
        day=[datetime.datetime(2024, 3, day, 23) for day in (1, 2, 3, 4)],
        ward=["a", "b", "c", None],
        ok=[False, True, True, True],
    )
    data = tables.open(f"inputs = [x]; categories = [dose]; where = [{conditions}]")
    assert data.arrays["y"].tolist() == kept


@pytest.mark.parametrize("model", [LOGISTIC, MLP])
@pytest.mark.parametrize("is_streamed", [False, True])
def test_only_kept_rows_shape_the_examples(tables, monkeypatch, model, is_streamed):
    monkeypatch.setattr(slabs, "SLAB_VALUES", 12)
    if is_streamed:
        monkeypatch.setattr(table_open, "MAX_IN_MEMORY_BYTES", 0)
    x, arm = np.where(N % 5, N, np.nan), np.where(N < 30, "gone", "stays")
    tables.write("t0.parquet", y=N % 2, x=x, arm=arm, n=N)
    data = tables.open(
        "inputs = [x]; categories = [arm]; scale = standard; missing = drop\n"
        "where = [within(column = n, minimum = 30)]" + "; batch = 1" * (model == MLP),
        model,
    )
    kept = N[(N >= 30) & (N % 5 > 0)]
    rows = sorted([*b["x"][0], *b["y"]] for b in map(data.batch_at, range(24)))
    wanted = np.c_[(kept - kept.mean()) / kept.std(), np.ones(24), kept % 2]
    np.testing.assert_allclose(rows, wanted, atol=1e-6)
    [flow] = data.fingerprint.flow
    assert [*flow.values()] == [0, 60, 30, 6, 0, 24, None if model == MLP else 12]


def test_any_column_in_use_makes_a_row_incomplete(tables):
    columns = {
        name: np.where(i == N, None, N + 1).tolist() for i, name in enumerate("yxcwgou")
    }
    vectors = [[1.0, 2.0]] * 58 + [None, [1.0, None]]
    tables.write("t0.parquet", **columns, v=vectors)
    settings = "inputs = [x, v]; categories = [c]; weight = w; group = g; offset = o"
    data = tables.open(f"{settings}; missing = drop", CLUSTERED)
    assert data.arrays["y"].tolist() == list(range(7, 59))


@pytest.mark.parametrize(
    ("settings", "model", "bad", "message"),
    [
        ("event = z", COX, {"z": 2}, "`2`, expected 0 or 1.*event_class"),
        ("event = z", COX, {"z": "dead"}, "`dead`.*event_class"),
        ("event = z", COX, {"z": None}, "missing = drop"),
        ('event = z; event_class = "1"', COX, {"z": "n/a"}, "count as no event"),
        ("event = z", COX, {"y": -1}, "time cannot be negative"),
        ("", POISSON, {"y": -1}, "count cannot be negative"),
        ("exposure = z", POISSON, {"z": 0}, "must be positive"),
        ("offset = z", POISSON, {"z": "inf"}, "not finite"),
        ("group = z", CLUSTERED, {"z": None}, "missing = drop"),
        ("inputs = [z]", POISSON, {"x": None}, "`x` has missing values"),
    ],
)
def test_a_refusal_names_the_true_line(
    tables, monkeypatch, settings, model, bad, message
):
    monkeypatch.setattr(slabs, "SLAB_VALUES", 14)
    columns = {"y": [1] * 60, "z": [1] * 60, "x": list(N % 3)}
    for name, value in bad.items():
        columns[name][40] = value
    tables.write(**columns)
    with pytest.raises(DataError, match=f"line 42: .*{message}"):
        tables.open(f"{settings}\nwhere = [within(column = x, minimum = 1)]", model)


@pytest.mark.parametrize(
    ("events", "setting"),
    [
        (["TRUE", "FALSE", "TRUE"], ""),
        ([2, 1, 2.0], "event_class = 2"),
        ([0, 1, 0], "event_class = 0"),
        ("ded", "event_class = d"),
    ],
)
def test_events_are_no_inputs(tables, events, setting):
    tables.write(y=N[:3], x=N[:3], z=events)
    arrays = tables.open(f"event = z\n{setting}", COX).arrays
    assert (arrays["event"].tolist(), arrays["x"].shape) == ([1, 0, 1], (3, 1))


def test_offsets_add_up_and_clusters_are_exact(tables):
    ids = 2**60 + N % 30
    tables.write("t0.parquet", y=N, x=N, o=N, e=N + 1, g=ids, s=N // 30)
    settings = "offset = o; exposure = e; group = g"
    arrays = tables.open(settings, "poisson { errors = clustered }").arrays
    np.testing.assert_allclose(arrays["offset"], N + np.log(N + 1))
    assert (arrays["cluster"].tolist(), len(tables.warnings)) == (list(N % 30), 0)
    assert "cluster" not in tables.open(settings, POISSON).arrays
    with pytest.raises(DataError, match="one `g` at several sites"):
        tables.open("group = g; partition = column(name = s)", CLUSTERED)


@pytest.mark.parametrize(
    ("settings", "model"),
    [
        ("where = [among(column = z, values = [alive, {}])]", POISSON),
        ("where = [among(column = z, values = [{}], exclude = true)]", POISSON),
        ("event = z; event_class = {}", COX),
        ("categories = [z]; levels = [order(column = z, values = [{}])]", POISSON),
    ],
)
def test_a_stated_value_must_occur_at_some_site(tables, settings, model):
    tables.write(y=N, x=N, z=["alive", "dead"] * 30)
    tables.write("t1.csv", y=N, x=N, z=["alive"] * 60)
    tables.open("partition = files; inputs = [x]\n" + settings.format("dead"), model)
    assert any("warning: at site 1" in x for x in tables.log) != ("order" in settings)
    for partition in ("", "partition = files"):
        with pytest.raises(DataError, match=r"`daed`.*did you mean `dead`"):
            tables.open(f"{partition}\ninputs = [x]\n{settings.format('daed')}", model)


def test_rows_without_a_category_are_not_the_reference(tables):
    tables.write(y=N[:4], x=[1, None, 3, 9], c=["a", "b", "a", None])
    settings = "categories = [c]; missing = mean"
    assert tables.open(settings).arrays["x"][:, 0].tolist() == [1, 2, 3]
    assert any(x.startswith("warning") and "1 in `c`" in x for x in tables.log)
    assert tables.open(f"{settings}; batch = 1", MLP).num_examples == 4
    assert tables.open(settings, rules=Rules(lacks_cohorts=True)).num_examples == 4


@pytest.mark.parametrize("unit", [1, 0.001])
def test_weights_count_as_repeated_rows(tables, unit):
    x, w = np.where(N % 7, N**2, np.nan), N % 4
    for site, rows in enumerate((slice(25), slice(25, 60))):
        columns = {"y": N, "x": x, "w": w * unit, "c": np.where(w, "in", "out")}
        tables.write(f"t{site}.parquet", **{k: v[rows] for k, v in columns.items()})
    settings = "partition = files; weight = w; categories = [c]"
    settings += "; missing = mean; scale = standard"
    columns, repeated = tables.describe(settings), np.repeat(x, w)
    assert (columns.features, columns.num_rows) == (("x", "c=in"), 45)
    assert columns.shifts[0] == pytest.approx(np.nanmean(repeated))
    assert columns.scales[0] == pytest.approx(np.nanstd(repeated))
    assert tables.describe(settings, rules=Rules(lacks_cohorts=True)).shifts[
        0
    ] == pytest.approx(np.nanmean(x))


def test_a_constant_with_gaps_stays_constant(tables):
    tables.write("t0.parquet", y=N, x=np.where((N % 3 > 0) & (N > 20), 0.1, np.nan))
    tables.write("t1.csv", y=N, x=np.where(N % 4, 0.1, None))
    data = tables.open("partition = files; missing = mean; scale = standard")
    assert not any(site.arrays["x"].any() for site in data.datasets.values())


def test_each_partition_accounts_for_all_rows(tables):
    tables.write(y=N % 2, x=np.where(N % 10, N, None), s=N // 20)
    tables.write("t1.csv", y=N % 2, x=N, s=N // 30 + 1)
    settings = "inputs = [x]; missing = drop"
    settings += "; where = [within(column = s, maximum = 1)]\npartition = "
    assert tables.count(settings + "files", LOGISTIC) == [
        (0, 60, 20, 4, 0, 36, 20),
        (1, 60, 30, 0, 0, 30, 15),
    ]
    assert tables.count(settings + "column(name = s)", LOGISTIC) == [
        (0, 20, 0, 2, 0, 18, 10),
        (1, 20, 0, 2, 0, 18, 10),
        (None, 20, 20, 0, 0, 0, 0),
    ]
    for partition in ("even", "labels(classes = 1)", "dirichlet"):
        flows = tables.count(f"{settings}{partition}; held_out = 0.25", LOGISTIC)
        assert np.array(flows)[:, 1:6].sum(0).tolist() == [60, 20, 4, 9, 27]


@pytest.mark.parametrize(
    ("gaps", "rows", "told"),
    [
        (0, 5, (60, 10, 0)),
        (4, 5, (None, 10, None)),
        (5, 5, (60, 10, 5)),
        (2, 2, (None, 10, None)),
        (1, 1, (60, 10, 1)),
    ],
)
def test_a_small_count_stays_with_its_total(tables, gaps, rows, told):
    tables.write(y=N, x=np.where(gaps > N, None, N))
    settings = "missing = drop; where = [within(column = y, maximum = 49)]"
    assert tables.count(settings, rows=rows)[0][1:4] == told


@pytest.mark.parametrize(
    ("conditions", "message"),
    [
        ("within(column = x, minimum = 4)", "`where` leaves out"),
        (
            "within(column = x, minimum = 9), within(column = y, maximum = 58)",
            "2 of `where` alone",
        ),
        (
            "among(column = y, values = [1, 2, 3, 4, 5, 6, 7, 8])",
            "`1` of `y` .* occurs in",
        ),
        (
            "within(column = x, minimum = 19), among(column = s, values = [0, 1])",
            "`0` .* decides on",
        ),
    ],
)
def test_a_policy_refuses_a_filter_that_singles_out_rows(tables, conditions, message):
    tables.write(y=N, x=N, s=N // 20)
    with pytest.raises(DataError, match=f"{message}.* fewer than 5"):
        tables.open(f"inputs = [x]; where = [{conditions}]", rows=5)


@pytest.mark.parametrize(("events", "told"), [(4, None), (5, 5), (56, None), (60, 60)])
def test_few_events_or_few_others_are_withheld(tables, events, told):
    tables.write(y=N, x=N, z=events > N)
    assert tables.count("event = z", COX, rows=5)[0][-1] == told


def test_a_policy_covers_filters_roles_and_weighted_means(tables):
    tables.write(y=N, x=np.where(N < 30, N, None), z=N + 1, w=np.where(N < 29, 1, 999))
    model = POISSON + "\npolicy { columns = [x, y] }"
    for setting in ("exposure = z", "where = [within(column = z, minimum = 0)]"):
        with pytest.raises(DataError, match="uses `z`"):
            tables.open(f"inputs = [x]; partition = even; {setting}", model)
    with pytest.raises(DataError, match="the mean of `x` has the equivalent"):
        tables.open("weight = w; missing = mean", rows=5)


@pytest.mark.parametrize("change", [{"used": -1}, {"used": "<b>"}, {"more": 1}])
def test_the_flow_of_another_site_is_checked(tables, change):
    tables.write(y=N, x=N)
    [flow] = check_flow(tables.open().fingerprint.flow)
    with pytest.raises((TypeError, ValueError)):
        check_flow([flow | change])


@pytest.mark.parametrize(
    ("settings", "model", "message"),
    [
        ("where = [within(column = x)]", MLP, "no bound"),
        ("where = [within(column = x, minimum = 2, maximum = 1)]", MLP, "exceeds"),
        ('where = [within(column = x, minimum = "1.3.2024")]', MLP, "nor dates"),
        ("where = [among(column = x, values = [])]", MLP, "are empty"),
        (
            "event_class = a; levels = [order(column = y, values = [a])]",
            LOGISTIC,
            "twice",
        ),
        ("event = x", LOGISTIC, "`event` has no meaning"),
        ("exposure = x", "describe { }", "`exposure` has no meaning"),
        (f"where = [among(column = x, values = [{2**53 + 1}])]", MLP, "many digits"),
        ("offset = x", MLP, "gradient descent"),
        ("key = k; missing = drop", MLP, "drop` cannot be used with a `key`"),
        ("inputs = []", "kmeans { }", "no column"),
    ],
)
def test_the_checker_refuses(tables, settings, model, message):
    with pytest.raises(SchemeError, match=message):
        tables.open(settings, model)


def test_limits_scale_by_the_ranges_of_the_scheme_alone(tables):
    tables.write(Age=[20, 60, 80, 101], y=[0, 1, 0, 1])
    ranged = "where = [within(column = age, minimum = 20, maximum = 100)]"
    data = tables.open(f"scale = limits; batch = 3; {ranged}", MLP)
    assert sorted(data.batch_at(0)["x"][:, 0]) == [-1, 0, 0.5]
    assert not data.fingerprint.preprocessing["survey"].means
    with pytest.raises(DataError, match="range of numbers for the column `Age`"):
        tables.open("scale = limits; batch = 3", MLP).batch_at(0)
    with pytest.raises(SchemeError, match="no meaning for a model that is fitted from"):
        tables.open(f"scale = limits; {ranged}")
