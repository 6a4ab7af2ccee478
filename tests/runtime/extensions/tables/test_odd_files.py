"""Files whose oddities would change a figure give the figures of a clean CSV file."""

import datetime
import json
import re

import numpy as np
import pyarrow as pa
import pytest

from diamond.dsl.vocabulary import Table
from diamond.dsl.vocabulary.site_data import SiteCode, SiteColumn, SiteData
from diamond.dsl.vocabulary.transforms import Bands
from diamond.runtime.assembly.loading import collect_inputs
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data.rules import Rules
from diamond.runtime.core.data.sites.doubts import refuse_grave_doubts
from diamond.runtime.extensions.statistics.regressions.design import Design
from diamond.runtime.extensions.tables.description import apply_description
from diamond.runtime.extensions.tables.files import foreign, foreign_process
from diamond.runtime.extensions.tables.files.reading import Reading, open_new_rows
from diamond.runtime.failures import DataError
from diamond.runtime.upgrade.runs import mark_inputs, read_origin
from tests.helpers.cohorts import Tables
from tests.runtime.extensions.tables.test_foreign import read, write, write_sheets

FORMAT_3 = Rules(began_in=3, misreads_cells=True)
X = np.random.default_rng(0).normal(60, 9, 40).round()
Y = np.random.default_rng(1).exponential(700, 40).round() + 1
SURVIVAL = "inputs = [x]; event = e; "


@pytest.fixture
def tables(tmp_path):
    return Tables(tmp_path)


@pytest.fixture
def in_process(monkeypatch):
    """Reads the files of Stata and SPSS without the start of another process."""

    def call(library, path, **options):
        variables = foreign_process.read_variables(str(path), **options)
        return json.loads(json.dumps(variables, default=str))

    monkeypatch.setattr(foreign, "_call_library", call)


@pytest.mark.parametrize("ending", [".dta", ".sav"])
def test_labels_that_are_numbers_are_the_values(tables, in_process, ending):
    labels = {"e": {1: "0", 2: "1"}, "x": {1: "10", 2: "20", 3: "5"}}
    labels["c"] = {1: "0", 2: "1", 3: "unknown"}
    columns = {"y": [4, 5, 6], "e": [1, 2, 2], "x": [1, 2, 3], "c": [1, 2, 3]}
    write(tables.folder / f"t0{ending}", columns, variable_value_labels=labels)

    def open_rows(settings, **options):
        data = tables.open(SURVIVAL + settings, "cox { }", **options)
        return data.arrays["x"][:, 0].tolist(), data.fingerprint.flow[0]["events"]

    assert open_rows("event_class = 1") == ([10, 20, 5], 2)
    assert open_rows("where = [within(column = x, minimum = 6)]") == ([10, 20], 1)
    assert open_rows('missing = drop; missing_values = ["2"]') == ([10, 20, 5], 2)
    with pytest.raises(DataError, match="row 3: column `c` contains text, `unknown`"):
        open_rows("where = [within(column = c, minimum = 1)]")
    # A run that began with the codes keeps them, also in its predictions.
    assert open_rows("event_class = 1", rules=FORMAT_3) == ([1, 2, 3], 1)
    (tables.folder / "inputs.json").write_text(json.dumps(mark_inputs(FORMAT_3)))
    assert read_origin(tables.folder).format == 3
    new = Table("t0"), tables.folder, "t0.*", ["x"], [], Reading()
    assert open_new_rows(*new)[0][0].read_column("x").to_pylist() == [10, 20, 5]
    assert open_new_rows(*new, FORMAT_3)[0][0].read_column("x").to_pylist() == [1, 2, 3]


def test_new_rows_follow_the_described_codes_of_a_category(tmp_path, in_process):
    labels = {"c": {1: "Mann", 2: "Frau"}}
    write(tmp_path / "a.dta", {"x": [1, 2], "c": [1, 2]}, variable_value_labels=labels)
    column = SiteColumn("c", codes=(SiteCode("m", (1,)), SiteCode("f", (2,))))
    config = apply_description(Table("a.dta"), SiteData(columns=(column,)))
    (block,), _ = open_new_rows(config, tmp_path, "a.dta", ["x"], ["c"], Reading())
    assert block.read_column("c").to_pylist() == ["m", "f"]


