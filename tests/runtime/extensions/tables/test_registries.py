"""A registry's table has dates in place of a time, and several codes for an event."""

import datetime

import numpy as np
import pyarrow as pa
import pytest

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.dsl.vocabulary.site_data import SiteColumn, SiteData
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.extensions.tables.files import slabs
from diamond.runtime.failures import DataError
from tests.helpers.cohorts import Tables

DAYS = [0, 13, 999, 366, 40, 7] * 5
STARTS = [datetime.date(2019, 12, 1 + row) for row in range(30)]
ENDS = [x + datetime.timedelta(n) for x, n in zip(STARTS, DAYS, strict=True)]
COLUMNS = {"x": [*range(30)], "e": [0, 1, 2] * 10}
STUDY = "event = e; event_class = [1, 2]; follow_up = [a, b]\n"
SPELLINGS = {
    "iso.csv": str,
    "german.csv": lambda day: f"{day:%d.%m.%Y}",
    "american.csv": lambda day: f"{day:%m/%d/%Y}",
    "dates.parquet": lambda day: day,
    "digits.parquet": lambda day: int(f"{day:%Y%m%d}"),
    "zoned.parquet": lambda x: datetime.datetime(
        x.year, x.month, x.day, tzinfo=datetime.UTC
    ),
}


@pytest.fixture
def tables(tmp_path):
    return Tables(tmp_path)


@pytest.mark.parametrize("name", SPELLINGS)
def test_the_follow_up_is_the_days_between_two_dates(tables, monkeypatch, name):
    monkeypatch.setattr(slabs, "SLAB_VALUES", 16)
    a, b = ([*map(SPELLINGS[name], days)] for days in (STARTS, ENDS))
    tables.write(f"t0.{name}", a=a, B=b, **COLUMNS)
    # The code for a missing value is not sought among the computed days.
    data = tables.open(STUDY + 'missing_values = ["999"]', "cox { }")
    assert data.arrays["y"].tolist() == DAYS
    assert data.arrays["event"].tolist() == [0, 1, 1] * 10
    assert data.fingerprint.preprocessing["layout"].numbers == ("x",)
    data = tables.open(STUDY + "where = [within(column = y, minimum = 14)]", "cox { }")
    assert data.arrays["y"].tolist() == [x for x in DAYS if x >= 14]
    assert load_text(emit_scheme(tables.scheme))[0].data == tables.scheme.data


def test_the_follow_up_can_be_an_exposure(tables):
    tables.write(a=STARTS[1:5], b=ENDS[1:5], x=[1, 2, 3, 4], y=[0, 2, 1, 1])
    data = tables.open("exposure = days; follow_up = [a, b]", "poisson { }")
    np.testing.assert_allclose(data.arrays["offset"], np.log(DAYS[1:5]))


@pytest.mark.parametrize(
    ("end", "problem"),
    [
        ("2019-01-01", "line 31: column `y` has `-363`, but a time cannot be negative"),
        ("9999-12-31", "line 31: `a` and `b` are over 150 years apart"),
        ("soon", "line 31: column `b` contains text, `soon`, expected times"),
        (None, "line 31: target `y` has missing values"),
    ],
)
def test_a_bad_date_has_its_row(tables, end, problem):
    tables.write(a=STARTS, b=[*ENDS[:-1], end], **COLUMNS)
    with pytest.raises(DataError, match=problem):
        tables.open(STUDY, "cox { }")
    data = tables.open(STUDY + f'missing = drop; missing_values = ["{end}"]', "cox { }")
    assert data.arrays["y"].tolist() == DAYS[:-1]


def test_typed_columns_that_are_no_dates(tables):
    tables.write("t0.parquet", a=STARTS, b=DAYS, **COLUMNS)
    with pytest.raises(DataError, match="row 1: column `b` has `0`, expected a date"):
        tables.open(STUDY, "cox { }")
    ends = pa.array([*ENDS[:-1], datetime.date.max]).cast(pa.timestamp("s"))
    tables.write("t0.parquet", a=STARTS, b=ends, **COLUMNS)
    settings = STUDY + 'missing = drop; missing_values = ["9999-12-31"]'
    assert tables.open(settings, "cox { }").arrays["y"].tolist() == DAYS[:-1]


@pytest.mark.parametrize("name", ["t0.csv", "t0.parquet"])
def test_a_date_as_the_target_leads_to_the_follow_up(tables, name):
    tables.write(name, y=ENDS, **COLUMNS)
    with pytest.raises(DataError, match=r"`follow_up = \[START, END\]`"):
        tables.open("event = e", "cox { }")


def test_one_site_has_dates_and_its_policy_names_them(tables):
    tables.write(y=[x / 7 for x in DAYS], **COLUMNS)
    tables.write("t1.csv", Beginn=STARTS, Ende=ENDS, **COLUMNS)
    weeks = (SiteColumn("y", divisor=7),)
    own = [SiteData(), SiteData(follow_up=("Beginn", "Ende"), columns=weeks)]
    text = tables.write_scheme(
        "event = e; event_class = 1; partition = files", "cox { }"
    )
    scheme, _ = load_text(text + "\npolicy { columns = [x, y, e]; rows = 1 }")

    def open_sites(*columns):
        policies, options = [Policy(columns=columns)], {"descriptions": own.__getitem__}
        return open_scheme_data(scheme, tables.folder, policies=policies, **options)

    data = open_sites("x", "y", "e", "Beginn", "Ende")
    np.testing.assert_allclose(*(x.arrays["y"] for x in data.datasets.values()))
    with pytest.raises(DataError, match="uses `Beginn` and `Ende`"):
        open_sites("x", "y", "e")


def test_an_event_of_several_words(tables):
    def open_events(values, **options):
        settings = f"event = e; event_class = {values}"
        return tables.open(settings, "cox { }", **options).arrays["event"].tolist()

    tables.write(
        x=range(30), y=DAYS, e=["dead", "alive", "7"] * 9 + ["alive"] * 2 + ["icu"]
    )
    assert open_events("[dead, 7]", rows=5) == [1, 0, 1] * 9 + [0] * 3
    with pytest.raises(DataError, match="`event_class` names `deda`"):
        open_events("[7, deda]")
    # Two runs, with and without `icu`, would single out its one row.
    with pytest.raises(
        DataError, match="`icu` of `event_class` occurs in fewer than 5"
    ):
        open_events("[dead, icu]", rows=5)


@pytest.mark.parametrize(
    ("settings", "model", "problem"),
    [
        ("event = e; event_class = []", "cox { }", "`event_class` is empty"),
        ("event_class = [1, 2]", "logistic { }", "several values needs an `event`"),
        ("follow_up = [a, b]", "logistic { }", "`follow_up` needs a numeric `target`"),
        ("event = e; follow_up = [a, y]", "cox { }", "three different names"),
        ("event = e; follow_up = [a]", "cox { }", "must have 2"),
        ("follow_up = [a, b]", "mlp { }", "gradient descent"),
    ],
)
def test_settings_that_are_refused(tables, settings, model, problem):
    with pytest.raises(SchemeError, match=problem):
        tables.open(settings, model)


def test_a_group_without_clustered_errors_is_warned_of(tables):
    tables.write(x=range(30), y=DAYS, g=DAYS)
    tables.open("group = g")
    assert "`errors = clustered`" in tables.warnings[0].expected