def test_single_precision_lies_on_its_edge(tables):
    narrow = pa.array([0.5, 0.7, 1.3, 0.3], pa.float32())
    tables.write("t0.parquet", x=narrow, y=narrow, e=[1] * 4)
    data = tables.open(SURVIVAL, "cox { }")
    design = Design([Bands("x", (0.7, 1.3))], tables.describe(SURVIVAL, "cox { }"))
    assert design.derive(data.arrays["x"]).argmax(1).tolist() == [0, 1, 2, 0]
    assert design.derive(np.array([[0.69999999]])).argmax() == 0
    # A survival curve has a grid of times, and a description may convert the unit.
    assert data.arrays["y"].tolist() == [0.5, 0.7, 1.3, 0.3]
    tables.write("t1.parquet", x=narrow, y=narrow)
    tenfold = SiteData(columns=(SiteColumn("x", factor=10),))
    data = tables.open(
        "partition = files; inputs = [x]", descriptions=lambda _: tenfold
    )
    assert data.datasets[1].arrays["x"][:, 0].tolist() == [5, 7, 13, 3]


@pytest.mark.parametrize(
    ("word", "stored", "setting", "version"),
    [
        ("лечение", "cp1251", "windows-1251", 117),
        ("léčba", "cp1250", "cp1250", 114),
        ("placébo", "utf-8", None, 117),
        ("placébo", "utf-8", "cp1251", 114),
        ("café", "cp1252", None, 117),
        ("лечение", None, "cp1250", 118),
    ],
)
def test_the_encoding_of_stata(tmp_path, in_process, word, stored, setting, version):
    import pandas as pd

    # pandas writes the old formats in Latin-1.
    text, log = word.encode(stored).decode("latin-1") if stored else word, []
    frame = pd.DataFrame({"x": [1], "y": [1], "s": [text], "c": [1]})
    labels = {"c": {1: text}}
    frame.to_stata(tmp_path / "a.dta", version=version, value_labels=labels)
    block = read(tmp_path, log.append, categories=("s", "c"), encoding=setting)
    assert (block.read("sc").to_pydict(), log) == ({"s": [word], "c": [word]}, [])
    if stored == "cp1251":
        with pytest.raises(DataError, match='is `encoding = "windows-1251"`'):
            read(tmp_path)
        # A run that began with the wrong letters keeps them, also in its predictions.
        new = Table("a"), tmp_path, "a.dta", [], ["s"], Reading()
        [block], _ = open_new_rows(*new, Rules(encoding="cp1252"))
        assert block.read_column("s").to_pylist() == [text]


@pytest.mark.parametrize(
    ("name", "form", "value", "day"),
    [
        ("a.dta", "%td", 1, datetime.datetime(1960, 1, 2)),
        ("a.dta", "%tc", 1000, datetime.datetime(1960, 1, 1, 0, 0, 1)),
        ("a.sav", "DATE11", 86400, datetime.datetime(1582, 10, 15)),
        ("a.xpt", "DATE9.", 1, datetime.datetime(1960, 1, 2)),
        ("a.xpt", "DATETIME20.", 60, datetime.datetime(1960, 1, 1, 0, 1)),
    ],
)
def test_an_impossible_date_matters_only_in_use(
    tmp_path, in_process, name, form, value, day
):
    columns = {"x": [1, 2], "y": [1, 0], "t": [value, 10**15], "u": [value] * 2}
    write(tmp_path / name, columns, variable_format={"t": form, "u": form})
    assert str(read(tmp_path, time="u").read_column("u")[0])[:10] == str(day.date())
    with pytest.raises(DataError, match=f"row 2: column `t` .*`{10**15}`"):
        read(tmp_path, time="t")
    block = read(tmp_path, time="t", missing_values=(str(10**15),))
    assert block.read_column("t").to_pylist() == [day, None]


@pytest.mark.parametrize(
    ("labels", "problem"),
    [
        (["Mean", "SD", "Median", "Min", "Max", "N"], "line 42: `Mean` begins a row"),
        (["Mittelwert:"], "line 42: `Mittelwert:` begins a row"),
        (["Mean (n = 40)"], r"line 42: `Mean \(n = 40\)` begins a row"),
        (["Átlag", "Szórás"], "warning: .*line 42: `Átlag` ends a column of numbers"),
        ([None], "warning: .*line 42: `y` is the mean of the rows above"),
    ],
)
def test_closing_rows_are_named(tables, labels, problem):
    rest = [1] * (len(labels) - 1)
    x, y = ([*each, each.mean().round(1), *rest] for each in (X, Y))
    tables.write(patient=[*range(40), *labels], x=x, y=y)
    try:
        tables.open("inputs = [x]")
    except DataError as error:
        tables.log.append(str(error))
    assert re.search(problem, "\n".join(tables.log))
    assert ("warning" in problem) == ("warning" in tables.log[-1])


def test_a_run_that_began_with_a_closing_row_remembers_to_keep_it(tables):
    tables.write(patient=[*range(40), "Mean"], x=[*X, 1], y=[*Y, 1])
    data = tables.open("inputs = [x]", rules=FORMAT_3)
    # The checkpoints of format 3 are gone, so only `inputs.json` tells of it.
    run = RunDirectory(tables.folder)
    run.write_inputs(collect_inputs(tables.scheme, data, FORMAT_3))
    rules = read_origin(run.path).choose_rules(tables.scheme)
    assert len(tables.open("inputs = [x]", rules=rules).arrays["x"]) == 41


def test_ordinary_last_rows_are_not_doubted(tables):
    tables.write(who=["Ann", "Bo"] * 18 + ["average", "average", "SD", "Max"], x=X, y=Y)
    tables.open("inputs = [x]")
    tables.write(c=[1, 2] * 19 + [None, "other"], x=[1, 3] * 19 + [2, 2], y=Y)
    tables.open("inputs = [x]; categories = [c]; missing = drop")
    assert "warning" not in "".join(tables.log)


def test_a_person_called_means_is_kept_with_a_warning(tables):
    tables.write(who=["Ann", "Bo"] * 19 + ["Means", "Cy"], x=X, y=Y)
    assert tables.count("inputs = [x]")[0][1] == 40
    assert re.search("warning: .*line 40: `Means` begins", "".join(tables.log))


def test_skewed_columns_are_not_taken_for_their_means(tables):
    y, *x = np.random.default_rng(0).lognormal(0, 2, (8, 500)).round(2)
    tables.write(y=y, **dict(zip("abcdefg", x, strict=True)))
    tables.open()
    assert "warning" not in "".join(tables.log)


@pytest.mark.slow
def test_closing_rows_and_hidden_sheets_of_a_workbook(tables):
    import openpyxl

    path, rows = tables.folder / "t0.xlsm", [*zip(range(40), X, Y, strict=True)]
    write_sheets(path, a=[["id", "x", "y"], *rows, [], ["Average", 1, 2], ["SD", 1, 2]])
    with pytest.raises(DataError, match="row 43: `Average` begins"):
        tables.open("inputs = [x]")
    write_sheets(path, new=[["x", "z"], [1, 2]], old=[["id", "x", "y"], *rows])
    workbook = openpyxl.load_workbook(path)
    workbook["old"].sheet_state = "hidden"
    workbook.save(path)
    tables.open('inputs = [x]; sheet = "old"')
    assert "hidden" not in "".join(tables.log)
    doubts = tables.open("inputs = [x]").fingerprint.doubts
    assert re.search("warning: .*`old` is hidden", "".join(tables.log))
    with pytest.raises(DataError, match="name the one to read in `sheet`"):
        refuse_grave_doubts(doubts, tables.scheme.data)


def test_text_that_is_named_like_a_workbook(tmp_path):
    (tmp_path / "a.xls").write_text("x\ty\n1.5\t0\n2\t1\n")
    assert read(tmp_path).read_column("x").to_pylist() == [1.5, 2]
    (tmp_path / "a.xls").write_text("<html><table><tr><td>x</td></tr></table></html>")
    with pytest.raises(DataError, match=r"web page.*save it as \.xlsx"):
        read(tmp_path)
